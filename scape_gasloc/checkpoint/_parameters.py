"""Restores a single model's parameters from a checkpoint, for evaluation, export or a new run."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.typing import Params
from scape_gasloc.checkpoint import _master_weights
from scape_gasloc.checkpoint._leaves import by_path, like
from scape_gasloc.checkpoint._saved import Saved
from scape_gasloc.config import Config


def restore(saved: Saved, read: _master_weights.Read, params: Params, config: Config) -> Any:
    """Restores parameters shaped and sharded like `params`: of checkpoint.parameters_worker, or the workers' mean."""
    workers, worker, wanted = saved.workers, config.checkpoint.parameters_worker, by_path(params)
    saved.check_worker(worker)
    if workers:
        wanted = {path: _add_worker_axis(x, workers) for path, x in wanted.items()}
    sharded = _master_weights.are_sharded(saved.meta)
    if sharded:
        wanted = _master_weights._with_saved_dtypes(saved.meta, wanted)
    saved.check_leaves({"params": wanted}, config)
    found = read("params", wanted)
    if workers:
        shardings = {path: x.sharding for path, x in by_path(params).items()}
        select = _mean_over_workers if worker is None else functools.partial(_select_worker, worker)
        found = jax.jit(select, out_shardings=shardings)(found)
    if sharded:
        found |= _master_weights._restore_masters(read, saved.meta, by_path(params))
    return like(params, found)


def describe_source(saved: Saved, config: Config) -> str:
    """Describes the run, step and worker whose parameters `_restore_masters` reads."""
    workers, worker = saved.workers, config.checkpoint.parameters_worker
    source = f"step {saved.step} of {saved.run}"
    if not workers:
        return source
    whose = f"the mean of {workers} workers" if worker is None else f"worker {worker} of {workers}"
    return f"{whose}, {source}"


def _add_worker_axis(leaf: Any, workers: int) -> jax.ShapeDtypeStruct:
    """Prepends a worker axis to an abstract leaf, sharded over all devices if it divides evenly."""
    sharding, mesh = leaf.sharding, getattr(leaf.sharding, "mesh", None)
    if mesh is not None:
        spread = workers % mesh.size == 0
        sharding = NamedSharding(mesh, PartitionSpec(tuple(mesh.axis_names)) if spread else PartitionSpec())
    return jax.ShapeDtypeStruct((workers, *leaf.shape), leaf.dtype, sharding=sharding)


def _select_worker(worker: int, leaves: dict[str, jax.Array]) -> dict[str, jax.Array]:
    return {path: x[worker] for path, x in leaves.items()}


def _mean_over_workers(leaves: dict[str, jax.Array]) -> dict[str, jax.Array]:
    return {path: jnp.mean(x, axis=0, dtype=jnp.float32).astype(x.dtype) for path, x in leaves.items()}
