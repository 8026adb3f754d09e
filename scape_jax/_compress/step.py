"""Runs one exchange of `compress` on a worker's flattened gradients.

A leaf is viewed as a stack of matrices. A group has leaves with matrices of one shape, and is encoded at once.
Equal groups form a series, which shares its compiled code. Sketches are the running estimates of the dominant subspaces.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.mesh.axis import AxisName
from pallas_kernels._compress.blocks import Lines, Quantized
from scape_jax._compress import subspace
from scape_jax._compress.codec import Codec, Local, Message, reduce_factors
from scape_jax._compress.layout import Stack, group_by_shape
from scape_jax._compress.series import Series, find_series
from scape_jax._core import collectives
from scape_jax._core.exchange import Gradients, Implementation, reduce_within_worker
from scape_jax._core.norms import sum_of_squares
from scape_jax._core.quantized_all_reduce import Payload, all_reduce

SPIKE = 8.0  # a gradient norm above this multiple of its recent peak is a spike
PEAK_DECAY = 0.95


class Buffers(NamedTuple):
    """Holds one worker's state, with its arrays by the index of their leaf."""

    residuals: dict[int, jax.Array]
    memories: dict[int, jax.Array]
    peak_norm: jax.Array


def exchange_leaves(
    gradients: Gradients,
    stacks: list[Stack | None],
    old: Buffers,
    count: jax.Array,
    bits: int,
    implementation: Implementation,
    axis_name: AxisName,
) -> tuple[dict[int, jax.Array], Buffers, jax.Array]:
    """Returns the mean of each leaf, the new state, and the means of (squared norm, non-finite flag, loss).

    Leaves with a `stack` are quantized, in series of equal shapes. The others are averaged exactly.
    """
    workers, grads = collectives.axis_size(axis_name), dict(enumerate(gradients.float32))
    stacks = stacks if workers > 1 else [None] * len(stacks)
    series, exact = find_series(group_by_shape(stacks)), [i for i, stack in enumerate(stacks) if not stack]
    copies = gradients.parts.copies if gradients.parts else [1] * len(grads)
    sketches = [subspace.unpack_sketches(x.joint_group.stack_memories(old.memories), x.stack) for x in series]
    codecs = _make_codecs(series, sketches, bits, implementation, axis_name)

    # Each worker encodes its gradients plus its residuals.
    messages, local_flags, local_parts = [], [], []
    squares = sum_of_squares([grads[i] for i in exact], [copies[i] for i in exact])
    for one_series, codec in zip(series, codecs, strict=True):
        message, flags, local, its_squares = _encode_series(one_series, codec, grads, old.residuals, copies)
        messages.append(_by_owner(message, workers))
        local_flags.append(flags)
        local_parts.append(local)
        squares += its_squares
    squares, control = reduce_within_worker(squares, gradients.control, gradients.parts)

    # The owner of each shard averages it, and quantizes the mean for all.
    uncompressed = {i: grads[i] + old.residuals[i] for i in exact}
    payload = Payload(messages, uncompressed, local_flags, jnp.array([squares, *control], jnp.float32))
    if workers > 1:
        reduce = functools.partial(_reduce_owned, series, codecs, local_parts)
        result, local_parts = all_reduce(payload, reduce, axis_name, gradients.overlap)
    else:
        result = collectives.all_reduce_sum(payload, axis_name)

    # Each worker decodes the means, and keeps what it has not sent.
    squares, nonfinite, _ = result.control
    keep, peak_norm = _detect_spike(jnp.where(nonfinite > 0, jnp.nan, jnp.sqrt(squares)), old.peak_norm)
    # If the caller flags a step whose gradients are finite, only NaN can tell the next transformation.
    all_nan = (nonfinite > 0) & jnp.isfinite(squares)
    means = {i: jnp.where(all_nan, jnp.nan, x) for i, x in result.exact.items()}
    residuals, memories = {i: jnp.zeros_like(old.residuals[i]) for i in exact}, dict(old.memories)
    keep, line_flags = materialize_on_cpu((keep, [x.to_bytes(all_nan) for x in result.flags]))
    decode = functools.partial(_decode, keep, subspace.is_refresh_step(count))
    for n, one_series in enumerate(series):
        message, local_sketches = _by_group(result.quantized[n]), one_series.split(sketches[n])
        decoded, refreshed = one_series.map(
            decode, local_parts[n], codecs[n], message, line_flags[n], local_sketches
        )
        for group, (mean, residual) in zip(one_series.groups, decoded, strict=True):
            means |= group.unstack_matrices(mean, grads)
            residuals |= group.unstack_matrices(residual, grads)
        packed = subspace.pack_sketches([lax.collapse(x, 0, 2) for x in refreshed], one_series.stack)
        memories |= one_series.joint_group.unstack_memories(packed)
    return means, Buffers(residuals, memories, peak_norm), result.control


def _make_codecs(
    series: list[Series], sketches: list[Any], bits: int, implementation: Implementation, axis_name: AxisName
) -> list[Codec]:
    """Returns the codec of each series, whose two bases are its orthonormalized sketches."""
    bases = subspace.orthonormalize(jax.tree.leaves(sketches), implementation)
    workers, worker, codecs = collectives.axis_size(axis_name), collectives.worker_index(axis_name), []
    for one_series, short, long in zip(series, bases[::2], bases[1::2], strict=True):
        v, u = one_series.split((short, long))
        blocks, owner = one_series.stack.blocks(workers, bits), jnp.full(len(one_series.groups), worker)
        codecs.append(Codec(blocks, v, u, owner, implementation))
    return codecs


def _encode_series(
    series: Series, codec: Codec, grads: dict[int, Any], residuals: dict[int, Any], copies: Sequence[int]
) -> tuple[Message, Any, Any, jax.Array]:
    """Returns a series' message, the flags of its rows and columns, what stays on this worker, and its squared norm.

    `copies` says for each leaf how many of the worker's devices hold it, so that their sum counts it once in the norm.
    """
    matrices = [[group.stack_matrices(grads), group.stack_matrices(residuals)] for group in series.groups]
    local, (message, flags, squared_norms) = series.map(_encode, matrices, codec)
    replicas = np.array([copies[i] for i in series.joint_group.members], np.float32)
    squares = jnp.sum(squared_norms.reshape(-1) / np.repeat(replicas, series.joint_group.counts))
    return message, flags, local, squares


def _reduce_owned(
    series: list[Series], codecs: list[Codec], local_parts: list[Any], received: list[Message]
) -> tuple[list[Message], list[Any]]:
    """Returns for each series the message with the mean of this worker's shard, and its updated local part."""
    factors, errors = reduce_factors([(x.a, x.b) for x in received])
    messages, updated = [], []
    for n, one_series in enumerate(series):
        remainders = _by_group(received[n].remainder)
        local, mean_remainder = one_series.map(_reduce, local_parts[n], codecs[n], remainders, errors[n])
        a, b = factors[n]
        messages.append(Message(a, b, mean_remainder))
        updated.append(local)
    return messages, updated


def _by_owner(message: Message, workers: int) -> Message:
    """Rearranges the arrays of G groups from (G, W * n, ...) to (W, G, n, ...)."""
    return jax.tree.map(
        lambda x: x.reshape(len(x), workers, x.shape[1] // workers, *x.shape[2:]).swapaxes(0, 1), message
    )


def _by_group(message: Message | Quantized) -> Any:
    return jax.tree.map(lambda x: lax.collapse(x.swapaxes(0, 1), 1, 3), message)


def _detect_spike(norm: jax.Array, peak: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns whether to keep the residual, and the new peak of the gradient norm.

    A spike's quantization error would swamp the next gradients, long after clipping has handled the spike itself. So would
    the residual of an overflow, after which a dynamic loss scale falls.
    """
    is_finite, limit = jnp.isfinite(norm), jnp.where(peak > 0, SPIKE * peak, norm)
    new_peak = jnp.maximum(PEAK_DECAY * peak, jnp.minimum(norm, limit))
    return is_finite & (norm <= limit), jnp.where(is_finite & (norm > 0), new_peak, peak)


def _encode(matrices: Sequence[jax.Array], codec: Codec) -> tuple[Local, Any]:
    message, flags, local, norms = codec.encode(*matrices)
    return local, (message, flags, norms)


def _reduce(
    local: Local, codec: Codec, received: Quantized, errors: tuple[jax.Array, jax.Array]
) -> tuple[Local, Quantized]:
    return codec.reduce(received, *errors, local)


def _decode(
    keep: jax.Array,
    refreshes: jax.Array,
    local: Local,
    codec: Codec,
    result: Message,
    flags: Lines,
    sketches: Sequence[jax.Array],
) -> tuple[list[jax.Array], list[jax.Array]]:
    """Returns a group's [mean, residual] and its two new sketches.

    `keep` says whether the residual is kept, and `refreshes` whether the sketches get a power iteration. Inactive rows and
    columns are zeroed in the sketches, since the next step's quantization error would swamp them.
    """
    decoded = codec.decode(result, flags)
    short, long = lax.cond(
        refreshes,
        lambda: subspace.refresh_sketches(sketches, *decoded, codec.v.vectors, codec.blocks),
        lambda: sketches,
    )
    of_rows, of_columns = flags
    short, long = jnp.where(of_columns.mT > 0, short, 0.0), jnp.where(of_rows > 0, long, 0.0)
    return [decoded[0], codec.residual(local, flags, keep)], [short, long]
