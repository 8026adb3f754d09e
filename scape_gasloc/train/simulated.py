"""Kept for programs of the first release; `scape_jax.make_train_step(loss_fn, tx, num_workers)` takes its place."""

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


class Simulated(NamedTuple):
    """The workers' common parameters, and their optimizer state, in which each worker's own arrays are (W, 1, ...)."""

    params: Any
    opt_state: Any


def state_bytes(opt_state: Any, num_workers: int, axis_name: str) -> float:
    """Bytes of the optimizer state on each worker."""
    return sum(x.nbytes for x in jax.tree.leaves(_on_own(lambda x: x[0], opt_state, axis_name)))


def begin(tx: optax.GradientTransformation, params: Any, num_workers: int, axis_name: str) -> Simulated:
    """The state before the first step."""
    init = functools.partial(shared_map, tx.init, _mesh(num_workers, axis_name), PartitionSpec())
    specs = scape_jax.state_specs(jax.eval_shape(init(PartitionSpec()), params), axis_name)
    return Simulated(params, _on_own(lambda x: x[:, None], jax.jit(init(specs))(params), axis_name))


def make_steps(
    loss_fn: Callable[[Any, Any], jax.Array], tx: Any, num_workers: int, axis_name: str
) -> Callable[[Simulated, Any], tuple[Simulated, jax.Array]]:
    """Compiles a function from (state, global batches along a first axis) to (state, mean loss of each step)."""

    def of_worker(state: Simulated, batch: Any) -> tuple[Simulated, jax.Array]:
        loss, grads = jax.value_and_grad(loss_fn)(state.params, batch)
        updates, own = tx.update(
            grads, _on_own(lambda x: x[0], state.opt_state, axis_name), state.params, value=loss
        )
        own = _on_own(lambda x: jnp.expand_dims(x, 0), own, axis_name)
        return Simulated(optax.apply_updates(state.params, updates), own), jax.lax.pmean(loss, axis_name)

    def step(state: Simulated, batch: Any) -> tuple[Simulated, jax.Array]:
        mesh, specs = _mesh(num_workers, axis_name), scape_jax.state_specs(state, axis_name)
        return shared_map(of_worker, mesh, (specs, PartitionSpec(axis_name)), (specs, PartitionSpec()))(
            state, batch
        )

    return jax.jit(functools.partial(jax.lax.scan, step), donate_argnums=0)


def _mesh(num_workers: int, axis_name: str) -> scape_jax.SharedMesh:
    return scape_jax.shared_mesh({axis_name: num_workers}, jax.local_devices()[:1])


def _on_own(fn: Callable, opt_state: Any, axis_name: str) -> Any:
    specs = scape_jax.state_specs(opt_state, axis_name)
    return jax.tree.map(lambda x, spec: fn(x) if axis_name in spec else x, opt_state, specs)
