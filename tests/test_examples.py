"""Every example in a docstring of scape_jax and pallas_kernels runs and prints what it says."""

import doctest
import importlib
import pkgutil

import jax.numpy as jnp
import pytest

import pallas_kernels
import scape_jax

# The modules with Triton kernels have no examples, and need Triton.
MODULES = [
    module.name
    for package in (scape_jax, pallas_kernels)
    for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}.")
    if "triton" not in module.name
]


def examples_of(name: str) -> list[doctest.DocTest]:
    found = doctest.DocTestFinder().find(importlib.import_module(name), extraglobs={"jnp": jnp})
    return [test for test in found if test.examples]


@pytest.mark.sampled
@pytest.mark.parametrize("name", [name for name in MODULES if examples_of(name)])
def test_docstring_examples_pass(name):
    runner = doctest.DocTestRunner()
    for test in examples_of(name):
        runner.run(test)
    assert runner.failures == 0
