"""Averages one value of each window over the workers, and tells all of them which entries come next.

That is one quantized all-reduce. Whole blocks are dealt to their owners across all leaves, and the offsets that a worker has
selected travel in its all-gather, as does the agreement that it has found among the values. The first exchange of a step
also carries the dense leaves and the control scalars. A window is a run of consecutive entries, of which the one at its
offset is sent, and a slot is a window's place in the message. The agreement is |sum| / norm of the workers' values.
"""

import functools
import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.shared_code import split
from _scape_common.codecs.bits import num_words
from _scape_common.typing import Params
from scape_jax._core import collectives
from scape_jax._core.overlap import Overlap
from scape_jax._core.quantized_all_reduce import Payload, all_reduce, shard_rows
from scape_jax._core.wire import CONTROL_BYTES, LOCAL_NORM_BYTES, WireBytes, dense_bytes, step_bytes
from scape_jax._scape.compensated import codec, masters
from scape_jax._scape.compensated.windows import (
    Windows,
    count_exchanges,
    offset_bits,
    pack_offsets,
    unpack_offsets,
)
from scape_jax._scape.options import ScapeOptions


class Uncompressed(NamedTuple):
    """Holds what is averaged once in a step, in float32."""

    leaves: list[jax.Array]  # the dense leaves' clipped gradients
    control: jax.Array  # (squared norm, clip factor, non-finite flag, loss)

    def zeros(self) -> Uncompressed:
        return jax.tree.map(lambda x: jnp.zeros(x.shape, jnp.float32), self)


class Exchanged(NamedTuple):
    """Holds the results of an exchange, which are equal on all workers."""

    means: jax.Array  # float32, for the slots of all leaves
    agreement: jax.Array  # float32, z of each slot
    offsets: list[jax.Array]  # for each leaf, of the entries that are sent next
    averaged: Uncompressed  # zeros, except in a step's first exchange


def exchange(
    opts: ScapeOptions,
    windows: list[Windows],
    values: jax.Array,
    selected: list[jax.Array],
    rotation: jax.Array,
    uncompressed: Uncompressed,
    is_first: jax.Array | bool,
) -> Exchanged:
    """Runs one exchange. It leaves out `uncompressed` unless it `is_first` in its step.

    Args:
      values: float32, for the slots of all leaves.
      selected: for each leaf, the offsets that this worker has selected, in shard (its index + rotation) mod W.
    """
    axis_name, length = opts.axis_name, opts.window
    workers = collectives.axis_size(axis_name)
    dtype = opts.payload_dtype if workers > 1 else jnp.float32  # nothing is sent then
    blocks = codec.encode(shard_rows(values.reshape(-1, codec.BLOCK), workers), dtype)
    packed = lax.bitcast_convert_type(pack_offsets(jnp.concatenate(selected), length), jnp.uint8)

    def reduce(received: jax.Array) -> tuple[Any, None]:
        of_workers = codec.decode(received, dtype)
        return (codec.encode(of_workers.mean(0), dtype), codec.encode_agreement(of_workers), packed), None

    def send(leaves: list[jax.Array], control: jax.Array) -> tuple[Any, Uncompressed]:
        result, _ = all_reduce(Payload(blocks, leaves, [], control), reduce, axis_name, Overlap())
        return result.quantized, Uncompressed(result.exact, result.control)

    def send_blocks_alone() -> tuple[Any, Uncompressed]:
        return send([], jnp.zeros(0))[0], uncompressed.zeros()

    if is_first is True:  # known while tracing
        (coded_means, levels, all_packed), averaged = send(*uncompressed)
    else:
        send_all = functools.partial(send, *uncompressed)
        (coded_means, levels, all_packed), averaged = lax.cond(is_first, send_all, send_blocks_alone)

    # The roll puts the workers' offsets in the order of the shards that they have selected in.
    words = jnp.roll(lax.bitcast_convert_type(all_packed, jnp.uint32), rotation, axis=0)
    counts = [len(x) for x in selected]
    by_shard = jax.vmap(lambda x: unpack_offsets(x, sum(counts), length))(words)
    by_leaf = split(by_shard, counts, axis=1)
    offsets = [resize(x.reshape(-1), leaf.slots) for x, leaf in zip(by_leaf, windows, strict=True)]
    means = codec.decode(coded_means, dtype).reshape(-1)[: values.size]
    agreement = codec.decode_agreement(levels).reshape(-1)[: values.size]
    return Exchanged(means, agreement, offsets, averaged)


def resize(x: jax.Array, size: int) -> jax.Array:
    """Cuts a vector to `size`, or pads it with zeros."""
    return jnp.pad(x[:size], (0, max(0, size - len(x))))


def sent_bytes(opts: ScapeOptions, params: Params, *, num_workers: int, step: int | None = None) -> WireBytes:
    """Returns the bytes that a worker sends in step number `step`, or after the warm-up if that is None."""
    layouts, _ = opts.layouts(params, num_workers)
    sparse = [lay for lay in layouts if lay.sparse]
    if not sparse:
        return dense_bytes(params, num_workers, payload_dtype=opts.dense_dtype)
    windows = [Windows(lay.size, opts.window, num_workers) for lay in sparse]
    exchanges = 1 if step is None else int(count_exchanges(opts.window, opts.density_warmup_steps, step - 1))
    dense_entries = sum(lay.size for lay in layouts if not lay.sparse)
    # These are the bytes of one message to one other worker.
    blocks = math.ceil(sum(x.slots for x in windows) / codec.BLOCK / num_workers)
    values = exchanges * blocks * codec.block_bytes(opts.payload_dtype)
    agreement = exchanges * blocks * codec.AGREEMENT_BYTES
    offsets = exchanges * 4 * num_words(sum(x.per_shard for x in windows) * offset_bits(opts.window))
    dense = 4 * math.ceil(dense_entries / num_workers) + CONTROL_BYTES + LOCAL_NORM_BYTES
    weights = 0
    if opts.sharded:
        entries = sum(masters.count_owned_windows(lay, opts.window) for lay in sparse)
        weights = exchanges * entries * jnp.dtype(opts.copy_dtype).itemsize
    return step_bytes(
        params,
        num_workers,
        dense_entries + sum(min(x.size, exchanges * x.count) for x in windows),
        reduce_scatter_operand=num_workers * (values + dense),
        all_gather_operand=values + agreement + dense + offsets + weights,
        values_bytes=(num_workers - 1) * (2 * values + agreement + weights),
        mask_bytes=(num_workers - 1) * offsets,
        dense_bytes=(num_workers - 1) * 2 * dense,
    )
