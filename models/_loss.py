"""Computes the weighted next-token cross-entropy in float32, from chunks of logits that are used once and not stored."""

import functools

import jax
import jax.numpy as jnp
from jax import Array

from _scape_common.mesh.axis import equally_varying
from scape_gasloc.models._decoder import Decoder, head_product
from scape_gasloc.models._targets import IGNORED, in_vocab, invalid_targets, target_weights, widen_ids

_Triple = tuple[Array, Array, Array]
_ALIGNMENT = 64  # columns. Tensor cores run at full speed only on rows that begin at a multiple of 128 bytes.


def token_losses(logits_BxLxV: Array, targets_BxL: Array) -> Array:
    """Returns -log p(target) as float32 (B, L): 0 for IGNORED (-100), and NaN for other ids outside the vocabulary."""
    logits_BxLxV, targets_BxL = logits_BxLxV.astype(jnp.float32), widen_ids(targets_BxL)
    ignored_BxL = targets_BxL == IGNORED
    known_BxL = ignored_BxL | in_vocab(targets_BxL, logits_BxLxV.shape[-1])
    # A masked sum instead of a gather: it fuses into the reduction, and its gradient is elementwise instead of a scatter.
    ids_BxLxV = jax.lax.broadcasted_iota(targets_BxL.dtype, logits_BxLxV.shape, logits_BxLxV.ndim - 1)
    picked_BxL = jnp.sum(jnp.where(ids_BxLxV == targets_BxL[..., None], logits_BxLxV, 0.0), axis=-1)
    losses_BxL = jax.nn.logsumexp(logits_BxLxV, axis=-1) - picked_BxL
    # Multiplied, so that the gradient is NaN too, by which optimizers recognise a step to skip.
    return losses_BxL * jnp.where(ignored_BxL, 0.0, jnp.where(known_BxL, 1.0, jnp.nan))


def loss_sums(
    model: Decoder, tokens_BxL1: Array, weight: Array | None = None, documents_BxL: Array | None = None
) -> tuple[Array, Array]:
    """Returns the sums of weighted losses and of weights, which evaluation can accumulate over unequal batches."""
    if tokens_BxL1.ndim != 2 or tokens_BxL1.shape[1] < 2:
        raise ValueError(
            f"batch['tokens'] must have shape (batch, length + 1) with length at least 1, got {tokens_BxL1.shape}. "
            "Each row holds the input and, one to the right, its targets."
        )
    tokens_BxL1 = widen_ids(jnp.asarray(tokens_BxL1))
    weight_BxL = target_weights(tokens_BxL1, weight)
    vocab_size, total = model.config.vocab_size, jnp.sum(weight_BxL)
    is_unlearnable_BxL = invalid_targets(tokens_BxL1, weight_BxL, documents_BxL, vocab_size)
    weight_BxL = jnp.where(is_unlearnable_BxL, jnp.nan, weight_BxL)
    # Ids outside the vocabulary are read as token 0, since their NaN embedding would spread to unrelated targets.
    tokens_BxL1 = jnp.where(in_vocab(tokens_BxL1, vocab_size), tokens_BxL1, 0)
    targets_BxL = tokens_BxL1[:, 1:]
    x_BxLxD = model.features(tokens_BxL1[:, :-1], documents_BxL)
    kernel_DxV, chunk = model._head_kernel(), model.config.loss_chunk
    if chunk is None or chunk >= targets_BxL.shape[1]:
        logits_BxLxV = head_product(x_BxLxD, _aligned(kernel_DxV, x_BxLxD.dtype))
        return _summed_loss(vocab_size, logits_BxLxV, targets_BxL, weight_BxL), total
    # Chunks run along the length, so a batch axis that is sharded stays sharded. Padding carries weight 0.
    chunks = [split_chunks(a, chunk) for a in (x_BxLxD, targets_BxL, weight_BxL)]
    return _chunked_loss(*equally_varying([kernel_DxV, *chunks])), total


def _aligned(kernel_DxV: Array, dtype: jnp.dtype) -> Array:
    """Casts the head's weights, and in bfloat16 pads the vocabulary with columns that `_summed_loss` ignores."""
    padding = -kernel_DxV.shape[1] % _ALIGNMENT if dtype == jnp.bfloat16 else 0
    return jnp.pad(kernel_DxV.astype(dtype), [(0, 0), (0, padding)])


def _summed_loss(vocab_size: int, logits_BxLxV: Array, targets_BxL: Array, weight_BxL: Array) -> Array:
    if logits_BxLxV.shape[-1] > vocab_size:
        is_token_1x1xV = jnp.arange(logits_BxLxV.shape[-1])[None, None] < vocab_size
        logits_BxLxV = jnp.where(is_token_1x1xV, logits_BxLxV, -jnp.inf)
    return jnp.sum(token_losses(logits_BxLxV, targets_BxL) * weight_BxL)


@jax.custom_jvp
def _chunked_loss(kernel_DxV: Array, x: Array, targets: Array, weight: Array) -> Array:
    """Sums the weighted losses over the leading axis of chunks, with the logits of one in memory."""
    aligned = _aligned(kernel_DxV, x.dtype)

    def chunk_loss(arrays: _Triple) -> Array:
        x_BxLxD, targets_BxL, weight_BxL = arrays
        return _summed_loss(kernel_DxV.shape[1], head_product(x_BxLxD, aligned), targets_BxL, weight_BxL)

    return jnp.sum(jax.lax.map(chunk_loss, (x, targets, weight)))


@_chunked_loss.defjvp
def _chunked_loss_jvp(primals: tuple[Array, ...], tangents: tuple[Array, ...]) -> tuple[Array, Array]:
    """Returns the chunked loss and its derivative along `tangents`, as inner products with its gradients.

    A chunk's gradients are computed while its logits exist, so the backward pass only scales them. That takes three matrix
    products per chunk, where recomputing the logits would take four. d_NAME is the gradient of the loss for NAME, and
    t_NAME its tangent.
    """
    kernel_DxV, x, targets, weight = primals
    vocab_size, aligned = kernel_DxV.shape[1], _aligned(kernel_DxV, x.dtype)
    loss_and_grads = jax.value_and_grad(functools.partial(_summed_loss, vocab_size), argnums=(0, 2))

    def add_chunk(d_kernel: Array, arrays: _Triple) -> tuple[Array, _Triple]:
        x_BxLxD, targets_BxL, weight_BxL = arrays
        loss, (d_logits, d_weight) = loss_and_grads(head_product(x_BxLxD, aligned), targets_BxL, weight_BxL)
        x_NxD, d_NxV = jax.lax.collapse(x_BxLxD, 0, 2), jax.lax.collapse(d_logits, 0, 2).astype(x.dtype)
        d_kernel += jnp.dot(x_NxD.T, d_NxV, preferred_element_type=jnp.float32)
        return d_kernel, (loss, (d_NxV @ aligned.T).reshape(x_BxLxD.shape), d_weight)

    zeros = jnp.zeros_like(aligned, jnp.float32)
    stacked: _Triple
    d_kernel, stacked = jax.lax.scan(add_chunk, zeros, (x, targets, weight))
    losses, d_x, d_weight = stacked

    def inner(grad: Array, tangent: Array) -> Array:
        return jnp.sum(grad.astype(jnp.float32) * tangent.astype(jnp.float32))

    t_kernel, t_x, _, t_weight = tangents
    t_loss = inner(d_kernel[:, :vocab_size], t_kernel) + inner(d_x, t_x) + inner(d_weight, t_weight)
    return jnp.sum(losses), t_loss


def split_chunks(a: Array, chunk: int) -> Array:
    """Reshapes (B, L, ...) to (chunks, B, chunk, ...), padding with zeros."""
    length = a.shape[1]
    pieces = -(-length // chunk)
    a = jnp.pad(a, [(0, 0), (0, pieces * chunk - length)] + [(0, 0)] * (a.ndim - 2))
    return jnp.moveaxis(a.reshape(a.shape[0], pieces, chunk, *a.shape[2:]), 1, 0)
