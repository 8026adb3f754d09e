"""The benchmark of one update stands in for the collectives, so it must follow their arguments."""

import jax.numpy as jnp
import pytest

import scape_jax
from scripts.bench import step
from tests.quick_compile import quickest_compile  # noqa: F401


@pytest.mark.sampled
@pytest.mark.parametrize(
    "tx",
    [
        scape_jax.scape(1e-3, rule="compensated", density_warmup_steps=0),
        scape_jax.scape(1e-3, sharded=True),
        scape_jax.onebit(1e-3),
        scape_jax.adamw(1e-3),
    ],
)
def test_one_worker_of_many_is_timed(tx):
    params = {"w": jnp.ones((8, 4096))}
    assert step.updater(tx, params, [params], 8, warm=1, fused=True)() > 0
