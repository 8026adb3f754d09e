"""`make_method(piggyback=True)`, whose control scalars travel in the method's own message."""

from typing import Any, NamedTuple

import jax
import numpy as np
import pytest

import scape_jax


class State(NamedTuple):
    count: Any
    last: Any
    stats: Any

    per_worker = ("last",)


def test_piggybacked_scalars_give_the_norm_and_skip_a_non_finite_step():
    def step(grads, fields, params, count, control):
        mean, control = jax.lax.pmean((grads, control), "data")
        return mean, {"last": grads}, control

    tx = scape_jax.make_method(State, step, lambda *_: 0, axis_name="data", piggyback=True)
    init, update = (jax.pmap(f, "data") for f in (tx.init, tx.update))
    grads = np.float32([[1, 0], [7, 0]])
    mean, state = jax.device_get(update(grads, init(grads)))
    assert mean.tolist() == [[4, 0]] * 2 and state.stats.grad_norm == pytest.approx([5, 5])
    mean, state = jax.device_get(update(np.float32([[2, 2], [np.nan, 2]]), state))
    assert not mean.any() and state.count.tolist() == state.stats.skipped.tolist() == [1, 1]
    np.testing.assert_array_equal(state.last[:, 0], grads)
