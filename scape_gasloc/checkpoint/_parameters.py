"""Restores a single model's parameters from a checkpoint, for evaluation, export or a new run.

With optimizer.sharded the parameters are a bfloat16 copy, so the float32 master weights are restored instead. They are
sharded by rows in the optimizer state (scape_jax._scape.sharded). Only those leaves are read.
"""

import functools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import PartitionSpec

from _scape_common.mesh.replica import axes_in
from _scape_common.typing import Params
from scape_gasloc import models
from scape_gasloc.checkpoint._leaves import by_path, parse_leaf, shapes, unflatten_like
from scape_gasloc.checkpoint._saved import MEAN, Saved
from scape_gasloc.config import Config, division_of, path_predicate, update

# Name of an item, leaves by their paths, the workers to average if it has a worker axis -> their arrays.
Read = Callable[[str, dict[str, Any], range | None], dict[str, Any]]


def restore(saved: Saved, read: Read, params: Params, config: Config) -> Any:
    """Restores one model's parameters with the shapes and shardings of `params`.

    A run in rounds has saved them with a leading axis of workers. This takes `checkpoint.parameters_worker`,
    or by default the mean over that axis.
    """
    workers, worker = saved.workers, config.checkpoint.parameters_worker
    wanted = by_path(params)
    sharded = are_sharded(saved.meta)
    if sharded:
        wanted = _with_saved_dtypes(saved.meta, wanted)
    stacked = {path: jax.ShapeDtypeStruct((workers, *x.shape), x.dtype) for path, x in wanted.items()}
    saved.check_leaves({"params": stacked if workers else wanted}, config)
    if saved.has_mean_for(config):
        return unflatten_like(params, read(MEAN, wanted, None))
    averaged = range(workers) if worker is None else range(worker, worker + 1)
    arrays = read("params", wanted, averaged if workers else None)
    if sharded:
        arrays |= _restore_masters(read, saved.meta, by_path(params))
    return unflatten_like(params, arrays)


def describe_source(saved: Saved, config: Config) -> str:
    """Describes the run, step and worker whose parameters `restore` reads."""
    workers, worker = saved.workers, config.checkpoint.parameters_worker
    source = f"step {saved.step} of {saved.run}"
    if not workers:
        return source
    whose = f"the mean of {workers} workers" if worker is None else f"worker {worker} of {workers}"
    return f"{whose}, {source}"


def are_sharded(meta: Mapping[str, Any]) -> bool:
    """Returns whether a checkpoint's metadata belongs to a run with optimizer.sharded."""
    return bool(meta["config"].get("optimizer.sharded", False))


def _with_saved_dtypes(meta: Mapping[str, Any], params: Mapping[str, Any]) -> dict[str, jax.ShapeDtypeStruct]:
    """Returns the abstract parameters, in bfloat16 wherever the checkpoint stores them so."""
    saved = meta["leaves"]["params"]
    copies = {p: jax.ShapeDtypeStruct(x.shape, "bfloat16", sharding=x.sharding) for p, x in params.items()}
    texts = shapes(copies)
    return {path: copies[path] if texts[path] == saved.get(path) else x for path, x in params.items()}


def _restore_masters(read: Read, meta: Mapping[str, Any], params: Mapping[str, Any]) -> dict[str, jax.Array]:
    """Reads the float32 master weights by path, with the shapes and shardings of `params`.

    Those that decay are stored divided by one common scale.
    """
    saved = meta["leaves"]["opt_state"]
    master_paths = {path: name for path in params for name in saved if name.endswith(f"master/{path}")}
    if not master_paths:
        return {}
    # The common scale is the state's only float32 scalar of that name.
    (scale,) = (name for name in saved if name.split("/")[-1] == "scale" and "float32[]" == saved[name])
    any_param = next(iter(params.values()))  # for its mesh
    wanted = {name: parse_leaf(params[path], saved[name]) for path, name in master_paths.items()}
    wanted[scale] = parse_leaf(any_param, saved[scale])
    arrays = read("opt_state", wanted, None)
    config = meta["config"]
    skips_decay = path_predicate(tuple(config["optimizer.no_decay"]))
    decaying = [path for path in master_paths if not skips_decay(path)]
    shardings = {path: params[path].sharding for path in master_paths}
    full_shapes = {path: params[path].shape for path in master_paths}
    splits = _saved_splits(config, master_paths)

    @functools.partial(jax.jit, out_shardings=shardings)
    def assemble(arrays: dict[str, jax.Array]) -> dict[str, jax.Array]:
        result = {}
        for path, name in master_paths.items():
            master = _unshard_rows(arrays[name], full_shapes[path], splits[path])
            result[path] = arrays[scale] * master if path in decaying else master
        return result

    return assemble(arrays)


# The (dimension, shard count) of each mesh axis that shards a leaf within a worker.
Splits = list[tuple[int, int]]


def _saved_splits(saved: Mapping[str, Any], paths: Iterable[str]) -> dict[str, Splits]:
    """Returns how each leaf was sharded over a worker's devices, given the saved settings."""
    config = update(Config(), saved)
    division = division_of(config)
    if division is None:
        return {path: [] for path in paths}
    specs, sizes = by_path(models.param_specs(config.model.build(), division)), dict(division.sizes)

    def splits(spec: PartitionSpec) -> Splits:
        return [(i, sizes[name]) for i, entry in enumerate(spec) for name in axes_in(PartitionSpec(entry))]

    return {path: splits(specs[path]) for path in paths}


def _unshard_rows(rows: jax.Array, shape: tuple[int, ...], splits: Splits) -> jax.Array:
    """Reassembles a parameter of `shape` from its master weights `rows`, as the sharded optimizer stores
    them.

    A worker's devices each have a shard of the parameter, as `splits` describes. Each shard is flattened,
    padded, and divided among the W workers, its owners. So `rows` has the shape (W, shards * entries of a
    shard per owner).
    """
    shards = [n for _, n in splits]
    local = list(shape)  # the shape of one device's shard
    for axis, n in splits:
        local[axis] //= n
    # Join the rows that the W owners have of each shard, and cut off the padding.
    x = jnp.moveaxis(rows.reshape(rows.shape[0], *shards, -1), 0, -2).reshape(*shards, -1)
    x = x[..., : math.prod(local)].reshape(*shards, *local)
    # Put each axis of shards before the axis that it cuts, so that a reshape merges them.
    order: list[int] = []
    for axis in range(len(shape)):
        order += [number for number, (cut, _) in enumerate(splits) if cut == axis] + [len(splits) + axis]
    return x.transpose(order).reshape(shape)
