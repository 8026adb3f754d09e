"""Flattens and shards the per-call arguments of a user's step: the batch, keys, scalars and flags."""

import contextlib
import itertools
import math
from collections.abc import Callable, Collection, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common._compat import warn
from _scape_common.adapters.flatten import Structure, find_nodes, is_array, is_nnx_object, split
from _scape_common.adapters.initial_params import place_host_array, place_param
from _scape_common.adapters.model_state import is_raw_key
from _scape_common.arrays.trees import named_leaves
from _scape_common.mesh.replica import axes_in

_MAX_UNCLEAR = 4  # each subset of these arrays may cost a trace


def placement(x: Any, declared: PartitionSpec | None = None) -> PartitionSpec | None:
    """Returns the spec by which the step's `jit` shards an array, else that of its NamedSharding, else None."""
    sharding = getattr(jax.typeof(x) if isinstance(x, jax.core.Tracer) else x, "sharding", None)
    return declared or (sharding.spec if isinstance(sharding, NamedSharding) else declared)


def array_spec(x: Any) -> PartitionSpec:
    return placement(x) or PartitionSpec()


def argument_names(given: Structure, first: int) -> list[str]:
    """Returns the path of each value, prefixed by its keyword or by its position counted from `first`."""
    args, kwargs = given.index_trees()
    return [name for tree in ([None] * first + list(args), kwargs) for name, _ in named_leaves(tree)]


def flatten_batch_args(args: tuple[Any, ...], kwargs: dict[str, Any]) -> tuple[Structure, list[Any]]:
    """Flattens the arguments after the state into (structure, arrays and scalars).

    Raises:
      TypeError: one is an object of flax.nnx.
    """
    if objects := find_nodes((args, kwargs), is_nnx_object):
        raise TypeError(
            f"the step got a {type(objects[0]).__name__} of flax.nnx that is not part of its state. Move that argument "
            "before the batch, and pass it to step.init too."
        )

    def is_dynamic(x: Any) -> bool:
        return is_array(x) or (isinstance(x, int | float) and not isinstance(x, bool))

    return split((args, kwargs), is_dynamic)


def batch_specs(
    values: Sequence[Any],
    names: Sequence[str],
    placed: Sequence[PartitionSpec | None],
    mesh: Mesh,
    axes: Sequence[str],
) -> list[list[PartitionSpec]]:
    """Returns choices of PartitionSpecs for the values, of which the first that the step can be traced with holds.

    Scalars and keys are replicated, and the rows of other arrays are sharded over the workers. But if the user has sharded
    some in that way, the others keep the placement that they have. JAX places all that it computes, so one that has as many
    rows as the batch may yet belong to it. The later choices shard more and more of those.

    Args:
      placed: each value's placement, if any. A dimension that is sharded over the workers there is the batch axis.
      axes: the workers' axis, and an island's, over which rows that the user has not placed are split too.

    Raises:
      ValueError: the rows differ between arrays, or do not divide.
    """
    arrays = [i for i, x in enumerate(values) if is_array(x) and x.shape and not is_raw_key(x)]
    user_specs = [spec or PartitionSpec() for spec in placed]
    sharded = {i for i in arrays if axes[0] in axes_in(user_specs[i])}
    rows = {names[i]: values[i].shape[batch_axis(user_specs[i], axes[0])] for i in arrays}
    batch_rows = {rows[names[i]] for i in sharded}
    replicated = [i for i in arrays if sharded and i not in sharded and placed[i] is not None]
    unplaced = {rows[names[i]] for i in arrays if i not in (*sharded, *replicated)}
    if len(unplaced) > 1 or (sharded and not unplaced <= batch_rows | {values[i].shape[0] for i in sharded}):
        raise ValueError(
            f"all arrays of a batch must have equally many rows, got {rows} in the step's arguments. Bind an array that "
            "every worker needs in full by functools.partial."
        )

    def specs(whole: Collection[int]) -> list[PartitionSpec]:
        """Shards the rows of all arrays over the workers, except for those at the indices `whole`."""
        chosen = [PartitionSpec()] * len(values)
        for i in arrays:
            chosen[i] = (
                user_specs[i] if i in whole else _shard_rows(values[i], names[i], user_specs[i], mesh, axes)
            )
        return chosen

    ambiguous = [i for i in replicated if rows[names[i]] in batch_rows]
    # A worker's single row would broadcast against all rows, so tracing could not tell.
    has_single_rows = mesh.shape[axes[0]] in batch_rows
    return [specs(set(replicated) - set(x)) for x in _subsets_to_shard(ambiguous, has_single_rows)]


def _subsets_to_shard(ambiguous: list[int], only_all: bool) -> list[Sequence[int]]:
    """Returns the subsets of the ambiguous arrays to try, the smallest first."""
    if only_all:
        return [ambiguous]
    if len(ambiguous) > _MAX_UNCLEAR:
        return [(), ambiguous]
    return [x for size in range(len(ambiguous) + 1) for x in itertools.combinations(ambiguous, size)]


def trace_first_that_fits(
    trace: Callable[[list[PartitionSpec]], Any], choices: list[list[PartitionSpec]], names: Sequence[str]
) -> Any:
    """Returns the trace for the first choice of specs that the step accepts. Warns if it also accepts the last one."""
    for specs in choices[:-1]:
        try:
            traced = trace(specs)
        except TypeError, ValueError:  # if the shapes are not the cause, the last choice raises it again
            continue
        with contextlib.suppress(TypeError, ValueError):
            trace(choices[-1])
            replicated = [name for name, x, y in zip(names, specs, choices[-1], strict=True) if x != y]
            warn(
                f"the step's arguments {replicated} have as many rows as the batch, but are replicated, so every worker "
                "gets all their rows. If they belong to the batch, place them as you do the batch. Otherwise bind them by "
                "functools.partial."
            )
        return traced
    return trace(choices[-1])


def batch_axis(spec: PartitionSpec, axis: str) -> int:
    return next((d for d, entry in enumerate(spec) if axis in axes_in(PartitionSpec(entry))), 0)


def _shard_rows(x: Any, name: str, spec: PartitionSpec, mesh: Mesh, axes: Sequence[str]) -> PartitionSpec:
    """Returns `spec` with the batch dimension of `x` sharded over the workers. Raises ValueError unless it divides."""
    entries = [axes_in(PartitionSpec(entry)) for entry in spec] or [()]
    worker_axis, *island_axes = axes
    dim = batch_axis(spec, worker_axis)
    # An array that the user has sharded in any way keeps its other axes. Else its rows are spread over an island too.
    user_has_sharded = bool(axes_in(spec))
    inner_axes = [a for a in entries[dim] if a != worker_axis] if user_has_sharded else island_axes
    # The workers' axis comes first, so that a worker's rows are consecutive.
    entries[dim] = (worker_axis, *inner_axes)
    num_shards = math.prod(mesh.shape[a] for a in entries[dim])
    if x.shape[dim] % num_shards:
        raise ValueError(
            f"the rows of a batch must be divisible by the {num_shards} devices along {entries[dim]}, got "
            f"{x.shape[dim]} in argument {name!r}. Use a multiple of {num_shards}, or bind an array without rows by "
            "functools.partial."
        )
    return PartitionSpec(*[entry or None for entry in entries])


def place_value(x: Any, sharding: NamedSharding) -> Any:
    """Places an array on the devices. Python scalars are left to `jit`, which keeps their weak types."""
    if not is_array(x):
        return x
    if isinstance(x, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
    if isinstance(x, jax.Array):
        return place_param(x, sharding)
    return place_host_array(np.asarray(x, jax.dtypes.canonicalize_dtype(x.dtype)), sharding)
