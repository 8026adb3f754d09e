"""The inner step of a worker: gradients of several micro-batches are averaged before the optimizer sees them."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
import scape_jax
from tests.helpers import assert_close


def in_parts(count):
    return lambda loss_fn: functools.partial(scape_jax.loss_and_grads, loss_fn, accumulate=count)


def linear(params, batch):
    """Mean over rows of <params, row>: the gradient of a batch is its mean row."""
    return jnp.mean(batch @ params["w"])


def test_two_micro_batches_are_the_global_batch():
    params, batch = {"w": jnp.array([1.0, -2.0, 0.5])}, jax.random.normal(jax.random.key(0), (6, 3))
    ends = []
    for count in (1, 2):
        step = gj.make_local_step(linear, optax.adamw(0.1), value_and_grad=in_parts(count))
        ends.append(jax.jit(step.step)(params, step.init(params), batch))
    assert_close(ends[1], ends[0], terms=6)
    assert_close(
        ends[0], jax.jit(gj.make_local_step(linear, optax.adamw(0.1)).step)(params, step.init(params), batch)
    )


@pytest.mark.parametrize(("accumulate", "island"), [(2, 1), (1, 2)])
def test_masked_mean_over_shards_warns_until_batch_weight_is_declared(accumulate, island):
    def loss_fn(w, mask):
        return jnp.sum(w * mask) / jnp.sum(mask)

    def lower():
        tx = scape_jax.adamw(0.1, axis_name="data" if island > 1 else None)
        step = gj.make_local_step(loss_fn, tx, accumulate=accumulate)
        run = gj.make_round(step, gj.gasloc(axis_name="worker"), gj.make_mesh(8 // island, island))
        run.lower(run.abstract_state(jnp.ones((1, 3))), np.ones((8 // island, 1, 4, 3), np.float32))

    with pytest.warns(UserWarning, match="batch_weight") as caught:
        lower()
    assert {x.filename for x in caught} == {__file__}
    loss_fn.batch_weight = jnp.sum
    lower()
