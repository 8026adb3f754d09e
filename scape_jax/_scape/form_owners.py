"""Exchange and update of a SCAPE step in which owners update: kept sums go to them, and what changes comes back.

Worker n owns the rows of a leaf in which it selects the mask; only it holds their moment q. Two rules use this form.

`rule="paper"`, arXiv 2607.01678, Algorithm 2, on the mask M_{t-1}:

    sum_n g^n + e^n / (1-b1)             reduce-scatter: every owner gets the sums of its rows
    ghat = clip(mean_n(...) + c / (1-b1))
    m_t, u_t = AdamS(ghat, m_{t-1})      all-gather

c is what a moment leaves behind when its entry drops out of the mask, b1 m: the replicated form adds it to the residual of
every worker, here the owner keeps it, in q. The numbers are those of the replicated form to rounding.

`rule="replay"`, ours: an entry that waited tau steps takes the tau steps of AdamS that it missed at once, each with the mean
of the gradients that arrived meanwhile. Its moment stands still while it waits.

    r = clip(mean_n sum of the gradients since)    reduce-scatter
    g = r / tau;  m_t = b1^tau m + (1 - b1^tau) g
    u_t = (r + (m - m_t) b1 / (1-b1)) / (sqrt(b2 m^2 + (1-b2) g^2) + eps), within [-tau, tau] where tau > 1

The numerator is the sum of the moment over these steps. With tau = 1 everywhere it is AdamS.

`rule="replay_adam"` is the same with Adam's second moment. What is known of the tau gradients is their sum, so

    v_t = b2^tau v + (1 - b2^tau) r^2 / tau

whose second part is the mean square of gradients that are mostly noise; where they agree it is tau times that, and the step
is shorter than tau of Adam's.
"""

import dataclasses
import functools
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from pallas_kernels.apply_pass import coefficients, direction
from pallas_kernels.bits import unpack
from pallas_kernels.compact import in_turn, is_computed, materialize
from pallas_kernels.moment_pass import semi_updated
from scape_jax._core import collectives
from scape_jax._core.checks import decays
from scape_jax._core.exchange import Control
from scape_jax._core.kept import Kept, located, split_rows
from scape_jax._core.norms import sum_of_squares
from scape_jax._core.worker_types import equal_on_workers
from scape_jax._scape.form_xla import adams, next_turn, older
from scape_jax._scape.masks import gather_masks, own_columns
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.selection import owned_part, owned_rows, select_by
from scape_jax._scape.types import Form, Leaf, Passes, Step, Verdict, Written

# (step, number of a sparse leaf, its mask, what the owners sent of it, whether to write) -> (result, new h, packed mask)
SparsePass = Callable[[Step, int, Kept, jax.Array, jax.Array], tuple[jax.Array, jax.Array, jax.Array]]


class Owned(NamedTuple):
    """The kept entries of a leaf in the rows that this worker owns; equally many places on each worker."""

    at: jax.Array | None  # int32 (n,), places in the flat part; None for all
    exists: jax.Array  # bool (n,), False for filling

    def take(self, part: jax.Array) -> jax.Array:
        """(1, part) -> (n,)."""
        part = part.reshape(-1)
        return part if self.at is None else part.at[self.at].get(mode="promise_in_bounds")

    def put(self, part: jax.Array, values: jax.Array, ok: jax.Array) -> jax.Array:
        """(1, part) with these entries replaced by `values` if ok."""
        write = self.exists & ok
        if self.at is None:
            return jnp.where(write, values, part[0])[None]
        return part.at[0, jnp.where(write, self.at, part.size)].set(values, mode="drop")


def owners_update(scale: Any = None) -> Form:
    """This form of a step. scale: s after the step, if parameters are sharded; see `sharded.py`."""
    return Form(gather_masks, select_by(score), functools.partial(passes, 1.0 if scale is None else scale))


def passes(scale: Any, step: Step, index: int, masks: list[Kept], selected: list[Any]) -> Passes:
    """See `Form.passes`."""
    columns: list[Any] = [None] * len(step.sparse)
    if index > 0:
        layouts, density = [leaf.layout for leaf in step.sparse], step.densities.levels[index]
        masks = located(masks, layouts, density, is_computed(step.count))
        columns = own_columns(step, [layout.kept(density)[0] for layout in layouts])
    unsent, turn = [], is_computed(step.count)
    for leaf, kept in zip(step.sparse, masks, strict=True):
        unsent.append(in_turn(turn, functools.partial(_unsent, leaf, 1 - step.opts.b1), kept))
        turn = next_turn(step, turn, unsent[-1])
    owned = owned_entries(step, index, columns)
    return Passes(
        functools.partial(exchanged, step, owned, unsent),
        functools.partial(written, scale, step, masks, owned, _written),
    )


def exchanged(step: Step, owned: list[Owned], unsent: list[jax.Array]) -> tuple[Any, jax.Array, Control]:
    """`Passes.exchange`, from g^n + e^n / (1-b1) on the mask of each sparse leaf."""
    opts, num_workers = step.opts, collectives.axis_size(step.opts.axis_name)
    worker = collectives.worker_index(opts.axis_name)
    means = _means_for_owners(step, unsent, owned)
    # M_{t-2} in the rows of this worker.
    had_ms = [
        unpack(owned_part(leaf.mask, leaf.layout, worker, 32), leaf.moment.size) for leaf in step.sparse
    ]
    ghats, m_prevs = [], []
    for had_m, leaf, own, mean in zip(had_ms, step.sparse, owned, means, strict=True):
        kept_m, q = own.take(had_m), own.take(leaf.moment)
        if not opts.replays:  # off the last mask there is only what an earlier moment left behind
            mean, q = mean + jnp.where(kept_m, 0.0, q) / (1 - opts.b1), jnp.where(kept_m, q, 0.0)
        ghats.append(jnp.where(own.exists, mean, 0.0))
        m_prevs.append(q)

    # Clipping needs the norm of all rows, so one all-reduce follows. The dense leaves travel in it.
    dense = [leaf.g.astype(opts.payload_dtype) for leaf in step.leaves if not leaf.layout.sparse]
    squares = sum_of_squares(ghats, _copies(step, sparse=True))
    scalars = jnp.stack([step.control.nonfinite, step.control.loss.astype(jnp.float32), squares])
    dense, scalars = collectives.all_sum((dense, scalars), opts.axis_name)
    dense = [x.astype(jnp.float32) / num_workers for x in dense]
    squares = scalars[2] + sum_of_squares(dense, _copies(step, sparse=False))
    return (ghats, m_prevs, had_ms, dense), squares, Control(scalars[0], scalars[1] / num_workers)


def written(
    scale: Any,
    step: Step,
    masks: list[Kept],
    owned: list[Owned],
    of_leaf: SparsePass,
    means: Any,
    verdict: Verdict,
) -> list[Written]:
    """`Passes.write`: the owners update their rows, and tell all workers."""
    (ghats, m_prevs, had_ms, dense), write = means, verdict.write
    numbers = [i for i, leaf in enumerate(step.leaves) if leaf.layout.sparse]
    updated = [
        _update_own(step, scale, i, own, ghat, m_prev, had_m, verdict.clip_factor, write)
        for i, own, ghat, m_prev, had_m in zip(numbers, owned, ghats, m_prevs, had_ms, strict=True)
    ]

    # Everybody gets the new values of the kept entries, or how these change.
    news = iter(())
    if updated:
        values = [value for _, value in updated]
        gathered = collectives.all_gather(jnp.concatenate(values), step.opts.axis_name)
        news = iter(split_rows(gathered, [x.size for x in values], axis=1))
    results = []
    of_sparse, of_dense = iter(zip(masks, owned, updated, strict=True)), iter(dense)
    for i, leaf in enumerate(step.leaves):
        if leaf.layout.sparse:
            kept, own, (new, _) = next(of_sparse)
            out, h, words = of_leaf(step, i, kept, next(news), write)
            new |= {"h": h, "mask": jnp.where(write, words, leaf.mask)}
            if leaf.age is not None:
                new["age"] = own.put(older(leaf.age, write), jnp.zeros((own.exists.size,), jnp.uint8), write)
        else:
            out, new = _update_dense(step, i, next(of_dense), verdict.clip_factor, write)
        results.append((out, new))
    return results


def owned_entries(step: Step, index: int, columns: list[Any]) -> list[Owned]:
    """The kept entries of each sparse leaf that this worker owns, from their columns (owned rows, k), or None for all."""
    owned, density, worker = [], step.densities.levels[index], collectives.worker_index(step.opts.axis_name)
    for leaf, at in zip(step.sparse, columns, strict=True):
        lay = leaf.layout
        k, k_last, _ = lay.kept(density)
        _, counts = owned_rows(lay, jnp.array([k, k_last], jnp.int32), worker)
        exists = jnp.arange(k, dtype=jnp.int32)[None] < counts[:, None]
        if at is not None:
            start = jnp.arange(lay.owned_rows, dtype=jnp.int32)[:, None] * lay.row
            at = materialize((at + start).reshape(-1))
        owned.append(Owned(at, exists.reshape(-1)))
    return owned


def _means_for_owners(step: Step, unsent: list[jax.Array], owned: list[Owned]) -> list[jax.Array]:
    """For each sparse leaf the mean over workers of g^n + e^n / (1-b1), on the kept entries that this worker owns."""
    if not step.sparse:
        return []
    opts, num_workers = step.opts, collectives.axis_size(step.opts.axis_name)
    sent = []
    for values, own in zip(unsent, owned, strict=True):
        # In the order of their rows, so cut into equal parts they are those of every owner.
        filling = num_workers * own.exists.size - values.size
        sent.append(jnp.pad(values, (0, filling)).reshape(num_workers, own.exists.size))
    payload = jnp.concatenate(sent, axis=1).astype(opts.payload_dtype)
    sums = collectives.reduce_scatter(payload, opts.axis_name)
    return split_rows(sums / num_workers, [own.exists.size for own in owned])


def _unsent(leaf: Leaf, rest: Any, kept: Kept) -> jax.Array:
    return kept.take(leaf.g) + kept.take(leaf.h) / rest


def _update_own(
    step: Step,
    scale: Any,
    i: int,
    own: Owned,
    ghat: jax.Array,
    m_prev: jax.Array,
    had_m: jax.Array,
    clip_factor: jax.Array,
    write: jax.Array,
) -> tuple[dict[str, Any], jax.Array]:
    """(the owner's new buffers of leaf number i, what it sends to all workers)."""
    opts, leaf, emit = step.opts, step.leaves[i], step.emit
    age = None if leaf.age is None else own.take(leaf.age)
    new: dict[str, Any] = {"second": None, "master": None}
    if opts.replays:
        second = None if leaf.second is None else own.take(leaf.second)
        m, second, u = _replay(opts, step.number, ghat, m_prev, second, clip_factor, age)
        new["moment"] = own.put(leaf.moment, m, write)
        if second is not None:
            new["second"] = own.put(leaf.second, second, write)
    else:
        m, u = adams(opts, step.number, ghat, m_prev, clip_factor, age)
        left_behind = jnp.where(write & had_m, opts.b1 * leaf.moment, leaf.moment)
        new["moment"] = own.put(left_behind, m, write)
    if leaf.master is None:
        return new, u.astype(opts.payload_dtype)
    scale = scale if emit.lam is not None and decays(emit.lam[i]) else 1.0
    phi = own.take(leaf.master) - emit.eta * u / scale
    new["master"] = own.put(leaf.master, phi, write)
    return new, phi.astype(emit.dtypes[i])


def _written(
    step: Step, i: int, kept: Kept, gathered: jax.Array, write: jax.Array
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """See `SparsePass`."""
    opts, leaf = step.opts, step.leaves[i]
    num_kept = kept.count(leaf.layout)
    kept = dataclasses.replace(kept, words=kept.packed(leaf.layout))
    new = materialize(gathered.reshape(-1)[:num_kept])
    if leaf.master is None:
        out = step.emit.leaf(i, kept, new.astype(jnp.float32), write)
    else:
        out = kept.put(step.emit.theta[i], new, write)
    no_m = jnp.zeros((), bool)
    grown = semi_updated(leaf.h, leaf.g[None], no_m, opts.b1, 1 - opts.b1, opts.drops_nonfinite)
    return out, kept.clear(jnp.where(write, grown, leaf.h), write), kept.words


def _update_dense(step: Step, i: int, ghat: jax.Array, clip_factor: jax.Array, write: jax.Array) -> Written:
    """Dense leaf number i, which all workers update alike."""
    opts, leaf = step.opts, step.leaves[i]
    m_prev, second = equal_on_workers(leaf.h[0], opts.axis_name), None
    if leaf.second is None:
        m, u = adams(opts, step.number, ghat, m_prev, clip_factor, None)
    else:
        v_prev, age = equal_on_workers(leaf.second[0], opts.axis_name), jnp.zeros((), jnp.uint8)
        m, v, u = _replay(opts, step.number, ghat, m_prev, v_prev, clip_factor, age)
        second = jnp.where(write, v, v_prev)[None]
    out = step.emit.leaf(i, Kept(), u, write)
    return out, {"h": jnp.where(write, m, m_prev)[None], "second": second}


def _copies(step: Step, sparse: bool) -> list[int] | None:
    """On how many devices of this worker each sparse (or dense) leaf lies."""
    if step.copies is None:
        return None
    return [n for n, leaf in zip(step.copies, step.leaves, strict=True) if leaf.layout.sparse == sparse]


def _replay(
    opts: ScapeOptions,
    t: jax.Array,
    r: jax.Array,
    m_prev: jax.Array,
    v_prev: Any,
    clip_factor: jax.Array,
    age: Any,
) -> tuple[jax.Array, Any, jax.Array]:
    """(m_t, v_t, u_t) of entries that waited `age` steps, from the sum r of their mean gradients; no v in AdamS."""
    r, tau = clip_factor * r, age.astype(jnp.float32) + 1
    g, decay = r / tau, opts.b1**tau
    m = decay * m_prev + (1 - decay) * g
    postponed = r + (m_prev - m) * (opts.b1 / (1 - opts.b1))
    c = coefficients(t, b1=opts.b1, b2=opts.b2, eps=opts.eps)
    if v_prev is None:
        v, u = None, direction(postponed, m_prev, g, c, opts.bias_correction)
    else:
        decay = opts.b2**tau
        v = decay * v_prev + (1 - decay) * r * g
        u = postponed / c.m_part / (jnp.sqrt(v * c.v_scale) + c.eps)
    return m, v, jnp.where(tau > 1, jnp.clip(u, -tau, tau), u)


def score(step: Step, leaf: Leaf, worker: jax.Array) -> jax.Array:
    """Scores of the rows that the worker owns: mt^n, or with a replay rule what will be unsent after this step."""
    opts = step.opts
    e, g = (owned_part(x, leaf.layout, worker) for x in (leaf.h, leaf.g))
    grow = functools.partial(semi_updated, b1=opts.b1, rest=1 - opts.b1, finite=opts.drops_nonfinite)
    if opts.replays:
        being_sent = unpack(leaf.next_mask.reshape(-1), e.size) | (step.count == 0)
        return jnp.where(being_sent, 0.0, grow(e, g, jnp.zeros((), bool)))
    return grow(e + leaf.moment[0], g, unpack(owned_part(leaf.mask, leaf.layout, worker, 32), e.size))
