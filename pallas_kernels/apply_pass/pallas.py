"""Implements SCAPE's update after the exchange as one Pallas kernel, which reads and writes each buffer once.

Source: arXiv 2607.01678, Algorithm 1, from ghat on; the equations are in reference.py and rule.py.
"""

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels import _pallas
from pallas_kernels._pallas import pl, plt
from pallas_kernels._rows import Rows
from pallas_kernels.apply_pass import reference
from pallas_kernels.apply_pass.reference import NUM_SCALARS, Settings, scalars_of
from pallas_kernels.moment_pass.reference import semi_updated
from pallas_kernels.select import pallas as select

ENTRIES_A_THREAD = 8
# Entries of a program. With whole rows only one program would fit on a multiprocessor, which would then load, compute and
# store one after the other.
PART = 1024


def cut(rows: Rows, settings: Settings) -> tuple[int, int]:
    """Returns a program's number of entries and warps. Selection needs an entire row in one program."""
    if settings.select:
        return rows.block, _pallas.warps(rows.block, select.ENTRIES_A_THREAD)
    return min(rows.block, PART), _pallas.warps(min(rows.block, PART), ENTRIES_A_THREAD)


def update(
    packed: jax.Array,
    theta: jax.Array,
    h: jax.Array,
    g: jax.Array,
    last: jax.Array,
    words: jax.Array,
    total: jax.Array,
    *after: jax.Array,
    rows: Rows,
    first: int | jax.Array,
    settings: Settings,
    dtype: jnp.dtype,
    interpret: bool = False,
) -> tuple[jax.Array, ...]:
    """Updates one leaf from the sum over workers. Written in place: h, the last mask, theta.

    Args:
      packed: from `pack_scalars`.
      theta: float32 or bfloat16 (size,), or (0,) where an update without decay is asked for.
      h: float32 (size,).
      g: float32 or bfloat16 (size,).
      last: uint32 (words,), where h holds m.
      words: uint32 (words,), this step's mask.
      total: float32 or bfloat16 (>= first + rows.kept,), sum over workers of the payload.
      *after: arrays that are not read, but must be computed before the kernel runs.
      rows: how the leaf is cut and what is kept.
      first: place in `total` of the leaf's first entry.
      settings: what else is static.
      dtype: of the update; of theta where that is written.
      interpret: as in `_pallas.call`.

    Returns:
      parameters or update, dtype (size,); h; the mask, see `apply_pass`.
    """
    # Parameters are either read beside a new update, or overwritten.
    reads_theta = [theta] if settings.update and theta.size else []
    reads = [packed, g, words, total, jnp.int32(first), *after, *reads_theta]
    in_place = [h, last] if settings.update else [h, last, theta]
    outputs = [(rows.size, jnp.float32), (rows.words, jnp.uint32), (rows.size, dtype)]
    part, num_warps = cut(rows, settings)
    part_words, parts = part // 32, rows.block // part

    def kernel(packed_ref, g_ref, words_ref, total_ref, first_ref, *refs):
        refs = list(refs[len(after) :])
        theta_ref = refs.pop(0) if reads_theta else None
        h_ref, last_ref, out_ref = refs
        if not settings.update:
            theta_ref = out_ref
        row = lax.div(pl.program_id(0), jnp.int32(parts))
        start = (pl.program_id(0) - row * parts) * part_words
        s = scalars_of([packed_ref[i] for i in range(NUM_SCALARS)])
        at = _pallas.tile(row, rows, start, part_words)
        inside = at < rows.size

        def load(ref):
            return plt.load(ref.at[at], mask=inside, other=jnp.zeros((), ref.dtype))

        words, last = (_pallas.load_words(ref, row, rows, start, part_words) for ref in (words_ref, last_ref))
        count = _pallas.popcount(_pallas.load_words(words_ref, row, rows))
        before = jnp.sum(jnp.where(lax.iota(jnp.int32, rows.row_words) < start, count, 0))
        old_h, g = load(h_ref), load(g_ref).astype(jnp.float32)
        x = None if theta_ref is None else load(theta_ref)
        place, kept = _pallas.ranks(words, row, rows, before, first_ref[0])
        place = jnp.where(kept, place, 0)  # a constant, which saves a register
        summed = plt.load(total_ref.at[place], mask=kept, other=jnp.zeros((), total_ref.dtype))
        had_m = _pallas.unpack_bits(last)
        m, u = reference.new_moment_and_update(old_h, had_m, summed.astype(jnp.float32), s, settings)
        residual = semi_updated(old_h, g, had_m, s.rule.b1, s.rule.rest1, settings.finite)
        new_h = jnp.where(s.ok, jnp.where(kept, m, residual), old_h)
        plt.store(
            out_ref.at[at], reference.new_parameters(x, u, kept, s, settings, out_ref.dtype), mask=inside
        )
        plt.store(h_ref.at[at], new_h, mask=inside)
        if settings.select:
            k = packed_ref[NUM_SCALARS + (row == rows.count - 1).astype(jnp.int32)].astype(jnp.int32)
            chosen = select.largest(residual.reshape(part), inside.reshape(part), k)
            last, words = words, _pallas.pack_bits(chosen.reshape(-1, 32))
        word = row * rows.row_words + start + lax.iota(jnp.int32, part_words)
        if not interpret:  # every warp reads the last mask, and the first alone writes over it
            plt.debug_barrier()
        plt.store(last_ref.at[word], jnp.where(s.ok, words, last), mask=word < rows.words)

    new_h, new_last, out = _pallas.call(
        kernel,
        "apply_pass",
        rows.count * parts,
        reads,
        outputs,
        into=dict(enumerate(in_place)),
        num_warps=num_warps,
        interpret=interpret,
    )
    return out, new_h, new_last
