"""Runs a SCAPE step with GPU kernels, three for each leaf, which write every buffer only once.

Source: arXiv 2607.01678, Algorithm 1; the equations are in pallas_kernels/moment_pass and pallas_kernels/apply_pass. Unlike
in the XLA backend, masks stay packed, and the kept entries of all leaves are written directly into the all-reduce buffer and
read back from it. The dense first step uses the XLA backend.

`index` is the level of the density warm-up, of which 0 is dense. `masks` mark the entries that this step sends (keeps), and
`selected` has this worker's rows of the next masks, or with `fuse_select` the entries to keep in each row. `leaf.h` holds
the moment on `leaf.mask`, and the residual elsewhere.
"""

import functools
import itertools
import logging
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.adams import coefficients
from _scape_common.arrays.finite import nonfinite_flag
from _scape_common.arrays.shared_code import share_trace
from _scape_common.mesh.axis import assume_replicated, mark_varying, on_gpu
from _scape_common.mesh.shared_map import is_shared
from pallas_kernels import partitioning_obstacle
from pallas_kernels.apply_pass import Scalars, apply_pass
from pallas_kernels.compact import index_rows, mask_rows
from pallas_kernels.moment_pass import moment_pass, select_moment
from scape_jax._core import collectives
from scape_jax._core.exchange import Control, pack_control, unpack_control
from scape_jax._core.leaf_mask import LeafMask
from scape_jax._core.norms import sum_of_squares
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.paper import backend_xla
from scape_jax._scape.paper.masks import gather_packed
from scape_jax._scape.paper.selection import next_masks, owned_rows, with_next_masks
from scape_jax._scape.paper.types import Backend, Decision, Leaf, LeafResult, Passes, Step

# Offsets into the payload are int32, and it needs room for the dense leaves after the kept entries.
MAX_KEPT = 1 << 30

_logger = logging.getLogger("scape_jax")


def use_gpu_kernels(opts: ScapeOptions) -> bool:
    """Returns whether this step should use GPU kernels, because they were requested or the devices are GPUs.

    By default, each operation still chooses where the program is lowered, so a wrong guess here costs speed only.
    """
    # Workers that share a device share the parameters, but a kernel writes these with one worker's buffers.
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
    if reason := opts.no_kernel() or partitioning_obstacle():
        _log_fallback(reason)
        return False
    return True


@functools.cache
def _log_fallback(reason: str) -> None:
    _logger.warning("scape: plain JAX instead of kernels: %s.", reason)


def _as_varying(step: Step, *arrays: Any) -> tuple[Any, ...]:
    """Types operands as varying between workers, so that a kernel and its fallback have the same result types."""
    return tuple(None if x is None else mark_varying(x, step.opts.axis_name) for x in arrays)


def _kernel_row_options(step: Step, leaf: Leaf, index: int) -> dict[str, Any]:
    """Returns a kernel's keyword arguments for a leaf's block size and top-k counts at a density level."""
    k, k_last, _ = leaf.layout.count_kept(step.densities.levels[index])
    implementation = step.opts.implementation
    return {"k": k, "k_last": k_last, "block": leaf.layout.row, "implementation": implementation}


def gather(step: Step, codec: str) -> list[LeafMask]:
    """All-gathers the current masks from their owners, using GPU kernels for the index codec."""
    # The codec has no Triton kernels.
    implementation = None if step.opts.implementation == "triton" else step.opts.implementation
    encode, decode = (functools.partial(fn, implementation=implementation) for fn in (index_rows, mask_rows))
    return gather_packed(
        encode, lambda columns, *args, **rows: decode(*_as_varying(step, columns), *args, **rows), step, codec
    )


def select(step: Step, keeps: list[jax.Array], worker: jax.Array) -> list[jax.Array]:
    """Selects the next mask in this worker's rows of every sparse leaf."""
    opts, rows, kernel = step.opts, [], share_trace(select_moment)
    for leaf, keep in zip(step.sparse, keeps, strict=True):
        lay = leaf.layout
        _, k = owned_rows(lay, keep, worker)
        h, g, mask, k, first_row = _as_varying(step, leaf.h, leaf.g, leaf.mask, k, worker * lay.owned_rows)
        words = kernel(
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


def make_passes(
    step: Step, index: int, masks: list[LeafMask], selected: list[Any], fuse_select: bool = False
) -> Passes:
    """Builds the exchange and write passes at density level `index`. With `fuse_select`, the write also selects masks."""
    opts = step.opts
    num_kept = [leaf.layout.count_kept(step.densities.levels[index]).total for leaf in step.sparse]
    starts = [0, *itertools.accumulate(num_kept)]
    if index > 0 and starts[-1] > MAX_KEPT:
        _log_fallback(
            f"a device keeps more than {MAX_KEPT:,} entries at density {step.densities.levels[index]:.2g}"
        )
    # In the dense first step, and without sparse leaves, there is nothing to compact.
    if index == 0 or not step.sparse or starts[-1] > MAX_KEPT:
        if fuse_select:
            return _plain_passes_that_select(step, index, masks)
        return backend_xla.make_fallback_passes(step, index, masks, selected)

    def write(means: tuple[jax.Array, list[jax.Array]], verdict: Decision) -> list[LeafResult]:
        """Updates each leaf from the reduced payload: a sparse one by a kernel, and a dense one in plain JAX."""
        (sums, means_of_dense), ok = means, verdict.ok
        scalars = Scalars(
            ok=ok,
            scale=1.0 / collectives.axis_size(opts.axis_name),
            clip=verdict.clip_factor,
            eta=step.emit.eta,
            decay=0.0,
            rule=coefficients(step.number, b1=opts.b1, b2=opts.b2, eps=opts.eps),
        )
        written, dense_means = [], iter(means_of_dense)
        masks_and_starts = iter(zip(masks, starts[:-1], strict=True))
        update = functools.partial(_update_sparse_leaf, share_trace(apply_pass), step, index, verdict)
        for i, leaf in enumerate(step.leaves):
            if leaf.layout.sparse:
                mask, start = next(masks_and_starts)
                written.append(update(i, mask, sums, start, selected[i], scalars, fuse_select))
            else:
                written.append(backend_xla.update_dense_leaf(step, i, next(dense_means), verdict, ok))
        return written

    dense = [leaf.g.astype(jnp.float32) for leaf in step.leaves if not leaf.layout.sparse]
    payload, control = _build_payload(step, index, masks, starts, dense)
    return Passes(functools.partial(_all_reduce_payload, step, payload, starts, dense, control), write)


def _payload_holds_control(opts: ScapeOptions) -> bool:
    """Returns whether the float32 control scalars can be sent inside the payload, which depends on its dtype."""
    return jnp.dtype(opts.payload_dtype) == jnp.float32


def _plain_passes_that_select(step: Step, index: int, masks: list[LeafMask]) -> Passes:
    """Returns the passes in plain JAX, with a write that also stores the next masks, as the fused kernel does."""
    selected = next_masks(step, select)
    plain = backend_xla.make_fallback_passes(step, index, masks, selected)

    def write(means: Any, verdict: Decision) -> list[LeafResult]:
        # The selection reads the buffers that are overwritten here. Unless the flag depends on it, XLA copies them.
        words = [x for x in selected if x is not None]
        once_selected = backend_xla.sequence_after(step, verdict.may_overwrite, verdict.ok, *words)
        results = plain.write(means, verdict._replace(may_overwrite=once_selected))
        return with_next_masks(step, results, selected, verdict.ok)

    return plain._replace(write=write)


def _build_payload(
    step: Step, index: int, masks: list[LeafMask], starts: list[int], dense: list[jax.Array]
) -> tuple[jax.Array, Control]:
    """Compacts the sparse leaves into one buffer with room for the rest, and returns it with the control scalars."""
    opts, nonfinite = step.opts, step.control.nonfinite
    checks_finite = nonfinite is None and opts.checks_all
    num_scalars = len(step.control) if _payload_holds_control(opts) else 0
    # The first kernel gets only the size, and allocates the buffer.
    payload: Any = starts[-1] + sum(g.size for g in dense) + num_scalars
    partial_squares: list[jax.Array] = []
    kernel = share_trace(moment_pass)
    for leaf, kept, start in zip(step.sparse, masks, starts[:-1], strict=True):
        h, g, mask, words = _as_varying(step, leaf.h, leaf.g, leaf.mask, kept.words)
        payload, squares = kernel(
            h,
            g,
            mask,
            words,
            b1=opts.b1,
            squares=checks_finite,
            dtype=opts.payload_dtype,
            into=payload,
            first=np.array(start, np.int32),
            **_kernel_row_options(step, leaf, index),
        )
        partial_squares += [] if squares is None else [squares]
    if nonfinite is None:
        nonfinite = jnp.zeros((), jnp.float32)
        if checks_finite:
            total = sum([jnp.sum(x) for x in (*partial_squares, *map(jnp.square, dense))], nonfinite)
            nonfinite = nonfinite_flag(total)
    return payload, step.control._replace(nonfinite=nonfinite)


def _all_reduce_payload(
    step: Step, payload: jax.Array, starts: list[int], dense: list[jax.Array], control: Control
) -> tuple[tuple[jax.Array, list[jax.Array]], jax.Array, Control]:
    """All-reduces the payload in one `psum`, and returns ((its sum, dense means), squared norm, control scalars).

    The dense leaves are written after the kept entries, since XLA would otherwise copy everything into one buffer.
    """
    num_workers, one_vector = collectives.axis_size(step.opts.axis_name), _payload_holds_control(step.opts)
    scalars = pack_control(step.checksum.add_to(control))
    tail_parts = [g.reshape(-1).astype(payload.dtype) for g in dense] + ([scalars] if one_vector else [])
    if tail_parts:
        (tail,) = _as_varying(step, jnp.concatenate(tail_parts))
        payload = lax.dynamic_update_slice(payload, tail, (starts[-1],))
    sums, alone = collectives.all_reduce_sum((payload, None if one_vector else scalars), step.opts.axis_name)
    scalars = sums[-len(control) :] if one_vector else alone
    scale, means, start = 1.0 / num_workers, [], starts[-1]
    for g in dense:
        means.append((sums[start : start + g.size].astype(jnp.float32) * scale).reshape(g.shape))
        start += g.size
    control = unpack_control(control, scalars, num_workers)
    kept_means = sums[: starts[-1]].astype(jnp.float32) / num_workers
    all_means = [kept_means, *means]
    if step.parts is not None:  # leaf by leaf, since they are replicated on different numbers of devices
        sparse_means = (kept_means[a:b] for a, b in itertools.pairwise(starts))
        dense_means = iter(means)
        all_means = [next(sparse_means if leaf.layout.sparse else dense_means) for leaf in step.leaves]
    return (sums, means), sum_of_squares(all_means, step.copies), control


def _update_sparse_leaf(
    kernel: Callable[..., Any],
    step: Step,
    index: int,
    verdict: Decision,
    i: int,
    kept: LeafMask,
    sums: jax.Array,
    start: int,
    selected: jax.Array,
    scalars: Scalars,
    fuse_select: bool,
) -> LeafResult:
    """Updates the parameters and state of sparse leaf `i` from the reduced values that begin at `start`."""
    opts, emit, leaf = step.opts, step.emit, step.leaves[i]
    lam = 0.0 if emit.lam is None else emit.lam[i]
    scalars = scalars._replace(decay=lam if emit.update else emit.eta * lam)
    # An update without decay needs no parameters.
    theta = None if emit.update and emit.lam is None else emit.theta[i]
    theta, h, g, mask, words, sums = _as_varying(
        step, theta, leaf.h, leaf.g, verdict.if_agreed(leaf.mask), kept.words, sums
    )
    new = kernel(
        theta,
        h,
        g,
        mask,
        words,
        sums,
        scalars=jax.tree.map(lambda x: _as_varying(step, jnp.asarray(x, jnp.float32))[0], scalars),
        first=np.array(start, np.int32),
        bias_correction=opts.bias_correction,
        clip_all=opts.clip_order == "before",
        finite=opts.drops_nonfinite,
        update_dtype=emit.dtypes[i] if emit.update else None,
        after=() if fuse_select else _as_varying(step, selected),
        next_k=_as_varying(step, selected)[0] if fuse_select else None,
        **_kernel_row_options(step, leaf, index),
    )
    replicated = functools.partial(assume_replicated, axis_name=opts.axis_name)
    buffers = {"h": new.h, "mask": replicated(new.last)}
    if fuse_select:
        # Here `selected` held each row's k, and the kernel's `last` is the newly selected mask instead of the current one.
        padded = jnp.pad(new.last, (0, leaf.next_mask.size - new.last.size))
        buffers |= {"mask": replicated(jnp.where(scalars.ok, words, mask)), "next_mask": padded[None]}
    return replicated(new.out).reshape(leaf.layout.shape), buffers


def gpu_backend(opts: ScapeOptions) -> Backend:
    """Returns the GPU backend. Mask selection overlaps the all-reduce; a single worker has none, and fuses it instead."""
    if collectives.axis_size(opts.axis_name) > 1:
        return Backend(gather, select, make_passes)
    return Backend(
        gather, lambda step, keeps, worker: list(keeps), functools.partial(make_passes, fuse_select=True)
    )
