"""Checks on the host that token ids are in the vocabulary, since compiled code can only return NaN."""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax
import numpy as np

from _scape_common.typing import Batch
from scape_gasloc.models._targets import IGNORED, in_vocab, invalid_targets, target_weights


def check_tokens(tokens: Any, vocab_size: int) -> np.ndarray:
    """Returns `tokens` as an array. Raises ValueError naming the first id outside [0, vocab_size) and its position."""
    tokens = np.asarray(tokens)
    if not np.issubdtype(tokens.dtype, np.integer):
        raise ValueError(
            f"token ids must be integers, got {tokens.dtype} of shape {tokens.shape}. Encode the text first."
        )
    if tokens.size and (tokens.max() >= vocab_size or tokens.min() < 0):
        raise _out_of_vocab_error(tokens, np.argwhere(~in_vocab(tokens, vocab_size))[0], vocab_size)
    return tokens


def _out_of_vocab_error(tokens: np.ndarray, where: Iterable[Any], vocab_size: int) -> ValueError:
    position = tuple(int(i) for i in where)
    return ValueError(
        f"every token id must be in [0, {vocab_size}), got id {int(tokens[position])} at position "
        f"{position[0] if len(position) == 1 else position}. The data were made with another tokenizer than the model's "
        f"vocabulary of {vocab_size}; prepare them again or choose the matching model."
    )


def check_is_batch(batch: Batch) -> None:
    """Raises ValueError unless `batch` is a dict with tokens."""
    if not isinstance(batch, Mapping) or "tokens" not in batch:
        content = ", ".join(map(repr, batch)) if isinstance(batch, Mapping) else type(batch).__name__
        raise ValueError(
            f"a batch must be a dict with 'tokens' of shape (batch, length + 1), got {content or 'an empty one'}. Use "
            "{'tokens': ids}."
        )


def batch_on_host(
    vocab_size: int, batch: dict[str, Any], local_steps: Sequence[int] | None = None
) -> dict[str, Any]:
    """Checks the batch of the next step of `loss_fn`, and adds `weight` if it has ignored targets but no weights.

    By these weights workers and micro-batches are then averaged. Arrays that are not in host memory are not checked.

    Args:
      local_steps: the number of steps of each worker, for arrays with two more leading axes, (workers, steps). Batches of
        later steps are not checked.

    Raises:
      ValueError: an id outside the vocabulary would make the loss NaN; names it and its position.
    """
    check_is_batch(batch)
    on_host = {name: _to_numpy_if_on_host(batch.get(name)) for name in ("tokens", "weight", "documents")}
    tokens, weight = on_host["tokens"], on_host["weight"]
    if tokens is None or tokens.ndim < 2 or not tokens.size:
        return batch
    if tokens.min() >= 0 and tokens.max() < vocab_size:
        return batch
    # Weights or documents that are on a device cannot be checked here.
    if any(on_host[name] is None for name in batch if name in on_host):
        return batch
    weights = weights_of_taken = target_weights(tokens, weight)
    if local_steps is not None:
        taken = np.arange(tokens.shape[1])[None] < np.asarray(local_steps)[:, None]
        weights_of_taken = np.where(taken[:, :, None, None], weights, 0)
    invalid = np.argwhere(invalid_targets(tokens, weights_of_taken, on_host["documents"], vocab_size))
    if invalid.size:
        raise _invalid_target_error(tokens, invalid[0], vocab_size)
    return batch if weight is not None or weights.all() else {**batch, "weight": weights}


def _invalid_target_error(tokens: np.ndarray, where: np.ndarray, vocab_size: int) -> ValueError:
    """Returns the error for the target at index `where`, which is outside the vocabulary or follows such an id."""
    *row, target = where
    up_to_target = tokens[tuple(row)][: target + 2]  # Target t is token t + 1.
    culprit = (*row, np.flatnonzero(~in_vocab(up_to_target, vocab_size))[-1])
    if tokens[culprit] != IGNORED:
        return _out_of_vocab_error(tokens, culprit, vocab_size)
    return ValueError(
        f"targets after an ignored token, {IGNORED}, must have weight 0, since the model would have to read that token; "
        f"got one after position {tuple(int(i) for i in culprit)}. Keep the token's own id, and set batch['weight'] to 0 "
        "for targets that should not be learned."
    )


def _to_numpy_if_on_host(x: Any) -> np.ndarray | None:
    if isinstance(x, jax.Array) and not isinstance(x, jax.core.Tracer) and x.is_fully_addressable:
        if all(device.platform == "cpu" for device in x.devices()):
            return jax.device_get(x)
    return x if isinstance(x, np.ndarray) else None
