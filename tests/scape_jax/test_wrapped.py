"""In make_train_step, what optax has built around an optimizer has its final program, its byte counts and param_specs."""

import functools

import jax
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import scape_jax
from tests.helpers import assert_bit_equal, assert_close
from tests.scape_jax.own_steps import (
    batch_of,
    by_make_train_step,
    mesh_of,
    scape,
    trained,
    tree,
    tree_loss,
)

SPECS = {"in": P("model", None), "bias": P(), "out": P("model", None)}


def warming():
    return scape(rule="paper", density_warmup_steps=2)


WRAPPED = {
    "chain": lambda: optax.chain(warming()),
    "with another": lambda: optax.chain(warming(), optax.scale(1.0)),
    "bare": lambda: optax.chain(
        scape_jax.scale_by_scape(0.1, rule="paper", density_warmup_steps=2, axis_name="data"),
        optax.scale(-3e-3),
    ),
    "injected": lambda: optax.inject_hyperparams(scape_jax.scape, scape_jax.STATIC_ARGS)(
        3e-3, 0.1, rule="paper", density_warmup_steps=2, axis_name="data"
    ),
}


def final_program(step):
    return step.lower(tree(), step.abstract_state(tree()), batch_of(0), final=True).compile()


@functools.cache
def of_the_optimizer_alone():
    params, _, step = by_make_train_step(tree_loss, warming(), tree(), 5)
    return params, step, final_program(step)


@pytest.mark.long
@pytest.mark.parametrize("name", WRAPPED)
def test_the_final_program_and_the_bytes_match_the_optimizer_alone(name):
    wanted, alone, its = of_the_optimizer_alone()
    found, _, step = by_make_train_step(tree_loss, WRAPPED[name](), tree(), 5)
    assert_close(found, wanted, "params")
    assert len(step._programs.made) == 2
    assert all(step.wire_bytes(i) == alone.wire_bytes(i) for i in (1, 2, 3, None))
    ours = final_program(step)
    assert scape_jax.traffic(ours).most("data") == scape_jax.traffic(its).most("data")
    if name == "chain":
        assert ours.memory_analysis().temp_size_in_bytes == its.memory_analysis().temp_size_in_bytes


def two_optimizers():
    onebit = scape_jax.onebit(1e-3, 0.25, density_warmup_steps=4, axis_name="data")
    return optax.partition(
        {"a": scape(), "b": onebit, "c": optax.set_to_zero()}, {"in": "a", "out": "b", "bias": "c"}
    )


def clipped():
    """A device that saw only its part would clip by another norm."""
    adams = scape_jax.adams(1e-3, eps=1e-3, axis_name="data")
    return optax.chain(adams, optax.clip_by_global_norm(0.01), optax.ema(0.5))


def lamb():
    return optax.chain(scape_jax.all_reduce_gradients("data"), optax.lamb(1e-3))


def halves():
    parts = {name: scape(clip_norm=None) for name in "ab"}
    return optax.partition(parts, {"in": "a", "out": "b", "bias": "b"})


# The optimizer; one that must give the same, and its specs. Sparse ones depend on which worker owns a row.
SHARDED = {
    "with another": (WRAPPED["with another"], warming, SPECS),
    "halves": (halves, lambda: scape(clip_norm=None), SPECS),
    "clipped": (clipped, clipped, None),
    "lamb": (lamb, lamb, None),
}


@pytest.mark.long
@pytest.mark.parametrize("name", SHARDED)
def test_wrapped_optimizer_accepts_param_specs(name):
    (make, same, specs), mesh = SHARDED[name], mesh_of(data=2, model=2)
    wanted, *_ = by_make_train_step(tree_loss, same(), tree(), 5, mesh, param_specs=specs)
    found, _, step = by_make_train_step(tree_loss, make(), tree(), 5, mesh, param_specs=SPECS)
    assert_close(found, wanted, "params")
    assert found["in"].addressable_data(0).shape == (32, 256)
    state = step.abstract_state(found)
    sent = scape_jax.traffic(step.lower(found, state, batch_of(0), final=True).compile())
    assert sent.most("data") == pytest.approx(step.wire_bytes().total_bytes, rel=0.001)


@pytest.mark.long
def test_the_bytes_of_two_optimizers_add_up():
    step = scape_jax.make_train_step(tree_loss, two_optimizers(), mesh_of())
    sent = scape_jax.traffic(final_program(step))
    assert sent.most("data") == pytest.approx(step.wire_bytes().total_bytes, abs=8)


def test_wrapper_that_drops_extra_arguments_is_refused():
    inner = scape()
    tx = optax.GradientTransformation(
        inner.init, lambda grads, state, params: inner.update(grads, state, params)
    )
    with pytest.raises(ValueError, match="drops the extra arguments"):
        scape_jax.make_train_step(tree_loss, tx, mesh_of(data=2, model=2), param_specs=SPECS).init(tree())
    scape_jax.make_train_step(tree_loss, tx, mesh_of()).abstract_state(tree())


def test_a_plateau_is_judged_by_the_mean_loss_on_every_worker():
    tx = optax.chain(scape_jax.adams(1e-3, axis_name="data"), optax.contrib.reduce_on_plateau())
    step = scape_jax.make_train_step(tree_loss, tx, mesh_of())
    _, state, (metrics,) = trained(step, tree(), step.init(tree()), 1)
    best = [np.asarray(shard.data) for shard in state[1].best_value.addressable_shards]
    assert_bit_equal(best, best[:1] * 4)
    assert_close(best[0], metrics["loss"])
    assert_close(metrics["loss"], jax.jit(tree_loss)(tree(), batch_of(0)), "model")


@pytest.mark.long
def test_injected_hyperparameters_work_with_param_specs():
    def inject(*others):
        make = lambda rate: optax.chain(scape_jax.adams(rate, axis_name="data"), *others)  # noqa: E731
        return optax.inject_hyperparams(make)(1e-3)

    mesh = mesh_of(data=2, model=2)
    wanted, _, _ = by_make_train_step(tree_loss, inject(), tree(), 2, mesh_of(data=2))
    found, _, _ = by_make_train_step(tree_loss, inject(), tree(), 2, mesh, param_specs=SPECS)
    assert_close(found, wanted, "params")
    step = scape_jax.make_train_step(
        tree_loss, inject(optax.clip_by_global_norm(0.1)), mesh, param_specs=SPECS
    )
    with pytest.warns(UserWarning, match="any norm that they take is a shard's"):
        step.abstract_state(tree())
