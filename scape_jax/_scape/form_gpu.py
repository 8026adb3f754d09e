"""Masks, exchange and update of a SCAPE step by GPU kernels: each leaf goes through three, and its buffers are written once.

Source: arXiv 2607.01678, Algorithm 1; the equations stand in pallas_kernels/moment_pass and pallas_kernels/apply_pass. What
differs from the plain form is where the work is done: masks stay packed, the kept entries of all leaves are written into one
buffer, which is what travels, and are read from there. The dense first step is the plain one.
"""

import dataclasses
import functools
import itertools
import logging
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import divided_by_xla
from pallas_kernels._dispatch import on_gpu
from pallas_kernels.apply_pass import Scalars, apply_pass, coefficients
from pallas_kernels.compact import index_rows, mask_rows
from pallas_kernels.moment_pass import moment_pass, select_moment
from pallas_kernels.workers._arrays.finite import flag_of_squares
from pallas_kernels.workers._mesh.shared_map import is_shared
from scape_jax._core import collectives
from scape_jax._core.exchange import Control, control_of
from scape_jax._core.kept import Kept
from scape_jax._core.norms import sum_of_squares
from scape_jax._core.worker_types import equal_on_workers, own_on_workers
from scape_jax._scape import form_xla
from scape_jax._scape.masks import gather_rows
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.selection import next_masks, owned_rows, with_next_masks
from scape_jax._scape.types import Form, Leaf, Passes, Step, Verdict, Written

# Entries that all leaves keep together, with room for what travels behind them: positions in the payload are int32.
MAX_KEPT = 1 << 30

_logger = logging.getLogger("scape_jax")


def takes_kernels(opts: ScapeOptions) -> bool:
    """Whether a step traced here goes through kernels: if they are named, or left open and the devices are GPUs.

    If left open, each operation still chooses where the program is lowered, so a wrong guess here costs speed only.
    """
    # A kernel writes the parameters together with one worker's buffers, so each would need a copy.
    if is_shared():
        if opts.implementation not in (None, "xla"):
            raise NotImplementedError(
                f"scape has no {opts.implementation!r} kernels for workers that share a device. Use implementation=None."
            )
        return False
    if opts.implementation is not None:
        return opts.implementation != "xla"
    if not on_gpu():
        return False
    if reason := opts.no_kernel() or divided_by_xla():
        _log_fallback(reason)
        return False
    return True


@functools.cache
def _log_fallback(reason: str) -> None:
    _logger.warning("scape: plain JAX instead of kernels: %s.", reason)


def _varying(step: Step, *arrays: Any) -> tuple[Any, ...]:
    """Operands, typed as different on each worker: a kernel's results are, and those of its plain form must be, too."""
    return tuple(None if x is None else own_on_workers(x, step.opts.axis_name) for x in arrays)


def _rows(step: Step, leaf: Leaf, index: int) -> dict[str, Any]:
    """The rows of a leaf, and what is kept of them at a density level, as a kernel takes them."""
    k, k_last, _ = leaf.layout.kept(step.densities.levels[index])
    implementation = step.opts.implementation
    return {"k": k, "k_last": k_last, "block": leaf.layout.row, "implementation": implementation}


def gather(step: Step, codec: str) -> list[Kept]:
    """See `Form.gather`."""
    # The codec has no Triton kernels.
    implementation = None if step.opts.implementation == "triton" else step.opts.implementation
    encode, decode = (functools.partial(fn, implementation=implementation) for fn in (index_rows, mask_rows))
    return gather_packed(
        encode, lambda columns, *args, **rows: decode(*_varying(step, columns), *args, **rows), step, codec
    )


def gather_packed(
    encode: Callable[..., Any], decode: Callable[..., Any], step: Step, codec: str
) -> list[Kept]:
    """`Form.gather` for masks that stay packed; encode and decode do what `index_rows` and `mask_rows` do."""
    keep = [leaf.layout.kept(step.densities.levels[-1])[0] for leaf in step.sparse]
    own = [leaf.next_mask.reshape(-1) for leaf in step.sparse]
    if codec == "index":
        own = [
            encode(words, leaf.layout.owned_entries, k, block=leaf.layout.row).reshape(-1)
            for leaf, words, k in zip(step.sparse, own, keep, strict=True)
        ]
    masks = []
    for leaf, rows, k in zip(step.sparse, gather_rows(step, own), keep, strict=True):
        lay = leaf.layout
        if codec == "bitmap":
            masks.append(Kept(rows[: lay.mask_words]))
            continue
        words = decode(rows.reshape(-1, k)[: lay.rows], lay.size, block=lay.row)
        masks.append(Kept(equal_on_workers(words, step.opts.axis_name)))
    return masks


def select(step: Step, keeps: jax.Array, worker: jax.Array) -> list[jax.Array]:
    """See `Form.select`."""
    opts, rows = step.opts, []
    for leaf, keep in zip(step.sparse, keeps, strict=True):
        lay = leaf.layout
        _, k = owned_rows(lay, keep, worker)
        h, g, mask, k, first_row = _varying(step, leaf.h, leaf.g, leaf.mask, k, worker * lay.owned_rows)
        words = select_moment(
            h,
            g,
            mask,
            k,
            b1=opts.b1,
            first_row=first_row,
            num_rows=lay.owned_rows,
            block=lay.row,
            finite=opts.drops_nonfinite,
            implementation=opts.implementation,
        )
        rows.append(words[None])
    return rows


def passes(step: Step, index: int, masks: list[Kept], selected: list[Any], alone: bool = False) -> Passes:
    """See `Form.passes`. alone: it selects the next masks itself, and `selected` only says how many entries they keep."""
    opts = step.opts
    kept = [leaf.layout.kept(step.densities.levels[index])[2] for leaf in step.sparse]
    starts = [0, *itertools.accumulate(kept)]
    # In the dense first step, and without sparse leaves, there is nothing to compact.
    if index == 0 or not step.sparse or starts[-1] > MAX_KEPT:
        if not alone:
            return passes_by_xla(step, index, masks, selected)
        rows = next_masks(step, select)
        plain = passes_by_xla(step, index, masks, rows)

        def with_rows(means: Any, verdict: Verdict) -> list[Written]:
            after = form_xla.next_turn(step, verdict.write, verdict.ok, *[x for x in rows if x is not None])
            return with_next_masks(step, plain.write(means, verdict._replace(write=after)), rows, verdict.ok)

        return plain._replace(write=with_rows)

    def write(means: tuple[jax.Array, list[jax.Array]], verdict: Verdict) -> list[Written]:
        sums, ok = means[0], verdict.ok
        scalars = Scalars(
            ok=ok,
            scale=1.0 / collectives.axis_size(opts.axis_name),
            clip=verdict.clip_factor,
            eta=step.emit.eta,
            decay=0.0,
            rule=coefficients(step.number, b1=opts.b1, b2=opts.b2, eps=opts.eps),
        )
        written, places, of_dense = [], iter(zip(masks, starts[:-1], strict=True)), iter(means[1])
        for i, leaf in enumerate(step.leaves):
            if leaf.layout.sparse:
                mask, start = next(places)
                written.append(_applied(step, index, i, mask, sums, start, selected[i], scalars, alone))
            else:
                written.append(form_xla.written_whole(step, i, next(of_dense), verdict.clip_factor, ok))
        return written

    dense = [leaf.g.astype(jnp.float32) for leaf in step.leaves if not leaf.layout.sparse]
    payload, control = _payload(step, index, masks, starts, dense)
    return Passes(functools.partial(_exchanged, step, payload, starts, dense, control), write)


def passes_by_xla(step: Step, index: int, masks: list[Kept], selected: list[Any]) -> Passes:
    """Those of the plain form, in a step that has left it to kernels to widen and check the gradients."""
    leaves = [dataclasses.replace(leaf, g=leaf.g.astype(jnp.float32)) for leaf in step.leaves]
    control = control_of([leaf.g for leaf in leaves], *step.control, step.opts.checks_all)
    plain = dataclasses.replace(step, leaves=leaves, control=control)
    return form_xla.passes(plain, index, masks, selected)


def _in_one_vector(opts: ScapeOptions) -> bool:
    """The control scalars are float32, so they travel in the payload only if that is float32, too."""
    return jnp.dtype(opts.payload_dtype) == jnp.float32


def _payload(
    step: Step, index: int, masks: list[Kept], starts: list[int], dense: list[jax.Array]
) -> tuple[jax.Array, Control]:
    """(what is sent of the sparse leaves, with room behind it for the rest; the scalars of this worker)."""
    opts, (nonfinite, loss) = step.opts, step.control
    check = nonfinite is None and opts.checks_all
    payload: Any = starts[-1] + sum(g.size for g in dense) + (2 if _in_one_vector(opts) else 0)
    squares_of: list[jax.Array] = []
    for leaf, kept, start in zip(step.sparse, masks, starts[:-1], strict=True):
        h, g, mask, words = _varying(step, leaf.h, leaf.g, leaf.mask, kept.words)
        payload, squares = moment_pass(
            h,
            g,
            mask,
            words,
            b1=opts.b1,
            squares=check,
            dtype=opts.payload_dtype,
            into=payload,
            first=start,
            **_rows(step, leaf, index),
        )
        squares_of += [] if squares is None else [squares]
    if nonfinite is None:
        nonfinite = jnp.zeros((), jnp.float32)
        if check:
            total = sum([jnp.sum(x) for x in (*squares_of, *map(jnp.square, dense))], nonfinite)
            nonfinite = flag_of_squares(total)
    return payload, Control(nonfinite, loss)


def _exchanged(
    step: Step, payload: jax.Array, starts: list[int], dense: list[jax.Array], control: Control
) -> tuple[tuple[jax.Array, list[jax.Array]], jax.Array, Control]:
    """`Passes.exchange` by ONE psum of one vector. Its means are that vector's sum, and the means of the dense leaves.

    The rest is written behind the kept entries: XLA would copy arrays of their own into one.
    """
    num_workers, one_vector = collectives.axis_size(step.opts.axis_name), _in_one_vector(step.opts)
    scalars = jnp.stack([control.nonfinite, control.loss.astype(jnp.float32)])
    rest = [g.reshape(-1).astype(payload.dtype) for g in dense] + ([scalars] if one_vector else [])
    if rest:
        (tail,) = _varying(step, jnp.concatenate(rest))
        payload = lax.dynamic_update_slice(payload, tail, (starts[-1],))
    sums, alone = collectives.all_sum((payload, None if one_vector else scalars), step.opts.axis_name)
    scalars = sums[-2:] if one_vector else alone
    scale, means, start = 1.0 / num_workers, [], starts[-1]
    for g in dense:
        means.append((sums[start : start + g.size].astype(jnp.float32) * scale).reshape(g.shape))
        start += g.size
    control = Control(scalars[0], scalars[1] * scale)
    kept_means = sums[: starts[-1]].astype(jnp.float32) / num_workers
    all_means = [kept_means, *means]
    if step.parts is not None:  # leaf by leaf, since they lie on different numbers of devices
        of_sparse, of_dense = iter([kept_means[a:b] for a, b in itertools.pairwise(starts)]), iter(means)
        all_means = [next(of_sparse if leaf.layout.sparse else of_dense) for leaf in step.leaves]
    return (sums, means), sum_of_squares(all_means, step.copies), control


def _applied(
    step: Step,
    index: int,
    i: int,
    kept: Kept,
    sums: jax.Array,
    start: int,
    selected: jax.Array,
    scalars: Scalars,
    alone: bool,
) -> Written:
    """Sparse leaf number i, whose sums begin at `start`."""
    opts, emit, leaf = step.opts, step.emit, step.leaves[i]
    lam = 0.0 if emit.lam is None else emit.lam[i]
    scalars = scalars._replace(decay=lam if emit.update else emit.eta * lam)
    # An update without decay needs no parameters.
    theta = None if emit.update and emit.lam is None else emit.theta[i]
    theta, h, g, mask, words, sums, age = _varying(
        step, theta, leaf.h, leaf.g, leaf.mask, kept.words, sums, leaf.age
    )
    new = apply_pass(
        theta,
        h,
        g,
        mask,
        words,
        sums,
        scalars=jax.tree.map(lambda x: _varying(step, jnp.asarray(x, jnp.float32))[0], scalars),
        first=start,
        age=age,
        staleness_power=opts.staleness_power,
        bias_correction=opts.bias_correction,
        clip_all=opts.clip_order == "before",
        finite=opts.drops_nonfinite,
        update_dtype=emit.dtypes[i] if emit.update else None,
        after=() if alone else _varying(step, selected),
        next_k=_varying(step, selected)[0] if alone else None,
        **_rows(step, leaf, index),
    )
    equal = functools.partial(equal_on_workers, axis_name=opts.axis_name)
    age = None if new.age is None else equal(new.age)
    buffers = {"h": new.h, "mask": equal(new.last), "age": age}
    if alone:
        whole_rows = jnp.pad(new.last, (0, leaf.next_mask.size - new.last.size))
        buffers |= {"mask": equal(jnp.where(scalars.ok, words, mask)), "next_mask": whole_rows[None]}
    return equal(new.out).reshape(leaf.layout.shape), buffers


def kernels(opts: ScapeOptions) -> Form:
    """The form. A single worker that selects in every step has no exchange to select in, so its last pass does that."""
    if opts.mask_every > 1 or collectives.axis_size(opts.axis_name) > 1:
        return Form(gather, select, passes)
    return Form(gather, lambda step, keeps, worker: list(keeps), functools.partial(passes, alone=True))
