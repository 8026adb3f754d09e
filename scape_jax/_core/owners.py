"""Packed words to the workers that own them, and their answers to everybody; the flags of `touched` travel along."""

import functools

import jax
import jax.numpy as jnp

from scape_jax._core import collectives
from scape_jax._core.worker_types import AxisName


def to_owners(words: jax.Array, moves: jax.Array, axis_name: AxisName) -> tuple[jax.Array, jax.Array]:
    """ONE all-to-all of unsigned words (W, n) and flags (W, f), of which row w is for owner w.

    Returns:
      (the words of every worker for this owner, (W, n); the flags of its part that any worker has set, (f,)).
    """
    arrived = collectives.all_to_all(jnp.concatenate([words, moves], axis=1), axis_name)
    words, moves = jnp.split(arrived, [words.shape[1]], axis=1)
    return words, functools.reduce(jnp.bitwise_or, list(moves))


def from_owners(words: jax.Array, moves: jax.Array, axis_name: AxisName) -> tuple[jax.Array, jax.Array]:
    """ONE all-gather: this owner's words (n,) and flags (f,) -> those of all, (W, n) and (W, f)."""
    gathered = collectives.all_gather(jnp.concatenate([words, moves]), axis_name)
    words, moves = jnp.split(gathered, [words.size], axis=1)
    return words, moves
