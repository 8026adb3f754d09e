"""Computes the weighted next-token cross-entropy in float32, from chunked logits and without storing log-probabilities."""

import jax
import jax.numpy as jnp
from jax import Array

from pallas_kernels import decoder
from scape_gasloc.models._decoder import Decoder
from scape_gasloc.models._targets import IGNORED, in_vocab, invalid_targets, target_weights, widen_ids


def token_losses(logits_BxLxV: Array, targets_BxL: Array) -> Array:
    """Returns -log p(target) as float32 (B, L): 0 for IGNORED (-100), and NaN for other ids outside the vocabulary."""
    logits_BxLxV, targets_BxL = logits_BxLxV.astype(jnp.float32), widen_ids(targets_BxL)
    ignored_BxL = targets_BxL == IGNORED
    known_BxL = ignored_BxL | in_vocab(targets_BxL, logits_BxLxV.shape[-1])
    losses_BxL = decoder.cross_entropy(logits_BxLxV, targets_BxL)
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
    # Other ids are read as token 0. A NaN embedding would spread to targets that do not depend on it.
    tokens_BxL1 = jnp.where(in_vocab(tokens_BxL1, vocab_size), tokens_BxL1, 0)
    targets_BxL = tokens_BxL1[:, 1:]
    x_BxLxD = model.features(tokens_BxL1[:, :-1], documents_BxL)

    def chunk_loss(x: Array, targets: Array, weights: Array) -> Array:
        return jnp.sum(token_losses(model.logits(x), targets) * weights)

    chunk, length = model.config.loss_chunk, targets_BxL.shape[1]
    if chunk is None or chunk >= length:
        return chunk_loss(x_BxLxD, targets_BxL, weight_BxL), total

    # Chunks run along the length, so a batch axis that is sharded stays sharded. Padding carries weight 0.
    # The checkpoint makes the backward pass recompute one chunk's logits instead of keeping all of them.
    run = jax.checkpoint(lambda arrays: chunk_loss(*arrays), prevent_cse=False)
    sums = jax.lax.map(run, tuple(split_chunks(a, chunk) for a in (x_BxLxD, targets_BxL, weight_BxL)))
    return jnp.sum(sums), total


def split_chunks(a: Array, chunk: int) -> Array:
    """Reshapes (B, L, ...) to (chunks, B, chunk, ...), padding with zeros."""
    length = a.shape[1]
    pieces = -(-length // chunk)
    a = jnp.pad(a, [(0, 0), (0, pieces * chunk - length)] + [(0, 0)] * (a.ndim - 2))
    return jnp.moveaxis(a.reshape(a.shape[0], pieces, chunk, *a.shape[2:]), 1, 0)
