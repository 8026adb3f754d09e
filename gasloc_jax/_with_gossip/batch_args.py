"""Flattens and shards the per-call arguments of a user's step: the batch, keys, scalars and flags."""

import math
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.flatten import Structure, find_nodes, is_array, is_nnx_object, split
from _scape_common.adapters.initial_params import place_host_array, place_param
from _scape_common.adapters.model_state import is_raw_key
from _scape_common.arrays.trees import named_leaves
from _scape_common.mesh.replica import axes_in


def array_spec(x: Any) -> PartitionSpec:
    """Returns an array's PartitionSpec, which is empty unless it has a NamedSharding."""
    sharding = getattr(x, "sharding", None)
    return sharding.spec if isinstance(sharding, NamedSharding) else PartitionSpec()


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
    return split(
        (args, kwargs), lambda x: is_array(x) or (isinstance(x, int | float) and not isinstance(x, bool))
    )


def batch_specs(
    values: Sequence[Any],
    names: Sequence[str],
    user_specs: Sequence[PartitionSpec],
    mesh: Mesh,
    axes: Sequence[str],
) -> list[PartitionSpec]:
    """Returns PartitionSpecs that replicate scalars and keys, and shard the rows of other arrays over the workers.

    Args:
      user_specs: each value's current spec. A dimension that is sharded over the workers there is the batch axis.
      axes: the workers' axis, and an island's, over which rows that the user has not placed are split too.

    Raises:
      ValueError: the rows differ between arrays, or do not divide.
    """
    specs, rows, axis = [], {}, axes[0]
    for x, name, spec in zip(values, names, user_specs, strict=True):
        if not is_array(x) or not x.shape or is_raw_key(x):
            specs.append(PartitionSpec())
            continue
        entries = [axes_in(PartitionSpec(entry)) for entry in spec] or [()]
        at = next((d for d, entry in enumerate(entries) if axis in entry), 0)
        # The workers' axis comes first, so that the rows of a worker are consecutive.
        entries[at] = (axis, *[a for a in entries[at] if a != axis]) if axes_in(spec) else tuple(axes)
        num_shards = math.prod(mesh.shape[a] for a in entries[at])
        if x.shape[at] % num_shards:
            raise ValueError(
                f"the rows of a batch must be divisible by the {num_shards} devices along {entries[at]}, got "
                f"{x.shape[at]} in argument {name!r}. Use a multiple of {num_shards}, or bind an array without rows by "
                "functools.partial."
            )
        if axis not in axes_in(spec):
            rows[name] = x.shape[0]
        specs.append(PartitionSpec(*[entry or None for entry in entries]))
    if len(set(rows.values())) > 1:
        raise ValueError(
            f"all arrays of a batch must have equally many rows, got {rows} in the step's arguments. Bind an array that "
            "every worker needs in full by functools.partial."
        )
    return specs


def place_value(x: Any, sharding: NamedSharding) -> Any:
    """Places an array on the devices. Python scalars are left to `jit`, which keeps their weak types."""
    if not is_array(x):
        return x
    if isinstance(x, jax.ShapeDtypeStruct):
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding)
    if isinstance(x, jax.Array):
        return place_param(x, sharding)
    return place_host_array(np.asarray(x, jax.dtypes.canonicalize_dtype(x.dtype)), sharding)
