"""Computes loss weights and finds out-of-vocabulary targets, for both NumPy and JAX arrays.

A row of L + 1 tokens holds L targets, each predicted from the tokens before it in its document. As a target, IGNORED has
weight 0, and any other id outside the vocabulary makes the loss NaN unless its weight is 0. So does a target with a weight
whose document has such an id before it: the model would have to read a token that does not exist.
"""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import Array

IGNORED = -100  # as in PyTorch's cross-entropy and transformers' labels


def widen_ids(ids: Any) -> Any:
    """Casts ids to at least int32. In uint8, 156 would equal IGNORED and a vocabulary size of 257 would wrap to 1."""
    return ids if ids.dtype.itemsize >= 4 else ids.astype(np.int32)


def target_weights(tokens: Any, weight: Any = None) -> Any:
    """Returns float32 target weights (..., B, L): the per-row or per-target `weight` (default 1), and 0 for IGNORED."""
    xp = _array_namespace(tokens)
    counted = (widen_ids(tokens[..., 1:]) != IGNORED).astype(xp.float32)
    if weight is None:
        return counted
    rows, shape = tokens.shape[:-1], counted.shape
    if weight.shape not in (rows, (*rows, 1), shape):
        raise ValueError(
            f"batch['weight'] must have shape {rows} (one per row) or {shape} (one per target), got {weight.shape}."
        )
    column = weight[..., None] if weight.ndim == len(rows) else weight
    return counted * column.astype(xp.float32)


def in_vocab(tokens: Any, vocab_size: int) -> Any:
    """Returns a mask of the ids that are in the vocabulary."""
    tokens = widen_ids(tokens)
    return (tokens >= 0) & (tokens < vocab_size)


def invalid_targets(tokens: Any, weight: Any, documents: Any, vocab_size: int) -> Any:
    """Returns a mask of the weighted targets that are out of vocabulary, or follow such an id in their document."""
    xp, known = _array_namespace(tokens), in_vocab(tokens, vocab_size)
    positions = xp.broadcast_to(xp.arange(weight.shape[-1], dtype=np.int32), weight.shape)
    # For each input: the position of the latest unknown id up to it, or -1, and the position where its document begins.
    last_unknown = _cumulative_max(xp.where(known[..., :-1], -1, positions))
    document_start = 0
    if documents is not None:
        begins = xp.diff(documents, axis=-1, prepend=documents[..., :1]) != 0
        document_start = _cumulative_max(xp.where(begins, positions, 0))
    return (weight != 0) & (~known[..., 1:] | (last_unknown >= document_start))


def batch_weight(batch: dict[str, Any]) -> Array | None:
    """Returns the sum of a batch's target weights, or None if the batch is unweighted."""
    if "weight" not in batch:
        return None
    return jnp.sum(target_weights(batch["tokens"], batch["weight"]))


def _array_namespace(x: Any) -> Any:
    return np if isinstance(x, np.ndarray) else jnp


def _cumulative_max(x: Any) -> Any:
    if isinstance(x, np.ndarray):
        return np.maximum.accumulate(x, axis=-1)
    return jax.lax.cummax(x, axis=x.ndim - 1)
