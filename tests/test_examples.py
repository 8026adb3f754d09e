"""Every example in a docstring of scape_jax and pallas_kernels prints what it says, and the mixture of experts trains."""

import doctest
import importlib
import pkgutil
import re
import subprocess
import sys
from pathlib import Path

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


@pytest.mark.long
@pytest.mark.parametrize("method", ["scape", "gasloc"])
def test_the_mixture_of_experts_trains_and_sends_little(method):
    script = Path(__file__).parents[1] / "examples" / "train_experts.py"
    command = [sys.executable, script, "--method", method, "--steps", "40"]
    output = subprocess.run(command, capture_output=True, text=True, check=True, timeout=600).stdout
    sent = int(re.search(r"steady step +([\d,]+)", output)[1].replace(",", ""))
    # Chance is 5.5 nats, and a dense step sends 1.6 MB.
    assert float(re.search(r"validation loss ([\d.]+)", output)[1]) < 3.2 and sent < 150_000
