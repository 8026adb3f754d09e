"""Meshes as JAX makes them: the default of jax.make_mesh, whose axes are explicit, and those with automatic axes."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

import scape_jax
from tests.helpers import assert_bit_equal

WORKERS = 4
P = PartitionSpec


def loss_fn(params: Any, batch: Any) -> jax.Array:
    """Looks up rows, which on an explicit axis only works where JAX is told how the result lies."""
    return jnp.mean((params["table"][batch["id"]] @ params["w"] - batch["y"]) ** 2)


def make_params() -> dict[str, np.ndarray]:
    rng = np.random.default_rng(0)
    return {"table": rng.standard_normal((8, 16), np.float32), "w": np.ones((16, 4), np.float32)}


def make_batch(seed: int) -> dict[str, np.ndarray]:
    rng = np.random.default_rng(seed)
    return {"id": rng.integers(0, 8, 8, np.int32), "y": rng.standard_normal((8, 4), np.float32)}


SCAPE = scape_jax.scape(0.01, density=0.5, block_size=32, axis_name="data")
ADAMS = scape_jax.adams(0.01, axis_name="data")  # less to compile


def two_steps(
    mesh: Mesh, params: Any, tx: Any = ADAMS, place: Any = lambda batch: batch, **options: Any
) -> Any:
    step = scape_jax.make_train_step(loss_fn, tx, mesh, **options)
    state = step.init(params)
    for seed in range(2):
        params, state, metrics = step(params, state, place(make_batch(seed)))
    # The caller goes on with arrays of his own mesh.
    own = jax.device_put(np.ones(()), NamedSharding(mesh, P()))
    assert np.isfinite(jax.jit(lambda params, own: own * jnp.sum(params["w"]))(params, own))
    return jax.device_get((params, metrics))


@functools.cache
def automatic(tx: Any = ADAMS) -> Any:
    return two_steps(Mesh(np.array(jax.devices()[:WORKERS]), ("data",)), make_params(), tx)


def default_mesh() -> Mesh:
    mesh = jax.make_mesh((WORKERS,), ("data",), devices=jax.devices()[:WORKERS])
    assert mesh.axis_types == (AxisType.Explicit,), "JAX has another default now: test that one, too"
    return mesh


def test_explicit_mesh_matches_auto_mesh():
    assert_bit_equal(two_steps(default_mesh(), make_params(), SCAPE), automatic(SCAPE))


def test_explicit_context_mesh_matches_auto_mesh():
    with jax.set_mesh(default_mesh()):
        got = two_steps(default_mesh(), make_params())
    assert_bit_equal(got, automatic())


@pytest.mark.parametrize("make_mesh", [default_mesh, lambda: Mesh(default_mesh().devices, ("data",))])
def test_sharded_inputs_give_the_same_result(make_mesh):
    """However they lie: the step takes parameters whole, and batches by their rows."""
    mesh = make_mesh()
    params = jax.device_put(make_params(), NamedSharding(mesh, P("data")))
    specs = iter((P("data"), P()))
    with pytest.warns(UserWarning, match="replicates it"):
        got = two_steps(
            mesh, params, place=lambda batch: jax.device_put(batch, NamedSharding(mesh, next(specs)))
        )
    assert_bit_equal(got, automatic())


def test_multi_device_workers_match_on_explicit_mesh():
    devices = {"devices": jax.devices()[:4]}
    meshes = [jax.make_mesh((2, 2), ("data", "fsdp"), **devices)]
    meshes.append(Mesh(meshes[0].devices, meshes[0].axis_names))
    explicit, auto = (two_steps(mesh, make_params(), param_specs=P("fsdp")) for mesh in meshes)
    assert_bit_equal(explicit, auto)


def test_a_step_on_one_device_is_traced_once():
    traces = []

    def counted(params: Any, batch: Any) -> jax.Array:
        traces.append(None)
        return loss_fn(params, batch)

    step = scape_jax.make_train_step(counted, ADAMS, 1)
    params = jax.tree.map(jnp.asarray, make_params())
    params, state, _ = step(params, step.init(params), make_batch(0))
    after_the_first = len(traces)
    step(params, state, make_batch(1))
    assert len(traces) == after_the_first
