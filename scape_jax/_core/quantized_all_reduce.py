"""Packs everything that `compress` or SCAPE sends in an exchange into one reduce-scatter and one all-gather."""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.arrays.shared_code import split
from _scape_common.mesh.axis import AxisName
from _scape_common.typing import PyTree
from scape_jax._core import collectives
from scape_jax._core.collectives import gather_from_owners, scatter_to_owners
from scape_jax._core.overlap import Overlap


class Payload(NamedTuple):
    """Holds the operands or the results of `all_reduce`.

    Attributes:
      quantized: uint8 arrays whose first axis has one shard for each worker.
      exact: float32 arrays, which are averaged.
      flags: bool arrays, which are reduced by logical or.
      control: a few float32 scalars, which are sent to every owner and averaged.
    """

    quantized: PyTree
    exact: PyTree
    flags: PyTree
    control: jax.Array


def all_reduce(
    local: Payload, reduce: Callable[[PyTree], tuple[PyTree, Any]], axis_name: AxisName, overlap: Overlap
) -> tuple[Payload, Any]:
    """Reduces a payload over the workers, with a result that is bitwise identical on all.

    `reduce` gets what all workers sent for this worker's shard of `quantized`. It returns the uint8 arrays to all-gather,
    which come back with a leading axis of workers, and a second result that is passed on to the caller.
    """
    workers = collectives.axis_size(axis_name)
    exact_shards = shard_rows(_concatenate_flat(local.exact, jnp.float32), workers)
    floats = jnp.concatenate([exact_shards, jnp.tile(local.control[None], (workers, 1))], axis=1)
    message = _float32_to_bytes(floats), local.quantized
    flags = shard_rows(jnp.packbits(_concatenate_flat(local.flags, bool)), workers)

    words, flags = scatter_to_owners(_pack_message(message, workers), flags, axis_name, overlap.halfway)
    received_floats, received = _unpack_message(words, jax.tree.map(lambda x: x[0], message))
    reduced, aux = reduce(received)
    shard = _float32_to_bytes(_bytes_to_float32(received_floats).mean(0)), reduced

    words, flags = gather_from_owners(_pack_message(shard, 1)[0], flags, axis_name, overlap.end)
    mean_bytes, quantized = _unpack_message(words, shard)
    means, flags = _bytes_to_float32(mean_bytes), jnp.unpackbits(flags.reshape(-1)).astype(bool)
    means, flags = materialize_on_cpu((means, flags))  # or each consumer would repeat these conversions
    exact_means, controls = jnp.split(means, [means.shape[1] - local.control.size], axis=1)
    exact = materialize_on_cpu(_split_like(exact_means.reshape(-1), local.exact))
    return Payload(quantized, exact, _split_like(flags, local.flags), controls[0]), aux


def shard_rows(x: jax.Array, workers: int) -> jax.Array:
    """Pads the rows with zeros and splits them into one shard per worker, from (R, ...) to (W, R / W, ...)."""
    rows = -(-len(x) // workers)
    padding = [(0, workers * rows - len(x))] + [(0, 0)] * (x.ndim - 1)
    return jnp.pad(x, padding).reshape(workers, rows, *x.shape[1:])


def _concatenate_flat(tree: PyTree, dtype: jax.typing.DTypeLike) -> jax.Array:
    return jnp.concatenate([jnp.zeros(0, dtype), *(x.reshape(-1) for x in jax.tree.leaves(tree))])


def _split_like(flat: jax.Array, like: PyTree) -> PyTree:
    leaves, treedef = jax.tree.flatten(like)
    sizes = [x.size for x in leaves]
    *pieces, _padding = split(flat, [*sizes, flat.size - sum(sizes)])
    return treedef.unflatten([piece.reshape(x.shape) for piece, x in zip(pieces, leaves, strict=True)])


def _float32_to_bytes(floats: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(floats, jnp.uint8)


def _bytes_to_float32(data: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(data, jnp.float32)


def _pack_message(tree: PyTree, shards: int) -> jax.Array:
    """Concatenates the uint8 arrays of a pytree into one row for each shard."""
    return jnp.concatenate([x.reshape(shards, x.size // shards) for x in jax.tree.leaves(tree)], axis=1)


def _unpack_message(words: jax.Array, like: PyTree) -> PyTree:
    """Splits the workers' packed messages (W, n) into a pytree like one of them, with a leading axis W."""
    leaves, treedef = jax.tree.flatten(like)
    pieces = lax.split(words, [x.size for x in leaves], axis=1)
    return treedef.unflatten(
        [piece.reshape(len(words), *x.shape) for piece, x in zip(pieces, leaves, strict=True)]
    )
