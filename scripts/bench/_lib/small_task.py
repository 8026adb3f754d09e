"""Text and validation loss for the papers' runs in small: the standard library's sources, as bytes."""

import functools
from typing import Any

import jax
import numpy as np

from scape_gasloc import models
from scape_gasloc.data import eval_batches, make_loader
from scape_gasloc.data.corpus import prepare_stdlib

BYTES = 257  # with the end of a text


@functools.cache
def text(steps: int, batch: int, length: int, seed: int) -> np.ndarray:
    """The batches of a run, (steps, batch, length + 1)."""
    with make_loader(prepare_stdlib().train, global_batch=batch, length=length, seed=seed) as loader:
        return np.stack([next(loader)["tokens"] for _ in range(steps)])


def folded(tokens: np.ndarray, model: models.LlamaConfig) -> np.ndarray:
    """Bytes as ids of the model. A vocabulary of fewer has the most frequent ones, and its last id for all others."""
    if model.vocab_size >= BYTES:
        return tokens
    counts = np.bincount(text(64, 64, 64, 0).reshape(-1), minlength=BYTES)
    ranks = np.argsort(np.argsort(-counts, kind="stable"))
    return np.minimum(ranks, model.vocab_size - 1).astype(tokens.dtype)[tokens]


def validation_loss(model: models.LlamaConfig, params: Any) -> float:
    """The loss on 65,536 bytes that no run trains on."""
    loss_fn, batches = _validation(model)
    params = jax.device_get(params)
    return float(np.mean([loss_fn(params, batch) for batch in batches]))


@functools.cache
def _validation(model: models.LlamaConfig) -> tuple[Any, list[Any]]:
    batches = eval_batches(prepare_stdlib().validation, 2048 // model.max_length, model.max_length, 32)
    return jax.jit(models.loss_fn(model)), [
        batch | {"tokens": folded(batch["tokens"], model)} for batch in batches
    ]
