"""The passes of a SCAPE step in plain JAX: the form that runs on every device.

Source: arXiv 2607.01678, Algorithm 1, as `optimizer.py` writes it. Only the kept entries are computed with; the full-size
work is one pass over h and, in the caller's `emit`, one over the parameters.
"""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels.apply_pass import MAX_AGE
from pallas_kernels.bits import bit_at, unpack
from pallas_kernels.compact import in_turn, is_computed
from pallas_kernels.moment_pass import semi_updated
from scape_jax._core.adams import adams_rule
from scape_jax._core.exchange import Control, all_reduce_mean
from scape_jax._core.kept import Kept, kept_in_turn, located
from scape_jax._core.norms import sum_of_squares
from scape_jax._core.worker_types import equal_on_workers
from scape_jax._scape.masks import gather_masks
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.selection import owned_part, select_by
from scape_jax._scape.types import Form, Leaf, Passes, Step, Verdict, Written


def passes(step: Step, index: int, masks: list[Kept], selected: list[Any]) -> Passes:
    """See `Form.passes`."""
    opts, turn = step.opts, is_computed(step.count)
    if index > 0:
        layouts = [leaf.layout for leaf in step.sparse]
        masks = located(masks, layouts, step.densities.levels[index], turn)
    of_sparse = iter(masks)
    kept_of, m_prevs, payload = [], [], []
    for leaf in step.leaves:
        kept = next(of_sparse) if leaf.layout.sparse else Kept()
        if leaf.layout.sparse and index > 0:
            # One leaf after the other, so that each uses the memory that the last one has freed.
            m_prev, g = in_turn(turn, functools.partial(taken, leaf, opts.b1), kept)
            turn = next_turn(step, turn, g)
        else:
            m_prev, g = taken(leaf, opts.b1, kept)
        kept_of.append(kept)
        m_prevs.append(equal_on_workers(m_prev, opts.axis_name))
        payload.append(g)

    exchange = functools.partial(averaged, step, payload, step.control, bundle=index > 0)
    return Passes(exchange, functools.partial(_written, step, kept_of, m_prevs))


def averaged(
    step: Step, payload: Sequence[jax.Array], control: Control, bundle: bool
) -> tuple[list[jax.Array], jax.Array, Control]:
    """`Passes.exchange` by one all-reduce of an array for each leaf."""
    ghats, control = all_reduce_mean(
        list(payload), control, step.opts.axis_name, step.opts.payload_dtype, bundle
    )
    return ghats, sum_of_squares(ghats, step.copies), control


def _written(
    step: Step, kept_of: list[Kept], m_prevs: list[jax.Array], ghats: list[jax.Array], verdict: Verdict
) -> list[Written]:
    written, write = [], verdict.write
    rule = functools.partial(adams, step.opts, step.number)
    for i, (leaf, kept, m_prev, ghat) in enumerate(zip(step.leaves, kept_of, m_prevs, ghats, strict=True)):
        kept = kept_in_turn(write, kept, leaf.layout)
        values = ghat, m_prev, verdict.clip_factor, None if leaf.age is None else kept.take(leaf.age)
        m, u = rule(*values) if kept.at is None else in_turn(write, rule, *values)
        out = step.emit.leaf(i, kept, u, write)
        h, age = _new_h(step, leaf, kept, m, write), _new_age(leaf, kept, write)
        write = next_turn(step, write, out, h)
        mask = None if kept.words is None else jnp.where(write, kept.words, leaf.mask)
        written.append((out, {"h": h, "mask": mask, "age": age}))
    return written


def written_whole(step: Step, i: int, ghat: jax.Array, clip_factor: jax.Array, ok: jax.Array) -> Written:
    """Dense leaf number i, which no kernel takes."""
    leaf, ghat = step.leaves[i], ghat.reshape(-1)
    m_prev = equal_on_workers(leaf.h.reshape(-1), step.opts.axis_name)
    m, u = adams(step.opts, step.number, ghat, m_prev, clip_factor, None)
    return step.emit.leaf(i, Kept(), u, ok), {"h": Kept().put(leaf.h, m, ok), "mask": None, "age": leaf.age}


def adams(
    opts: ScapeOptions, t: jax.Array, ghat: jax.Array, m_prev: jax.Array, clip_factor: jax.Array, age: Any
) -> tuple[jax.Array, jax.Array]:
    """(m_t, u_t) of kept entries, from their averaged gradient; age: steps that they waited, None if it does not matter."""
    clipped = clip_factor * ghat
    in_v = clipped if age is None else clipped / (age.astype(jnp.float32) + 1) ** opts.staleness_power
    return adams_rule(
        ghat if opts.clip_order == "paper" else clipped,
        m_prev,
        t,
        b1=opts.b1,
        b2=opts.b2,
        eps=opts.eps,
        bias_correction=opts.bias_correction,
        g_in_v=in_v,
    )


def next_turn(step: Step, turn: jax.Array, *values: jax.Array) -> jax.Array:
    """`turn`, but known only after `values` are computed.

    Leaves take turns, so that each uses the memory that the last one has worked in: XLA's CPU backend gets the memory of a
    step from the system again every time, and a page that is touched first costs more than its contents.

    It also orders reads before writes. Without such a data dependency XLA copies a buffer that others read before it is
    overwritten in place; its CPU backend drops optimization_barrier before that decision.
    """
    after = turn & jnp.stack([is_computed(x) for x in values]).all()
    return equal_on_workers(after, step.opts.axis_name)


def older(age: jax.Array, ok: jax.Array) -> jax.Array:
    """One step more, up to what a byte holds; unchanged on a skip."""
    return jnp.where(ok & (age < MAX_AGE), age + 1, age)


def taken(leaf: Leaf, b1: Any, kept: Kept) -> tuple[jax.Array, jax.Array]:
    """On the kept entries: m_{t-1}, and what is averaged over the workers, g^n + e^n / (1-b1)."""
    g, old = kept.take(leaf.g), kept.take(leaf.h)
    if not leaf.layout.sparse:
        return old, g
    # h holds m where the entry was kept in the last step, the residual elsewhere.
    had_m = unpack(leaf.mask, leaf.layout.size) if kept.at is None else bit_at(leaf.mask, kept.at)
    return jnp.where(had_m, old, 0.0), g + jnp.where(had_m, 0.0, old) / (1 - b1)


def semi_updated_moment(step: Step, h: jax.Array, g: jax.Array, mask: jax.Array) -> jax.Array:
    """mt^n = b1 m_{t-1} + (1-b1) g^n + e^n, with m in h on M_{t-2} (`mask`) and e in h off it; of h's shape."""
    had_m, b1 = unpack(mask, h.size).reshape(h.shape), step.opts.b1
    return semi_updated(h, g.reshape(h.shape), had_m, b1, 1 - b1, step.opts.drops_nonfinite)


def _new_h(step: Step, leaf: Leaf, kept: Kept, m: jax.Array, ok: jax.Array) -> jax.Array:
    """`m` on the mask, mt^n off it; unchanged on a skip."""
    h = leaf.h
    if kept.at is not None:
        h = jnp.where(ok, semi_updated_moment(step, h, leaf.g, leaf.mask), h)
    return kept.put(h, m, ok)


def _new_age(leaf: Leaf, kept: Kept, ok: jax.Array) -> jax.Array | None:
    """Steps since each entry was sent: 0 on the mask, one more off it; unchanged on a skip."""
    if leaf.age is None:
        return None
    return kept.put(older(leaf.age, ok), jnp.zeros((kept.count(leaf.layout),), jnp.uint8), ok)


def _score(step: Step, leaf: Leaf, worker: jax.Array) -> jax.Array:
    """mt^n of the rows that the worker owns."""
    h, g = (owned_part(x, leaf.layout, worker) for x in (leaf.h, leaf.g))
    return semi_updated_moment(step, h, g, owned_part(leaf.mask, leaf.layout, worker, 32))


PLAIN = Form(gather_masks, select_by(_score), passes)
