"""No result depends on a stack frame or on internals of JAX: without them there is less advice, or a request."""

import inspect

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax
import scape_jax
from scape_jax import _compat
from tests.helpers import assert_bit_equal, long
from tests.scape_jax.own_steps import batch_of, mesh_of, scape, tree, tree_step

# optax's names, with other variables.
LATER_CHAIN = """
def chain(*links):
    def init_fn(tree):
        return tuple(link.init(tree) for link in links)

    def update_fn(changes, before, tree=None):
        after = ()
        for link, own in zip(links, before):
            changes, own = link.update(changes, own, tree)
            after += (own,)
        return changes, after

    return optax.GradientTransformation(init_fn, update_fn)
"""


def chain_in(module):
    scope = {"optax": optax, "__name__": module}
    exec(LATER_CHAIN, scope)
    return scope["chain"]


def with_a_skipped_step(tx):
    with jax.set_mesh(mesh_of()):
        step, held = tree_step(tx), (tree(), tx.init(tree()))
        for i in range(3):
            batch = batch_of(i)
            batch["x"][0, 0] = np.inf if i == 1 else 0
            *held, _ = jax.block_until_ready(step(*held, batch))
    return held


@pytest.mark.parametrize("module", ["optax.later", pytest.param("mine", marks=long)])
def test_result_is_independent_of_the_kind_of_chain(module):
    dense = scape_jax.all_reduce_gradients("data")
    wanted = with_a_skipped_step(optax.chain(scape_jax.whiten(), dense))
    assert_bit_equal(with_a_skipped_step(chain_in(module)(scape_jax.whiten(axis_name="data"), dense)), wanted)


@pytest.mark.parametrize("module", ["optax.later", "mine"])
def test_whiten_asks_for_an_axis_that_it_does_not_find(module):
    with pytest.raises(ValueError, match="Build it with axis_name='data'"):
        with_a_skipped_step(chain_in(module)(scape_jax.whiten(), scape()))


@long
def test_training_is_the_same_without_frames_and_internals(monkeypatch):
    make = lambda: optax.chain(scape_jax.whiten(axis_name="data"), scape())  # noqa: E731
    wanted = with_a_skipped_step(make())
    monkeypatch.setattr(inspect, "currentframe", lambda: None)
    monkeypatch.setattr("scape_jax._optax.per_worker_gradient.tracer_origin", lambda x: (None, {}, []))
    monkeypatch.setattr(_compat, "program_results", lambda ctx: [])
    assert_bit_equal(with_a_skipped_step(make()), wanted)
    with pytest.warns(UserWarning, match="all the same"):
        _compat.warn("all the same")
    with pytest.raises(ValueError, match="accumulate="), pytest.warns(UserWarning, match="already summed"):
        with_a_skipped_step(optax.MultiSteps(scape(), 2))


def test_missing_internals_give_empty_results():
    class Context:
        module_context = object()

    assert _compat.tracer_origin(object()) == (None, {}, []) and _compat.literal_value(object()) is None
    assert _compat.program_results(Context) == [] and _compat.program_devices(Context) == 1


def test_an_outer_optimizer_in_a_chain_that_cannot_be_read():
    found, params = [], jnp.ones(3)
    for chain in (optax.chain, chain_in("optax.later")):
        tx = chain(optax.clip(0.5), gasloc_jax.gasloc())
        found.append(jax.jit(tx.update)(params, tx.init(params), params)[0])
    assert_bit_equal(*found)
