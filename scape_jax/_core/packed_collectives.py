"""Sends packed messages and nonzero flags to the workers that own their shards, and gathers the results."""

import functools

import jax
import jax.numpy as jnp

from scape_jax._core import collectives
from scape_jax._core.varying import AxisName


def scatter_to_owners(
    words: jax.Array, flags: jax.Array, axis_name: AxisName, until: jax.Array | None = None
) -> tuple[jax.Array, jax.Array]:
    """Sends row w of the packed words (W, n) and flags (W, f) to worker w, in a single all-to-all.

    Returns:
      (every worker's words for this shard, (W, n); the bitwise or of their flags, (f,)).
    """
    received = collectives.all_to_all(jnp.concatenate([words, flags], axis=1), axis_name, until)
    words, flags = jnp.split(received, [words.shape[1]], axis=1)
    return words, functools.reduce(jnp.bitwise_or, list(flags))


def gather_from_owners(
    words: jax.Array, flags: jax.Array, axis_name: AxisName, until: jax.Array | None = None
) -> tuple[jax.Array, jax.Array]:
    """Gathers each owner's packed words (n,) and flags (f,) into (W, n) and (W, f), in a single all-gather."""
    gathered = collectives.all_gather(jnp.concatenate([words, flags]), axis_name, until)
    words, flags = jnp.split(gathered, [words.size], axis=1)
    return words, flags
