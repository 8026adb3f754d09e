"""Weights of a batch's targets, and ids outside the vocabulary: the same rules for NumPy arrays and inside jitted code.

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


def widened(ids: Any) -> Any:
    """Ids as at least int32: in uint8 the number 156 equals IGNORED, and a vocabulary of 257 ends at 1."""
    return ids if ids.dtype.itemsize >= 4 else ids.astype(np.int32)


def target_weights(tokens: Any, weight: Any = None) -> Any:
    """Weights float32 (..., B, L) of the targets in tokens (..., B, L + 1), 0 where a target is IGNORED.

    weight: one for each row or each target; None: all 1.
    """
    xp = _module_of(tokens)
    counted = (widened(tokens[..., 1:]) != IGNORED).astype(xp.float32)
    if weight is None:
        return counted
    rows, shape = tokens.shape[:-1], counted.shape
    if weight.shape not in (rows, (*rows, 1), shape):
        raise ValueError(
            f"batch['weight'] must have shape {rows} (one per row) or {shape} (one per target), got {weight.shape}."
        )
    column = weight[..., None] if weight.ndim == len(rows) else weight
    return counted * column.astype(xp.float32)


def is_token(tokens: Any, vocab_size: int) -> Any:
    """Whether ids are in the vocabulary."""
    tokens = widened(tokens)
    return (tokens >= 0) & (tokens < vocab_size)


def unlearnable(tokens: Any, weight: Any, documents: Any, vocab_size: int) -> Any:
    """bool (..., B, L): whether a target with a weight is outside the vocabulary, or follows such an id in its document."""
    xp, known = _module_of(tokens), is_token(tokens, vocab_size)
    places = xp.broadcast_to(xp.arange(weight.shape[-1], dtype=np.int32), weight.shape)
    last_unknown = _cumulative_max(xp.where(known[..., :-1], -1, places))
    begin = 0
    if documents is not None:
        begins = xp.diff(documents, axis=-1, prepend=documents[..., :1]) != 0
        begin = _cumulative_max(xp.where(begins, places, 0))
    return (weight != 0) & (~known[..., 1:] | (last_unknown >= begin))


def batch_weight(batch: dict[str, Any]) -> Array | None:
    """The sum of a batch's weights, float32 (); None for a batch without weights, whose targets count equally."""
    if "weight" not in batch:
        return None
    return jnp.sum(target_weights(batch["tokens"], batch["weight"]))


def _module_of(x: Any) -> Any:
    return np if isinstance(x, np.ndarray) else jnp


def _cumulative_max(x: Any) -> Any:
    if isinstance(x, np.ndarray):
        return np.maximum.accumulate(x, axis=-1)
    return jax.lax.cummax(x, axis=x.ndim - 1)
