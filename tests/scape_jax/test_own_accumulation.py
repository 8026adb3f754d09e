"""A step that adds up micro-batches in a loop of its own gets an error whose lines convert it."""

import operator
import re

import jax
import jax.numpy as jnp
import optax
import pytest
from jax import lax

import scape_jax
from tests.helpers import assert_close
from tests.scape_jax.losses import BATCH, W, errors
from tests.scape_jax.own_steps import mesh_of

PARAMS, BATCHES = {"w": W}, {"x": BATCH["x"].reshape(2, 8, 6, 8)}
ADDITIONS = {
    "total + gradient": lambda total, grads: jax.tree.map(operator.add, total, grads),
    "gradient + total": lambda total, grads: jax.tree.map(operator.add, grads, total),
    "jnp.add": lambda total, grads: jax.tree.map(jnp.add, total, grads),
    "a running mean": lambda total, grads: jax.tree.map(lambda x, y: x + y / 2, total, grads),
    "optax": optax.tree.add,
}


def loss_fn(params, batch):
    return errors(params["w"], batch).mean()


def accumulated(grad_fn, add):
    def add_micro_batch(total, batch):
        loss, grads = grad_fn(PARAMS, batch)
        return add(total, grads), loss

    total, losses = lax.scan(add_micro_batch, jax.tree.map(jnp.zeros_like, PARAMS), BATCHES)
    return losses.mean(), jax.tree.map(lambda x: x / 2, total)


@pytest.mark.parametrize("name", ADDITIONS)
def test_the_error_shows_lines_that_give_the_loops_results(name):
    with jax.set_mesh(mesh_of()):
        with pytest.raises((TypeError, ValueError)) as error:
            accumulated(scape_jax.value_and_grad(loss_fn, axis_name="data"), ADDITIONS[name])
        lines = re.findall(r"^    ((?:batch|loss, grads) = .*)", str(error.value), re.MULTILINE)[:2]

        def converted(batches):
            names = {
                "jax": jax,
                "scape_jax": scape_jax,
                "loss_fn": loss_fn,
                "params": PARAMS,
                "batches": batches,
            }
            exec("\n".join(lines), names := names | {"axis_name": "data", "k": 2})
            return names["loss"], {"w": names["grads"]["w"].value.mean(0)}

        found = jax.jit(converted)(BATCHES)
    assert_close(found, accumulated(jax.value_and_grad(loss_fn), optax.tree.add), "model")
