"""Fits the published rule's masks to its density, since a state does not record the settings that it was made with.

Each row of a mask must have exactly k entries. After a change of density it has not, and is cut or filled up. That changes
no bit of a mask that fits.
"""

import dataclasses
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.arrays.shared_code import split
from _scape_common.codecs.bits import WORD_BITS
from scape_jax._core import collectives
from scape_jax._core.layout import LeafLayout, group_leaves
from scape_jax._scape.paper.types import Step


def with_fitted_masks(step: Step) -> Step:
    """Returns the step with the rows of this worker's next masks cut or filled to exactly k entries."""
    layouts, masks = [leaf.layout for leaf in step.sparse], [leaf.next_mask for leaf in step.sparse]
    shard, fitted = collectives.worker_index(step.opts.axis_name), []
    for group in group_leaves(layouts, [x.size for x in masks]):
        rows = [masks[i].reshape(-1, layouts[i].row_words) for i in group]
        num_rows = [len(x) for x in rows]
        keep, length = _row_sizes(step, [layouts[i] for i in group], num_rows, shard)
        # No mask has been selected before the first step.
        words = _fit_rows(jnp.concatenate(rows), keep * (step.count > 0), length)
        fitted += [x.reshape(1, -1) for x in split(words, num_rows)]
    remaining = iter(fitted)
    leaves = [
        dataclasses.replace(x, next_mask=next(remaining)) if x.layout.sparse else x for x in step.leaves
    ]
    return dataclasses.replace(step, leaves=leaves)


def _row_sizes(
    step: Step, layouts: list[LeafLayout], counts: list[int], shard: Any
) -> tuple[jax.Array, jax.Array]:
    """Returns each row's k and length in mask shard `shard`, which has `counts` rows of each leaf. Padding rows get 0."""

    def per_row(values: Any) -> np.ndarray:
        return np.repeat(np.array(values, np.int32), counts, axis=-1)

    index_in_leaf = shard * per_row(counts) + np.concatenate([np.arange(n, dtype=np.int32) for n in counts])
    last_index = per_row([lay.rows - 1 for lay in layouts])

    def choose(full: Any, last: Any) -> jax.Array:
        return jnp.where(index_in_leaf < last_index, full, jnp.where(index_in_leaf == last_index, last, 0))

    # The level of the warm-up is known only at run time, so it picks from a table (levels, leaves, 2).
    kept = [[lay.count_kept(d) for lay in layouts] for d in step.densities.levels]
    table = np.array([[(x.per_row, x.in_last_row) for x in level] for level in kept], np.int32)
    of_leaves = jnp.asarray(table)[step.densities.index_after(step.count)]
    k, k_last = of_leaves[per_row(range(len(layouts)))].T
    full_length, last_length = layouts[0].row, per_row([x.last_row for x in layouts])
    return choose(k, k_last), choose(full_length, last_length)


def _fit_rows(words: jax.Array, keep: jax.Array, length: jax.Array) -> jax.Array:
    """Clears each row's first surplus bits, or sets its first clear ones, so that `keep` of its `length` bits are set."""

    def set_bits(x: jax.Array) -> jax.Array:
        return lax.population_count(x).astype(jnp.int32)

    def fit() -> jax.Array:
        valid = _low_bits(length[:, None] - WORD_BITS * np.arange(words.shape[1], dtype=np.int32)[None])
        surplus = set_bits(words & valid).sum(axis=1, keepdims=True) - keep[:, None]
        candidates = jnp.where(surplus > 0, words, ~words) & valid
        # For each word: the flips that the row still needs after all candidates in the words before it.
        to_flip = abs(surplus) - jnp.cumsum(set_bits(candidates), axis=1) + set_bits(candidates)
        # Bisection for the most low bits of each word that hold no more candidates than are still wanted.
        width = jnp.zeros_like(to_flip)
        for stride in (32, 16, 8, 4, 2, 1):
            width += stride * (set_bits(candidates & _low_bits(width + stride)) <= to_flip)
        return (words & valid) ^ (candidates & _low_bits(width))

    # On a GPU a conditional would wait for the host, which costs more than this pass.
    fits = jnp.all(set_bits(words).sum(axis=1) == keep)
    return lax.platform_dependent(cpu=lambda: lax.cond(fits, lambda: words, fit), default=fit)


def _low_bits(n: jax.Array) -> jax.Array:
    """Returns words whose lowest `n` bits are set, for any `n`."""
    below = (jnp.uint32(1) << jnp.clip(n, 0, WORD_BITS - 1).astype(jnp.uint32)) - 1
    return jnp.where(n >= WORD_BITS, ~jnp.uint32(0), below)
