"""Computes the log-likelihoods of token spans for evaluation, with chunked logits."""

import functools
from collections.abc import Callable

import jax
import jax.numpy as jnp
from jax import Array

from scape_gasloc.models._config import Config
from scape_gasloc.models._functional import Params, merge
from scape_gasloc.models._loss import split_chunks, token_losses

_LOGITS = 2**26  # entries at one time, 256 MB


@functools.lru_cache(maxsize=64)
def score_fn(config: Config) -> Callable[[Params, Array, Array, Array], tuple[Array, Array]]:
    """Returns the function ``(params, tokens (B, L + 1), first (B,), last (B,)) -> (log p (B,), greedy (B,))``.

    For each row: the sum of log p of the tokens at positions first .. last - 1, where position 0 is the second token, and
    whether all of them are the likeliest ones.
    """

    def score(params: Params, tokens_BxL1: Array, first_B: Array, last_B: Array) -> tuple[Array, Array]:
        model, targets_BxL = merge(config, params), tokens_BxL1[:, 1:]
        at_1xL = jnp.arange(targets_BxL.shape[1])[None]
        counted_BxL = (at_1xL >= first_B[:, None]) & (at_1xL < last_B[:, None])

        def score_chunk(arrays: tuple[Array, Array, Array]) -> tuple[Array, Array]:
            x, targets, counted = arrays
            logits = model.logits(x)
            likeliest = jnp.argmax(logits, axis=-1) == targets
            losses = jnp.where(counted, token_losses(logits, targets), 0.0)
            return -jnp.sum(losses, axis=1), jnp.all(likeliest | ~counted, axis=1)

        rows, length = targets_BxL.shape
        chunk = min(length, max(1, _LOGITS // (rows * config.vocab_size)))
        inputs = (model.features(tokens_BxL1[:, :-1]), targets_BxL, counted_BxL)
        sums, greedy = jax.lax.map(score_chunk, tuple(split_chunks(a, chunk) for a in inputs))
        return jnp.sum(sums, axis=0), jnp.all(greedy, axis=0)

    return score
