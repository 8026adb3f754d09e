"""Runs one exchange of `compress` on a worker's flattened gradients."""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels._compress.blocks import Lines, Quantized
from pallas_kernels._compress.codes import prevent_fusion
from scape_jax._compress import subspace
from scape_jax._compress.all_reduce import Payload, all_reduce
from scape_jax._compress.codec import Codec, Local, Message, reduce_factors
from scape_jax._compress.layout import Stack, group_by_shape
from scape_jax._compress.series import find_series
from scape_jax._core import collectives
from scape_jax._core.exchange import Gradients, Implementation, reduce_within_worker
from scape_jax._core.norms import sum_of_squares
from scape_jax._core.varying import AxisName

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
    """Returns the mean of each leaf, the new state, and the means of (squared norm, non-finite flag, loss)."""
    workers, grads = collectives.axis_size(axis_name), dict(enumerate(gradients.float32))
    stacks = stacks if workers > 1 else [None] * len(stacks)
    series, exact = (find_series(group_by_shape(stacks)), [i for i, stack in enumerate(stacks) if not stack])
    copies = gradients.parts.copies if gradients.parts else [1] * len(grads)

    sketches = [subspace.unpack_sketches(x.joint_group.stack_memories(old.memories), x.stack) for x in series]
    bases = iter(subspace.orthonormalize(jax.tree.leaves(sketches), implementation))
    worker = collectives.worker_index(axis_name)

    codecs, messages, local_flags, locals_by_series = [], [], [], []
    squares = sum_of_squares([grads[i] for i in exact], [copies[i] for i in exact])
    for x in series:
        v, u = x.split((next(bases), next(bases)))
        codecs.append(
            Codec(x.stack.blocks(workers, bits), v, u, jnp.full(len(x.groups), worker), implementation)
        )
        matrices = [[*map(group.stack_matrices, (grads, old.residuals))] for group in x.groups]
        local, (message, flags, squared_norms) = x.map(_encode, matrices, codecs[-1])
        messages.append(_by_owner(message, workers))
        local_flags.append(flags)
        locals_by_series.append(local)
        replicas = np.repeat(
            np.array([copies[i] for i in x.joint_group.members], np.float32), x.joint_group.counts
        )
        squares += jnp.sum(squared_norms.reshape(-1) / replicas)
    squares, control = reduce_within_worker(squares, gradients.control, gradients.parts)

    def reduce(received: list[Message]) -> tuple[list[Message], list[Any]]:
        factors, errors = reduce_factors([(x.a, x.b) for x in received])
        pairs = [
            x.map(_reduce, locals_by_series[n], codecs[n], _by_group(received[n].remainder), errors[n])
            for n, x in enumerate(series)
        ]
        return [Message(a, b, x) for (a, b), (_, x) in zip(factors, pairs, strict=True)], [
            x for x, _ in pairs
        ]

    uncompressed = {i: grads[i] + old.residuals[i] for i in exact}
    payload = Payload(messages, uncompressed, local_flags, jnp.array([squares, *control], jnp.float32))
    if workers > 1:
        result, locals_by_series = all_reduce(payload, reduce, axis_name, gradients.overlap)
    else:
        result = collectives.all_reduce_sum(payload, axis_name)

    squares, nonfinite, _ = result.control
    keep, peak_norm = _detect_spike(jnp.where(nonfinite > 0, jnp.nan, jnp.sqrt(squares)), old.peak_norm)
    # If the caller flags a step whose gradients are finite, only NaN can tell the next transformation.
    all_nan = (nonfinite > 0) & jnp.isfinite(squares)
    means = {i: jnp.where(all_nan, jnp.nan, x) for i, x in result.exact.items()}
    new = Buffers({i: jnp.zeros_like(old.residuals[i]) for i in exact}, dict(old.memories), peak_norm)
    keep, line_flags = prevent_fusion((keep, [x.to_bytes(all_nan) for x in result.flags]))
    decode = functools.partial(_decode, keep, subspace.is_refresh_step(count))
    for n, x in enumerate(series):
        small = codecs[n], _by_group(result.quantized[n]), line_flags[n], x.split(sketches[n])
        large, refreshed = x.map(decode, locals_by_series[n], *small)
        for group, (mean, residual) in zip(x.groups, large, strict=True):
            means |= group.unstack_matrices(mean, grads)
            new.residuals.update(group.unstack_matrices(residual, grads))
        memories = subspace.pack_sketches([lax.collapse(y, 0, 2) for y in refreshed], x.stack)
        new.memories.update(x.joint_group.unstack_memories(memories))
    return means, new, result.control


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
    short, long = (jnp.where(flags[1].mT > 0, short, 0.0), jnp.where(flags[0] > 0, long, 0.0))
    return [decoded[0], codec.residual(local, flags, keep)], [short, long]
