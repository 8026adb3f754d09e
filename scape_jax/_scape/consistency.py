"""Keeps the workers' parameters equal when a SCAPE state was made with other settings or on another mesh.

A state cannot record its settings, since stored ones restore only into the same fields. So every step checks the two
invariants that it relies on, and repairs a state that breaks them. Neither check changes a bit of one that fits.

1. Each row of a mask has exactly k entries. After a change of density it has not, and is cut or filled up.
2. All workers hold the same moment on the last mask. After a change of sharding, that mask's bits point at other entries,
   which hold residuals. The workers compare a checksum, and if it differs, all restart the moment from zero.
"""

import dataclasses
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels.bits.reference import WORD_BITS
from scape_jax._core import collectives
from scape_jax._core.exchange import Control
from scape_jax._core.layout import LeafLayout, group_leaves
from scape_jax._core.leaf_mask import split_rows
from scape_jax._core.varying import mark_replicated
from scape_jax._scape.types import Leaf, Step

# Entries of each leaf's moment that enter the checksum. All would cost another pass over the state.
_SAMPLES = 256
_EXACT_SUM = 1 << 24  # float32 adds whole numbers exactly up to here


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
        fitted += [x.reshape(1, -1) for x in split_rows(words, num_rows)]
    remaining = iter(fitted)
    leaves = [
        dataclasses.replace(x, next_mask=next(remaining)) if x.layout.sparse else x for x in step.leaves
    ]
    return dataclasses.replace(step, leaves=leaves)


def _row_sizes(
    step: Step, layouts: list[LeafLayout], counts: list[int], shard: Any
) -> tuple[jax.Array, jax.Array]:
    """Returns k and the length of each row in shard number `shard`, which has `counts` rows of each leaf; 0 for padding."""

    def per_row(values: Any) -> np.ndarray:
        return np.repeat(np.array(values, np.int32), counts, axis=-1)

    row = shard * per_row(counts) + np.concatenate([np.arange(n, dtype=np.int32) for n in counts])
    last_row = per_row([lay.rows - 1 for lay in layouts])

    def choose(full: Any, short: Any) -> jax.Array:
        return jnp.where(row < last_row, full, jnp.where(row == last_row, short, 0))

    # One row of the table for each level of the warm-up.
    table = np.array([[lay.count_kept(d)[:2] for lay in layouts] for d in step.densities.levels], np.int32)
    keeps = jnp.asarray(table)[step.densities.index_after(step.count)][per_row(range(len(layouts)))]
    return choose(keeps[:, 0], keeps[:, 1]), choose(layouts[0].row, per_row([x.last_row for x in layouts]))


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


def with_checksum(step: Step) -> Step:
    """Returns the step with a checksum of its moment, if there are workers to compare it with.

    It is sent inside the non-finite flag, and so costs no bytes. Written in base W + 1, the flag is the last digit and each
    bit of the checksum is another. The sum over W workers then has no carry, and is W times a worker's own number exactly
    if all agree. So all reach the same verdict.
    """
    base = collectives.axis_size(step.opts.axis_name) + 1
    place_values = np.array([base**i for i in range(1, 24) if base ** (i + 1) <= _EXACT_SUM], np.uint32)
    # Vectors are dense with any settings.
    matrices = [leaf for leaf in step.leaves if len(leaf.layout.shape) > 1 and leaf.layout.size >= WORD_BITS]
    if base == 2 or not place_values.size or not matrices:  # one worker, too many, or no matrix
        return step
    moments = jnp.concatenate([_sample_moment(leaf, step.opts.density) for leaf in matrices])
    # Only signs are hashed (by a random weighted sum), since workers on unlike hardware may round the moment differently.
    signs = ((moments > 0) + 2 * (moments < 0)).astype(jnp.uint32)
    digest = jnp.sum(signs * np.random.default_rng(0).integers(1 << 32, size=moments.size, dtype=np.uint32))
    bits = digest >> (31 - np.arange(place_values.size, dtype=np.uint32)) & 1
    return dataclasses.replace(step, checksum=jnp.sum(bits * place_values).astype(jnp.int32))


def _sample_moment(leaf: Leaf, density: float) -> jax.Array:
    """Returns the moment at the first entry on the last mask in each of some evenly spaced windows, or 0 if it has none."""
    h = leaf.h.reshape(-1)
    if leaf.mask is None:
        return h[np.linspace(0, h.size - 1, min(_SAMPLES, h.size)).astype(np.int32)]
    # A window has as many mask words as hold one kept entry on average. ~w & (w - 1) is the bits below w's lowest set bit.
    window = min(math.ceil(1 / (WORD_BITS * density)), leaf.mask.size)
    starts = np.linspace(0, leaf.mask.size - window, min(_SAMPLES, leaf.mask.size)).astype(np.int32)
    word_indices = starts[:, None] + jnp.arange(window, dtype=jnp.int32)[None]
    words = leaf.mask[word_indices]
    lowest_bit = lax.population_count(~words & (words - 1)).astype(jnp.int32)
    first_kept = jnp.where(words == 0, h.size, WORD_BITS * word_indices + lowest_bit).min(axis=1)
    return h.at[first_kept].get(mode="fill", fill_value=0.0)


def add_checksum(step: Step, control: Control) -> Control:
    """Returns the control scalars as they are sent."""
    if step.checksum is None:
        return control
    flag = (control.nonfinite != 0) + step.checksum
    return control._replace(nonfinite=flag.astype(jnp.float32))


def compare_checksums(step: Step, control: Control) -> tuple[Control, jax.Array | None]:
    """Returns the reduced control scalars without the checksums, and whether these were all equal."""
    if step.checksum is None:
        return control, None
    num_workers, total = collectives.axis_size(step.opts.axis_name), control.nonfinite.astype(jnp.int32)
    flags = total % (num_workers + 1)  # the last digit in base W + 1; see `with_checksum`
    agree = mark_replicated(total - flags == num_workers * step.checksum, step.opts.axis_name)
    return control._replace(nonfinite=flags.astype(jnp.float32)), agree
