"""Implements a quantized all-reduce as a reduce-scatter followed by an all-gather.

Each worker owns an equal shard of the rows of every array. The quantization errors are returned to the caller for error
feedback (DoubleSqueeze, arXiv 1905.05957). An owner's local shard is not sent and has no such error. Its slot holds W times
the error of the requantized mean, so that the workers' errors average to exactly what the result lacks.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels.low_rank import Coded
from scape_jax._compress.quantize import decode_scales, quantize
from scape_jax._core import collectives
from scape_jax._core.packed_collectives import gather_from_owners, scatter_to_owners
from scape_jax._core.varying import AxisName


class AllReduceResult(NamedTuple):
    """Holds the results of `quantized_all_reduce`. All but `errors` are bitwise identical on all workers."""

    means: list[Coded]
    errors: list[Coded]
    exact: list[jax.Array]
    flags: list[jax.Array]
    control: jax.Array


def quantized_all_reduce(
    arrays: Sequence[jax.Array],
    bits: Sequence[int],
    exact: Sequence[jax.Array],
    flags: Sequence[jax.Array],
    control: jax.Array,
    axis_name: AxisName,
) -> AllReduceResult:
    """Averages float32 arrays (..., n) over the workers, quantizing each to its number of `bits` in both directions.

    Args:
      exact: float32 arrays that are averaged uncompressed.
      flags: bool arrays that are reduced by logical or.
      control: a few float32 scalars, which are sent to every owner and averaged.
    """
    workers, me = collectives.axis_size(axis_name), collectives.worker_index(axis_name)
    shards = [_shard_rows(x.reshape(math.prod(x.shape[:-1]), x.shape[-1]), workers) for x in arrays]
    floats = _shard_rows(_concatenate_flat(exact, jnp.float32), workers)
    floats = jnp.concatenate([floats, jnp.tile(control[None], (workers, 1))], axis=1)
    sent = [quantize(x, b) if x.size else () for x, b in zip(shards, bits, strict=True)]
    message = [_float32_to_bytes(floats), sent]

    words, flag_bits = scatter_to_owners(
        _pack_message(message, 1),
        _shard_rows(jnp.packbits(_concatenate_flat(flags, bool)), workers),
        axis_name,
    )
    received, codes = _unpack_message(words, message)
    reduced_shards, errors = [], []
    for x, b, local, others in zip(shards, bits, sent, codes, strict=True):
        reduced, error = _reduce_shard(x, local, others, me, b) if x.size else ((), _empty_codes(x))
        reduced_shards.append(reduced)
        errors.append(error)

    words, flag_bits = gather_from_owners(
        _pack_message([_float32_to_bytes(_bytes_to_float32(received).mean(0)), reduced_shards], 0),
        flag_bits,
        axis_name,
    )
    received, codes = _unpack_message(words, message)
    means = [decode_scales(c) if c else _empty_codes(x) for x, c in zip(shards, codes, strict=True)]
    floats, controls = jnp.split(_bytes_to_float32(received), [-control.size + floats.shape[1]], axis=1)
    return AllReduceResult(
        means=[_unshard_rows(x, like) for x, like in zip(means, arrays, strict=True)],
        errors=[_unshard_rows(x, like) for x, like in zip(errors, arrays, strict=True)],
        exact=_split_like(floats.reshape(-1), exact),
        flags=_split_like(jnp.unpackbits(flag_bits.reshape(-1)).astype(bool), flags),
        control=controls[0],
    )


def _reduce_shard(
    shards: jax.Array, sent: tuple[jax.Array, ...], received: tuple[jax.Array, ...], me: jax.Array, bits: int
) -> tuple[Any, Coded]:
    """Averages and requantizes the shard that this worker owns, and returns it with the local quantization errors."""

    def without_local(codes: jax.Array, scales: jax.Array) -> Coded:
        return decode_scales((codes, jnp.where((jnp.arange(len(shards)) == me)[:, None], 0, scales)))

    local = lax.dynamic_index_in_dim(shards, me, keepdims=False)
    # A reduction would first materialize the dequantized rows of all workers.
    total, _ = lax.scan(
        lambda total, x: (total + x.numbers(bits), None), local, without_local(*received), unroll=4
    )
    reduced = quantize(total / len(shards), bits)
    error = total - len(shards) * decode_scales(reduced).numbers(bits)
    codes, steps, _ = without_local(*sent)
    return reduced, Coded(codes, -steps, lax.dynamic_update_index_in_dim(shards, error, me, 0))


def _empty_codes(shards: jax.Array) -> Coded:
    return Coded(jnp.zeros(shards.shape, jnp.uint8), jnp.zeros((*shards.shape[:-1], 1), jnp.float32))


def _shard_rows(x: jax.Array, workers: int) -> jax.Array:
    """Pads the rows with zeros and splits them into one shard per worker, from (R, ...) to (W, R / W, ...)."""
    x = jnp.pad(x, [(0, -len(x) % workers)] + [(0, 0)] * (x.ndim - 1))
    return x.reshape(workers, len(x) // workers, *x.shape[1:])


def _unshard_rows(shards: Coded, like: jax.Array) -> Coded:
    rows = like.shape[:-1]
    return jax.tree.map(lambda x: lax.collapse(x, 0, 2)[: math.prod(rows)].reshape(*rows, x.shape[2]), shards)


def _concatenate_flat(arrays: Sequence[jax.Array], dtype: type) -> jax.Array:
    return jnp.concatenate([jnp.zeros(0, dtype), *(x.reshape(-1) for x in arrays)])


def _split_like(flat: jax.Array, like: Sequence[jax.Array]) -> list[jax.Array]:
    ends = itertools.accumulate(x.size for x in like)
    return [flat[end - x.size : end].reshape(x.shape) for x, end in zip(like, ends, strict=True)]


def _float32_to_bytes(floats: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(floats, jnp.uint8)


def _bytes_to_float32(data: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(data, jnp.float32)


def _pack_message(tree: list, axis: int) -> jax.Array:
    """Concatenates the uint8 arrays of a pytree into one message, flattening each from `axis` on."""
    return jnp.concatenate([lax.collapse(x, axis) for x in jax.tree.leaves(tree)], axis)


def _unpack_message(words: jax.Array, like: list) -> list:
    """Splits the workers' packed messages (W, n) into a pytree with the shapes of `like`."""
    leaves, treedef = jax.tree.flatten(like)
    pieces = lax.split(words, [x.size // len(x) for x in leaves], axis=1)
    return treedef.unflatten([piece.reshape(x.shape) for piece, x in zip(pieces, leaves, strict=True)])
