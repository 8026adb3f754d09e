"""Runs a SCAPE step with sharded moments, by a reduce-scatter to the owners and an all-gather of their updates.

Worker n owns a shard of each leaf's rows, and only it holds their moment q.

Source: arXiv 2607.01678, Algorithm 2, on the mask M_{t-1}:

    sum_n g^n + e^n / (1-b1)             reduce-scatter: every owner gets the sums of its rows
    ghat = clip(mean_n(...) + c / (1-b1))
    m_t, u_t = AdamS(ghat, m_{t-1})      all-gather

c is what a moment leaves behind when its entry drops out of the mask, b1 m: the other backends add it to the residual of
every worker, here the owner keeps it, in q. The results agree up to rounding.

Kept entries are those on the mask. `leaf.h` is the residual e, `leaf.moment` is q, and `leaf.mask` is M_{t-2}. `index` is
the level of the density warm-up, of which 0 is dense, and `scale` the accumulated weight decay factor.
"""

import dataclasses
import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.arrays.fusion import materialize
from _scape_common.arrays.shared_code import split
from _scape_common.codecs.bits import unpack
from _scape_common.mesh.axis import assume_replicated
from _scape_common.typing import Scalar
from pallas_kernels.compact import in_turn, is_computed
from pallas_kernels.moment_pass import semi_updated
from scape_jax._core import collectives
from scape_jax._core.exchange import Control, pack_control, unpack_control
from scape_jax._core.layout import owned_shard
from scape_jax._core.leaf_mask import LeafMask, materialize_indices
from scape_jax._core.norms import sum_of_squares
from scape_jax._scape.decay_factor import follow_copy
from scape_jax._scape.paper.backend_xla import semi_updated_moment, sequence_after
from scape_jax._scape.paper.masks import gather_masks, selected_columns
from scape_jax._scape.paper.selection import make_selector, owned_rows
from scape_jax._scape.paper.types import Backend, Decision, Leaf, LeafResult, Passes, Step


class OwnedEntries(NamedTuple):
    """Indexes a leaf's kept entries in this worker's shard, padded to the same length on all workers."""

    at: jax.Array | None  # int32 (n,), indices into the flat shard; None for all
    exists: jax.Array  # bool (n,), False for padding

    def take(self, shard: jax.Array) -> jax.Array:
        """Gathers these entries from a shard (1, size) into a vector."""
        shard = shard.reshape(-1)
        return shard if self.at is None else shard.at[self.at].get(mode="promise_in_bounds")

    def put(self, shard: jax.Array, values: jax.Array, ok: jax.Array) -> jax.Array:
        """Replaces these entries of a shard (1, size) by `values` if `ok`."""
        write = self.exists & ok
        if self.at is None:
            return jnp.where(write, values, shard[0])[None]
        return shard.at[0, jnp.where(write, self.at, shard.size)].set(values, mode="drop")


def sharded_backend(scale: Scalar) -> Backend:
    """Returns the backend with sharded moments. `scale` is the new weight decay factor s of `sharded.py`."""
    return Backend(gather_masks, make_selector(score), functools.partial(make_passes, scale))


def make_passes(scale: Scalar, step: Step, index: int, masks: list[LeafMask], selected: list[Any]) -> Passes:
    """Gathers the error-corrected gradients on the masks, and returns the step's exchange and write passes."""
    columns: list[Any] = [None] * len(step.sparse)
    if index > 0:
        layouts, density = [leaf.layout for leaf in step.sparse], step.densities.levels[index]
        masks = materialize_indices(masks, layouts, density, is_computed(step.count))
        columns = selected_columns(step, [layout.count_kept(density).per_row for layout in layouts])
    # One leaf after the other, so that each uses the memory that the last one has freed.
    corrected, turn = [], is_computed(step.count)
    for leaf, kept in zip(step.sparse, masks, strict=True):
        corrected.append(in_turn(turn, functools.partial(_corrected_gradient, step, leaf), kept))
        turn = sequence_after(step, turn, corrected[-1])
    owned = owned_entries(step, index, columns)
    return Passes(
        functools.partial(reduce_to_owners, step, owned, corrected),
        functools.partial(update_and_gather, scale, step, masks, owned),
    )


def reduce_to_owners(
    step: Step, owned: list[OwnedEntries], corrected: list[jax.Array]
) -> tuple[Any, jax.Array, Control]:
    """Reduce-scatters the error-corrected gradients on the masks, and all-reduces the dense leaves and the norm.

    Returns four lists, the squared norm and the control. For each sparse leaf, the first three have the mean gradient and
    the previous moment at this worker's kept entries, and the last mask in its rows. The fourth has the dense leaves' means.
    """
    opts, num_workers = step.opts, collectives.axis_size(step.opts.axis_name)
    worker = collectives.worker_index(opts.axis_name)
    means = _reduce_scatter_means(step, corrected, owned)
    # M_{t-2} in the rows of this worker.
    last_masks = [
        unpack(owned_shard(leaf.mask, leaf.layout, worker, 32), leaf.moment.size) for leaf in step.sparse
    ]
    ghats, m_prevs = [], []
    for last_mask, leaf, entries, mean in zip(last_masks, step.sparse, owned, means, strict=True):
        was_kept, moment = entries.take(last_mask), entries.take(leaf.moment)
        # Off the last mask there is only what an earlier moment left behind.
        mean += jnp.where(was_kept, 0.0, moment) / (1 - opts.b1)
        ghats.append(jnp.where(entries.exists, mean, 0.0))
        m_prevs.append(jnp.where(was_kept, moment, 0.0))

    # Clipping needs the norm of all rows, so one all-reduce follows. The dense leaves are sent in it.
    dense = [leaf.g.astype(opts.payload_dtype) for leaf in step.leaves if not leaf.layout.sparse]
    squares = sum_of_squares(ghats, _replica_counts(step, sparse=True))
    scalars = pack_control((*step.checksum.add_to(step.control), squares))
    dense, scalars = collectives.all_reduce_sum((dense, scalars), opts.axis_name)
    dense = [x.astype(jnp.float32) / num_workers for x in dense]
    squares = scalars[len(step.control)] + sum_of_squares(dense, _replica_counts(step, sparse=False))
    return (ghats, m_prevs, last_masks, dense), squares, unpack_control(step.control, scalars, num_workers)


def update_and_gather(
    scale: Scalar,
    step: Step,
    masks: list[LeafMask],
    owned: list[OwnedEntries],
    means: Any,
    verdict: Decision,
) -> list[LeafResult]:
    """Updates the rows that this worker owns, all-gathers the results, and applies them to every leaf."""
    ghats, m_prevs, last_masks, dense = means
    write = verdict.may_overwrite
    indices = [i for i, leaf in enumerate(step.leaves) if leaf.layout.sparse]
    updated = [
        _update_shard(step, scale, i, entries, ghat, m_prev, last, verdict.clip_factor, write)
        for i, entries, ghat, m_prev, last in zip(indices, owned, ghats, m_prevs, last_masks, strict=True)
    ]

    # Everybody gets the new values of the kept entries.
    received = iter(())
    if updated:
        values = [value for _, value in updated]
        gathered = collectives.all_gather(jnp.concatenate(values), step.opts.axis_name)
        received = iter(split(gathered, [x.size for x in values], axis=1))
    results = []
    sparse_inputs, dense_means = iter(zip(masks, updated, strict=True)), iter(dense)
    for i, leaf in enumerate(step.leaves):
        if leaf.layout.sparse:
            kept, (new, _) = next(sparse_inputs)
            out, h, words = _write_sparse_leaf(step, i, kept, next(received), write)
            new |= {"h": h, "mask": jnp.where(write, words, leaf.mask)}
        else:
            out, new = _update_dense(step, i, next(dense_means), verdict)
        results.append((out, new))
    return results


def owned_entries(step: Step, index: int, columns: list[Any]) -> list[OwnedEntries]:
    """Returns the kept entries of each sparse leaf in this worker's shard, from their column indices or None for all."""
    owned, density, worker = [], step.densities.levels[index], collectives.worker_index(step.opts.axis_name)
    for leaf, indices in zip(step.sparse, columns, strict=True):
        lay = leaf.layout
        k, k_last, _ = lay.count_kept(density)
        _, counts = owned_rows(lay, jnp.array([k, k_last], jnp.int32), worker)
        exists = jnp.arange(k, dtype=jnp.int32)[None] < counts[:, None]
        if indices is not None:
            start = jnp.arange(lay.owned_rows, dtype=jnp.int32)[:, None] * lay.row
            indices = materialize((indices + start).reshape(-1))
        owned.append(OwnedEntries(indices, exists.reshape(-1)))
    return owned


def _reduce_scatter_means(
    step: Step, corrected: list[jax.Array], owned: list[OwnedEntries]
) -> list[jax.Array]:
    """Returns each sparse leaf's mean of g^n + e^n / (1-b1) over the workers, on the kept entries in the local shard."""
    if not step.sparse:
        return []
    opts, num_workers = step.opts, collectives.axis_size(step.opts.axis_name)
    sent = []
    for values, entries in zip(corrected, owned, strict=True):
        # The values are in row order, so equal chunks correspond to the owners.
        padding = num_workers * entries.exists.size - values.size
        sent.append(jnp.pad(values, (0, padding)).reshape(num_workers, entries.exists.size))
    payload = jnp.concatenate(sent, axis=1).astype(opts.payload_dtype)
    sums = collectives.reduce_scatter(payload, opts.axis_name)
    return split(sums / num_workers, [entries.exists.size for entries in owned])


def _corrected_gradient(step: Step, leaf: Leaf, kept: LeafMask) -> jax.Array:
    return kept.take(leaf.g) + kept.take(leaf.h) / (1 - step.opts.b1)


def _update_shard(
    step: Step,
    scale: Scalar,
    i: int,
    entries: OwnedEntries,
    ghat: jax.Array,
    m_prev: jax.Array,
    had_m: jax.Array,
    clip_factor: jax.Array,
    write: jax.Array,
) -> tuple[dict[str, Any], jax.Array]:
    """Updates this worker's shard of leaf `i`, and returns its new buffers and the values to all-gather.

    `had_m` is the last mask in the shard. The values are the new working copy's.
    """
    opts, leaf, emit = step.opts, step.leaves[i], step.emit
    m, u = step.update_kept(ghat, m_prev, clip_factor)
    left_behind = jnp.where(write & had_m, opts.b1 * leaf.moment, leaf.moment)
    working_copy = owned_shard(emit.theta[i], leaf.layout, collectives.worker_index(opts.axis_name))
    phi = follow_copy(entries.take(leaf.master), entries.take(working_copy), emit.old_scale)
    phi -= emit.eta * u / (scale if emit.scaled[i] else 1.0)
    buffers = {"moment": entries.put(left_behind, m, write), "master": entries.put(leaf.master, phi, write)}
    return buffers, phi.astype(emit.dtypes[i])


def _write_sparse_leaf(
    step: Step, i: int, kept: LeafMask, gathered: jax.Array, write: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Applies the gathered values to a sparse leaf, and returns (result, new residual, packed mask)."""
    opts, leaf = step.opts, step.leaves[i]
    num_kept = kept.count(leaf.layout)
    kept = dataclasses.replace(kept, words=kept.to_words(leaf.layout))
    values = materialize(gathered.reshape(-1)[:num_kept])
    out = kept.put(step.emit.theta[i], values, write)
    holds_m = jnp.zeros((), bool)
    residual = semi_updated(leaf.h, leaf.g[None], holds_m, opts.b1, 1 - opts.b1, opts.drops_nonfinite)
    return out, kept.clear(jnp.where(write, residual, leaf.h), write), kept.words


def _update_dense(step: Step, i: int, ghat: jax.Array, verdict: Decision) -> LeafResult:
    """Updates the dense leaf `i`, identically on all workers."""
    m_prev = verdict.if_agreed(assume_replicated(step.leaves[i].h[0], step.opts.axis_name))
    m, u = step.update_kept(ghat, m_prev, verdict.clip_factor)
    return step.emit.leaf(i, LeafMask(), u, verdict.may_overwrite), {
        "h": jnp.where(verdict.may_overwrite, m, m_prev)[None]
    }


def _replica_counts(step: Step, sparse: bool) -> list[int] | None:
    """Returns on how many of this worker's devices each sparse, or each dense, leaf is replicated."""
    if step.copies is None:
        return None
    return [n for n, leaf in zip(step.copies, step.leaves, strict=True) if leaf.layout.sparse == sparse]


def score(step: Step, leaf: Leaf, worker: jax.Array) -> jax.Array:
    """Returns the top-k scores, the semi-updated moment mt^n, in the rows that the worker owns."""
    e, g = (owned_shard(x, leaf.layout, worker) for x in (leaf.h, leaf.g))
    return semi_updated_moment(step, e + leaf.moment[0], g, owned_shard(leaf.mask, leaf.layout, worker, 32))
