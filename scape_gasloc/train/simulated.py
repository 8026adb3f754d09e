"""Legacy: simulates workers on one device. Use `scape_jax.make_train_step(loss_fn, tx, num_workers)`."""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.sharding import PartitionSpec

import scape_jax
from _scape_common.mesh.shared_map import shared_map
from _scape_common.typing import Batch, OptState, Params


class Simulated(NamedTuple):
    """Holds the replicated parameters and the optimizer state, whose per-worker arrays are (W, 1, ...)."""

    params: Any
    opt_state: Any


def state_bytes(opt_state: OptState, num_workers: int, axis_name: str) -> float:
    """Returns the bytes of optimizer state per worker."""
    return sum(x.nbytes for x in jax.tree.leaves(_map_local(lambda x: x[0], opt_state, axis_name)))


def begin(tx: optax.GradientTransformation, params: Params, num_workers: int, axis_name: str) -> Simulated:
    """Returns the state before the first step."""
    init = functools.partial(shared_map, tx.init, _one_device_mesh(num_workers, axis_name), PartitionSpec())
    specs = scape_jax.state_specs(jax.eval_shape(init(PartitionSpec()), params), axis_name)
    return Simulated(params, _map_local(lambda x: x[:, None], jax.jit(init(specs))(params), axis_name))


def make_steps(
    loss_fn: Callable[[Any, Any], jax.Array], tx: Any, num_workers: int, axis_name: str
) -> Callable[[Simulated, Any], tuple[Simulated, jax.Array]]:
    """Compiles a function from (state, global batches along a first axis) to (state, mean loss of each step)."""

    def worker_step(state: Simulated, batch: Batch) -> tuple[Simulated, jax.Array]:
        loss, grads = jax.value_and_grad(loss_fn)(state.params, batch)
        local = _map_local(lambda x: x[0], state.opt_state, axis_name)
        updates, local = tx.update(grads, local, state.params, value=loss)
        local = _map_local(lambda x: jnp.expand_dims(x, 0), local, axis_name)
        return Simulated(optax.apply_updates(state.params, updates), local), jax.lax.pmean(loss, axis_name)

    def step(state: Simulated, batch: Batch) -> tuple[Simulated, jax.Array]:
        mesh, specs = _one_device_mesh(num_workers, axis_name), scape_jax.state_specs(state, axis_name)
        mapped = shared_map(worker_step, mesh, (specs, PartitionSpec(axis_name)), (specs, PartitionSpec()))
        return mapped(state, batch)

    return jax.jit(functools.partial(jax.lax.scan, step), donate_argnums=0)


def _one_device_mesh(num_workers: int, axis_name: str) -> scape_jax.SharedMesh:
    return scape_jax.shared_mesh({axis_name: num_workers}, jax.local_devices()[:1])


def _map_local(fn: Callable, opt_state: OptState, axis_name: str) -> Any:
    """Applies `fn` to the per-worker leaves of an optimizer state."""
    specs = scape_jax.state_specs(opt_state, axis_name)
    return jax.tree.map(lambda x, spec: fn(x) if axis_name in spec else x, opt_state, specs)
