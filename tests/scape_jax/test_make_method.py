"""A method from public names alone: examples/powersgd.py. The contract tests take it from their table."""

import ast

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import scape_jax
from examples import powersgd as example
from examples.powersgd import PowerSGDState, powersgd
from tests.helpers import assert_bit_equal, long
from tests.scape_jax.own_steps import batch_of, mesh_of, trained, tree, tree_loss, tree_step

RANK, RATE, STEPS = 4, 0.5, 3


def chained():
    return optax.chain(powersgd(RANK, "data"), optax.sgd(RATE))


def by_the_paper(workers):
    """Algorithms 1 and 2 without momentum, in float64; the bias has one row, and is sent whole."""
    params, residuals, qs = jax.device_get(tree()), {}, jax.device_get(powersgd(RANK).init(tree()).q)
    for i in range(STEPS):
        rows = jax.tree.map(lambda x: x.reshape(workers, -1, 64), batch_of(i))
        for name, g in jax.vmap(jax.grad(tree_loss), (None, 0))(params, rows).items():
            unsent = np.float64(g) + residuals.get(name, 0)
            mean = unsent.mean(0)
            if name != "bias":
                p = np.linalg.qr(mean @ qs[name])[0]
                qs[name] = mean.T @ p
                mean = p @ qs[name].T
                residuals[name] = unsent - mean
            params[name] = np.float32(params[name] - RATE * mean)
    return params


def test_example_is_short_and_uses_only_public_names():
    with open(example.__file__, encoding="utf-8") as file:
        source = file.read()
    nodes = list(ast.walk(ast.parse(source)))
    assert len(source.splitlines()) <= 60
    assert {x.module for x in nodes if isinstance(x, ast.ImportFrom)} == {"typing"}
    assert not [x.attr for x in nodes if isinstance(x, ast.Attribute) and x.attr.startswith("_")]


@long
@pytest.mark.parametrize("where", ["own step", "ready-made", "shared"])
def test_powersgd_matches_the_paper(where):
    if where == "own step":
        with jax.set_mesh(mesh_of()):
            found, *_ = trained(tree_step(chained()), tree(), chained().init(tree()), STEPS)
    else:
        mesh = mesh_of() if where == "ready-made" else scape_jax.shared_mesh({"data": 4}, jax.devices()[:1])
        step = scape_jax.make_train_step(tree_loss, chained(), mesh)
        found, *_ = trained(step, tree(), step.init(tree()), STEPS)
    for name, wanted in by_the_paper(4).items():
        assert np.linalg.norm(found[name] - wanted) < 1e-3 * np.linalg.norm(wanted - tree()[name])


@long
def test_powersgd_counts_bytes_skips_and_resizes():
    step = scape_jax.make_train_step(tree_loss, chained(), mesh_of())
    params, state, _ = trained(step, tree(), step.init(tree()), 1)
    sent = scape_jax.traffic(step.lower(params, state, batch_of(0)).compile())["data"]
    assert step.wire_bytes().total_bytes == sent == 6 * (2 * RANK * (64 + 256) + 256) + 24
    before, bad = jax.device_get((params, state[0][:3])), batch_of(1)
    bad["x"][0, 0] = np.nan
    params, state, metrics = step(params, state, bad)
    assert metrics["skipped"] == 1
    assert_bit_equal((params, state[0][:3]), before)
    fewer = scape_jax.resize_workers(state, 2)[0]
    assert_bit_equal(fewer.q, state[0].q)
    np.testing.assert_allclose(fewer.residual["in"].mean(0), state[0].residual["in"].mean(0), atol=1e-7)


@long
def test_powersgd_trains_with_fsdp():
    with jax.set_mesh(mesh_of(data=2, fsdp=2)):
        params, step = (
            jax.device_put(tree(), {"in": P("fsdp"), "bias": P(), "out": P("fsdp")}),
            tree_step(chained()),
        )
        _, _, losses = trained(step, params, chained().init(params), 20)
    assert losses[-1] < 0.8 * losses[0]


def test_malformed_method_is_refused():
    def make(state=PowerSGDState, step=lambda grads, fields, params, count: (grads, {}), **options):
        return scape_jax.make_method(state, step, lambda params, workers: 0, axis_name=None, **options)

    with pytest.raises(ValueError, match="fields count and stats"):
        make(optax.TraceState)
    with pytest.raises(ValueError, match=r"weight_decay=0\.1 needs a learning_rate"):
        make(weight_decay=0.1)
    with pytest.raises(ValueError, match=r"step returned .* lacks '1/q'"):
        jax.eval_shape(make().update, jnp.ones(3), make().init(jnp.ones(3)))
