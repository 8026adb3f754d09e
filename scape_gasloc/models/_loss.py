"""Next-token cross-entropy in nats, float32, with optional weights and logits made chunk by chunk.

Uses -log p(t) = logsumexp(logits) - logits[t], so no array of log-probabilities is ever written.
"""

import jax
import jax.numpy as jnp
from jax import Array

from pallas_kernels import decoder
from scape_gasloc.models._decoder import Decoder
from scape_gasloc.models._targets import IGNORED, is_token, target_weights, unlearnable, widened


def token_losses(logits_BxLxV: Array, targets_BxL: Array) -> Array:
    """-log p(target) at each position in nats, float32 (B, L). The target IGNORED (-100) gives 0, any other id outside the
    vocabulary NaN.
    """
    logits_BxLxV, targets_BxL = logits_BxLxV.astype(jnp.float32), widened(targets_BxL)
    ignored_BxL = targets_BxL == IGNORED
    known_BxL = ignored_BxL | is_token(targets_BxL, logits_BxLxV.shape[-1])
    losses_BxL = decoder.cross_entropy(logits_BxLxV, targets_BxL)
    # Multiplied, so that the gradient is NaN too, by which optimizers recognise a step to skip.
    return losses_BxL * jnp.where(ignored_BxL, 0.0, jnp.where(known_BxL, 1.0, jnp.nan))


def loss_sums(
    model: Decoder, tokens_BxL1: Array, weight: Array | None = None, documents_BxL: Array | None = None
) -> tuple[Array, Array]:
    """Sum of weighted losses and sum of weights over a batch of L + 1 tokens a row.

    Kept apart from the mean so that evaluation can add batches of unequal weight before dividing.
    """
    if tokens_BxL1.ndim != 2 or tokens_BxL1.shape[1] < 2:
        raise ValueError(
            "batch['tokens'] must have shape (batch, length + 1) with length at least 1, got "
            f"{tokens_BxL1.shape}. "
            "Each row holds the input and, one to the right, its targets."
        )
    tokens_BxL1 = widened(jnp.asarray(tokens_BxL1))
    weight_BxL = target_weights(tokens_BxL1, weight)
    vocab_size, total = model.config.vocab_size, jnp.sum(weight_BxL)
    is_unlearnable_BxL = unlearnable(tokens_BxL1, weight_BxL, documents_BxL, vocab_size)
    weight_BxL = jnp.where(is_unlearnable_BxL, jnp.nan, weight_BxL)
    # Other ids are read as token 0. A NaN embedding would spread to targets that do not depend on it.
    tokens_BxL1 = jnp.where(is_token(tokens_BxL1, vocab_size), tokens_BxL1, 0)
    targets_BxL = tokens_BxL1[:, 1:]
    x_BxLxD = model.features(tokens_BxL1[:, :-1], documents_BxL)

    def part(x: Array, targets: Array, weights: Array) -> Array:
        return jnp.sum(token_losses(model.logits(x), targets) * weights)

    chunk, length = model.config.loss_chunk, targets_BxL.shape[1]
    if chunk is None or chunk >= length:
        return part(x_BxLxD, targets_BxL, weight_BxL), total

    # Chunks run along the length, so a batch axis that is sharded stays sharded. Padding carries weight 0.
    # The checkpoint makes the backward pass recompute one chunk's logits instead of keeping all of them.
    run = jax.checkpoint(lambda parts: part(*parts), prevent_cse=False)
    sums = jax.lax.map(run, tuple(in_pieces(a, chunk) for a in (x_BxLxD, targets_BxL, weight_BxL)))
    return jnp.sum(sums), total


def in_pieces(a: Array, chunk: int) -> Array:
    """(B, L, ...) -> (pieces, B, chunk, ...), padded with zeros (False)."""
    length = a.shape[1]
    pieces = -(-length // chunk)
    a = jnp.pad(a, [(0, 0), (0, pieces * chunk - length)] + [(0, 0)] * (a.ndim - 2))
    return jnp.moveaxis(a.reshape(a.shape[0], pieces, chunk, *a.shape[2:]), 1, 0)
