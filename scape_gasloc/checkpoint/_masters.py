"""The exact parameters of a run with optimizer.sharded, which itself holds a rounded copy of them.

They are part of the optimizer's state, in rows of their owners (scape_jax._scape.sharded). Only these leaves are read.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from scape_gasloc import models
from scape_gasloc.checkpoint._leaves import as_saved, by_path, shapes
from scape_gasloc.config import Config, division_of, path_predicate, update

# Name of an item, leaves by their paths -> their arrays.
Read = Callable[[str, dict[str, Any]], dict[str, Any]]


def are_sharded(meta: Mapping[str, Any]) -> bool:
    """Whether a checkpoint with this JSON item is of such a run."""
    return bool(meta["config"].get("optimizer.sharded", False))


def as_copied(meta: Mapping[str, Any], params: Mapping[str, Any]) -> dict[str, jax.ShapeDtypeStruct]:
    """The leaves in the dtypes of the run's copy."""
    saved = meta["leaves"]["params"]
    copies = {
        path: jax.ShapeDtypeStruct(x.shape, "bfloat16", sharding=x.sharding) for path, x in params.items()
    }
    texts = shapes(copies)
    return {path: copies[path] if texts[path] == saved.get(path) else x for path, x in params.items()}


def exact(read: Read, meta: Mapping[str, Any], params: Mapping[str, Any]) -> dict[str, jax.Array]:
    """The float32 parameters of the leaves that have owners, by their paths.

    Args:
      read: reads from the checkpoint.
      meta: its JSON item.
      params: leaves with the wanted shapes and shardings, by their paths.
    """
    saved = meta["leaves"]["opt_state"]
    paths = {path: name for path in params for name in saved if name.endswith(f"master/{path}")}
    if not paths:
        return {}
    (scale,) = (name for name in saved if name.split("/")[-1] == "scale" and "float32[]" == saved[name])
    like = next(iter(params.values()))
    wanted = {name: as_saved(params[path], saved[name]) for path, name in paths.items()}
    wanted[scale] = as_saved(like, saved[scale])
    found = read("opt_state", wanted)
    config = meta["config"]
    stays = path_predicate(tuple(config["optimizer.no_decay"]))
    decaying = [path for path in paths if config["optimizer.weight_decay"] and not stays(path)]
    shardings = {path: params[path].sharding for path in paths}
    sizes = {path: params[path].shape for path in paths}
    cuts = _cuts(config, paths)

    @functools.partial(jax.jit, out_shardings=shardings)
    def whole(found: dict[str, jax.Array]) -> dict[str, jax.Array]:
        result = {}
        for path, name in paths.items():
            phi = _joined(found[name], sizes[path], cuts[path])
            result[path] = found[scale] * phi if path in decaying else phi
        return result

    return whole(found)


# (dimension, parts) of each cut that divides a leaf over the devices of a worker.
Cuts = list[tuple[int, int]]


def _cuts(saved: Mapping[str, Any], paths: Iterable[str]) -> dict[str, Cuts]:
    """How the leaves were divided over the devices of a worker, by the run's settings."""
    config = update(Config(), saved)
    division = division_of(config)
    if division is None:
        return {path: [] for path in paths}
    specs, sizes = by_path(models.param_specs(config.model.build(), division)), dict(division.sizes)
    found: dict[str, Cuts] = {}
    for path in paths:
        entries = [(i, (x,) if isinstance(x, str) else x or ()) for i, x in enumerate(specs[path])]
        found[path] = [(i, sizes[name]) for i, names in entries for name in names]
    return found


def _joined(rows: jax.Array, shape: tuple[int, ...], cuts: Cuts) -> jax.Array:
    """Turns rows (W, devices * rows of an owner) into the parameter; its owners on all workers hold each device's part."""
    parts, local = [n for _, n in cuts], list(shape)
    for axis, n in cuts:
        local[axis] //= n
    x = jnp.moveaxis(rows.reshape(rows.shape[0], *parts, -1), 0, -2).reshape(*parts, -1)
    x = x[..., : math.prod(local)].reshape(*parts, *local)
    order: list[int] = []
    for axis in range(len(shape)):
        order += [number for number, (cut, _) in enumerate(cuts) if cut == axis] + [len(cuts) + axis]
    return x.transpose(order).reshape(shape)
