"""Parameters that optax.partition gives to optax.set_to_zero: neither sent nor stored, and the same bits for good."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from tests.helpers import assert_bit_equal, assert_close

LABELS = {"base": "frozen", "head": "train"}


def make_params() -> dict[str, np.ndarray]:
    rng = np.random.default_rng(0)
    base = rng.standard_normal((8, 16), np.float32)
    base[0, :2] = -0.0, 0.0  # an update of 0.0 turns the first into the second
    return {"base": base, "head": rng.standard_normal((16, 8), np.float32)}


def loss_fn(params: Any, batch: Any) -> jax.Array:
    # The root has an infinite gradient at the zeros of `base`, which must not count.
    return jnp.mean((batch @ jnp.sqrt(jnp.abs(params["base"])) @ params["head"]) ** 2)


def run(loss: Any, tx: Any, params: Any, workers: int, accumulate: int) -> Any:
    mesh = jax.make_mesh((workers,), ("data",), devices=jax.devices()[:workers])
    step = scape_jax.make_train_step(loss, tx, mesh, accumulate=accumulate)
    state = step.init(params)
    for seed in range(2):
        batch = np.random.default_rng(seed).standard_normal((8, 8), np.float32)
        params, state, metrics = step(params, state, batch)
    assert metrics["skipped"] == 0
    return step, jax.device_get(params), state


@pytest.mark.sampled
@pytest.mark.parametrize(("workers", "accumulate"), [(2, 2), (1, 1)])
def test_frozen_parameters_act_as_constants(workers, accumulate):
    """The other parameters go as if the frozen ones were constants of the loss function."""
    start = make_params()
    scape = scape_jax.scape(0.01, density=0.25, block_size=32, axis_name="data")
    tx = optax.partition({"train": scape, "frozen": optax.set_to_zero()}, LABELS)
    step, params, state = run(loss_fn, tx, make_params(), workers, accumulate)
    assert_bit_equal(params["base"], start["base"])

    alone = lambda params, batch: loss_fn(params | {"base": start["base"]}, batch)  # noqa: E731
    wanted_step, wanted, wanted_state = run(
        alone, optax.chain(scape), {"head": start["head"]}, workers, accumulate
    )
    assert_close(params["head"], wanted["head"], "params")  # XLA may fuse the two programs differently
    assert np.any(params["head"] != start["head"])
    size = lambda state: sum(x.nbytes for x in jax.tree.leaves(state))  # noqa: E731
    assert size(state) == size(wanted_state)
    assert step.wire_bytes().total_bytes == wanted_step.wire_bytes().total_bytes
