"""The parameters alone of a checkpoint, as those of one model: for evaluation, export, or a run with another optimizer."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from scape_gasloc.checkpoint import _masters
from scape_gasloc.checkpoint._leaves import by_path, like
from scape_gasloc.checkpoint._saved import Saved
from scape_gasloc.config import Config


def restore(saved: Saved, read: _masters.Read, params: Any, config: Config) -> Any:
    """The parameters in the shapes and shardings of `params`.

    Of a run in rounds they are those of the worker config.checkpoint.parameters_worker, or the mean over all workers.
    """
    workers, worker, wanted = saved.workers, config.checkpoint.parameters_worker, by_path(params)
    saved.check_worker(worker)
    if workers:
        wanted = {path: _of_all_workers(x, workers) for path, x in wanted.items()}
    sharded = _masters.are_sharded(saved.meta)
    if sharded:
        wanted = _masters.as_copied(saved.meta, wanted)
    saved.check_leaves({"params": wanted}, config)
    found = read("params", wanted)
    if workers:
        shardings = {path: x.sharding for path, x in by_path(params).items()}
        of_one = _mean if worker is None else functools.partial(_pick, worker)
        found = jax.jit(of_one, out_shardings=shardings)(found)
    if sharded:
        found |= _masters.exact(read, saved.meta, by_path(params))
    return like(params, found)


def description(saved: Saved, config: Config) -> str:
    """Says which parameters `restore` takes."""
    workers, worker = saved.workers, config.checkpoint.parameters_worker
    source = f"step {saved.step} of {saved.run}"
    if not workers:
        return source
    whose = f"the mean of {workers} workers" if worker is None else f"worker {worker} of {workers}"
    return f"{whose}, {source}"


def _of_all_workers(leaf: Any, workers: int) -> jax.ShapeDtypeStruct:
    """The leaf with an axis of workers, which is divided over all devices if that is possible."""
    sharding, mesh = leaf.sharding, getattr(leaf.sharding, "mesh", None)
    if mesh is not None:
        spread = workers % mesh.size == 0
        sharding = NamedSharding(mesh, PartitionSpec(tuple(mesh.axis_names)) if spread else PartitionSpec())
    return jax.ShapeDtypeStruct((workers, *leaf.shape), leaf.dtype, sharding=sharding)


def _pick(worker: int, leaves: dict[str, jax.Array]) -> dict[str, jax.Array]:
    return {path: x[worker] for path, x in leaves.items()}


def _mean(leaves: dict[str, jax.Array]) -> dict[str, jax.Array]:
    return {path: jnp.mean(x, axis=0, dtype=jnp.float32).astype(x.dtype) for path, x in leaves.items()}
