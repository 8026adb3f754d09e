"""Runs one exchange of `compress` on a worker's flattened gradients."""

from collections.abc import Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels._compress.blocks import Lines
from pallas_kernels._compress.codes import unfused
from scape_jax._compress import subspace
from scape_jax._compress.all_reduce import Payload, all_reduce
from scape_jax._compress.codec import Codec, Local, Message
from scape_jax._compress.layout import Group, Stack, group_by_shape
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
    groups, exact = group_by_shape(stacks), [i for i, stack in enumerate(stacks) if not stack]
    copies = gradients.parts.copies if gradients.parts else [1] * len(grads)

    sketches = [subspace.unpack_sketches(x.stack_memories(old.memories), x.stack) for x in groups]
    bases = iter(subspace.orthonormalize(jax.tree.leaves(sketches), implementation))
    worker = collectives.worker_index(axis_name)
    codecs = [
        Codec(x.stack.blocks(workers, bits), next(bases), next(bases), worker, implementation) for x in groups
    ]

    messages, local_flags, kept = [], [], []
    squares = sum_of_squares([grads[i] for i in exact], [copies[i] for i in exact])
    for group, codec in zip(groups, codecs, strict=True):
        message, flags, local, norms = codec.encode(*map(group.stack_matrices, (grads, old.residuals)))
        messages.append(message)
        local_flags.append(flags)
        kept.append(local)
        squares += jnp.sum(
            norms / np.repeat(np.array([copies[i] for i in group.members], np.float32), group.counts)
        )
    squares, control = reduce_within_worker(squares, gradients.control, gradients.parts)

    def reduce(received: list[Message]) -> tuple[list[Message], list[Local]]:
        pairs = list(map(Codec.reduce, codecs, received, kept))
        return [message for message, _ in pairs], [local for _, local in pairs]

    uncompressed = {i: grads[i] + old.residuals[i] for i in exact}
    payload = Payload(messages, uncompressed, local_flags, jnp.array([squares, *control], jnp.float32))
    if workers > 1:
        result, kept = all_reduce(payload, reduce, axis_name, gradients.overlap)
    else:
        result = collectives.all_reduce_sum(payload, axis_name)

    squares, nonfinite, _ = result.control
    keep, peak_norm = _detect_spike(jnp.where(nonfinite > 0, jnp.nan, jnp.sqrt(squares)), old.peak_norm)
    # If the caller flags a step whose gradients are finite, only NaN can tell the next transformation.
    all_nan = (nonfinite > 0) & jnp.isfinite(squares)
    means = {i: jnp.where(all_nan, jnp.nan, x) for i, x in result.exact.items()}
    new = Buffers({i: jnp.zeros_like(old.residuals[i]) for i in exact}, dict(old.memories), peak_norm)
    keep, line_flags = unfused((keep, [x.to_bytes(all_nan) for x in result.flags]))
    for n, (group, codec, flags) in enumerate(zip(groups, codecs, line_flags, strict=True)):
        decoded = codec.decode(result.quantized[n], flags)
        means |= group.unstack_matrices(decoded[0], grads)
        new.residuals.update(group.unstack_matrices(codec.residual(kept[n], flags, keep), grads))
        new.memories.update(_update_memories(group, codec, sketches[n], decoded, flags, count))
    return means, new, result.control


def _detect_spike(norm: jax.Array, peak: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns whether to keep the residual, and the new peak of the gradient norm.

    A spike's quantization error would swamp the next gradients, long after clipping has handled the spike itself. So would
    the residual of an overflow, after which a dynamic loss scale falls.
    """
    is_finite, limit = jnp.isfinite(norm), jnp.where(peak > 0, SPIKE * peak, norm)
    new_peak = jnp.maximum(PEAK_DECAY * peak, jnp.minimum(norm, limit))
    return is_finite & (norm <= limit), jnp.where(is_finite & (norm > 0), new_peak, peak)


def _update_memories(
    group: Group,
    codec: Codec,
    sketches: Sequence[jax.Array],
    decoded: tuple[jax.Array, jax.Array, jax.Array],
    flags: Lines,
    count: jax.Array,
) -> dict[int, jax.Array]:
    """Refreshes the sketches if it is time, and takes inactive lines out, so that the next step does not swamp them."""
    z, y = lax.cond(
        subspace.is_refresh_step(count),
        lambda: subspace.refresh_sketches(sketches, *decoded, codec.v.vectors, codec.blocks),
        lambda: sketches,
    )
    z, y = jnp.where(flags[1].mT > 0, z, 0.0), jnp.where(flags[0] > 0, y, 0.0)
    return group.unstack_memories(subspace.pack_sketches([z, y], group.stack))
