"""The interpreted kernels of `compress` against plain JAX, which tests/scape_jax holds to the float64 reference."""

import functools

import jax
import numpy as np
import pytest

from pallas_kernels import _compress
from pallas_kernels._compress import arg_specs
from tests.pallas_kernels.triton_on_cpu import needs_triton


@pytest.mark.long
@needs_triton
@pytest.mark.parametrize("case", ["odd_tail", "narrow"])
@pytest.mark.parametrize("name", ["project", "encode", "decode", "subtract_sent", "inverse_cholesky"])
def test_kernel_matches_plain_jax(name, case):
    call = getattr(arg_specs, name.upper())[case]
    draw = arg_specs.random_gram if name == "inverse_cholesky" else arg_specs.random_inputs
    arrays = list(map(np.array, jax.jit(functools.partial(draw, call))(jax.random.key(0))))
    if name == "project":
        arrays[0][0, 3, 5], arrays[0][0, -1, -1] = np.nan, -np.inf
    got, want = (
        jax.jit(functools.partial(getattr(_compress, name), **call.static, **choice))(*arrays)
        for choice in ({"implementation": "triton", "interpret": True}, {"implementation": "xla"})
    )
    jax.tree.map(functools.partial(np.testing.assert_allclose, rtol=1e-6, atol=1e-6, strict=True), got, want)
