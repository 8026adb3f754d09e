"""Implements SCAPE's update after the exchange as one Triton kernel, which reads and writes each buffer once.

Source: arXiv 2607.01678, Algorithm 1, from ghat on; AdamS, arXiv 2505.16363. The equations are in reference.py.
"""

from typing import Any

import jax
import jax.numpy as jnp
import triton
import triton.language as tl

from pallas_kernels import _triton
from pallas_kernels._rows import Rows
from pallas_kernels._triton_rows import keeps, load_words, popcount, ranks, tile, unpack_bits
from pallas_kernels.apply_pass.reference import NUM_SCALARS, Settings
from pallas_kernels.moment_pass.triton import semi_updated
from pallas_kernels.select.triton import ENTRIES_A_THREAD as SELECT_ENTRIES_A_THREAD
from pallas_kernels.select.triton import largest

num_scalars = tl.constexpr(NUM_SCALARS)
ENTRIES_A_THREAD = 8
# Entries of a program. With whole rows only one program would fit on a multiprocessor, which would then load, compute and
# store one after the other.
PART = 1024


def _cut(rows: Rows, settings: Settings) -> tuple[int, int]:
    """Returns a program's number of entries and warps. Selection needs an entire row in one program."""
    if settings.select:
        return rows.block, _triton.warps(rows.block, SELECT_ENTRIES_A_THREAD)
    return min(rows.block, PART), _triton.warps(min(rows.block, PART), ENTRIES_A_THREAD)


@triton.jit
def adams(g, m_prev, g_in_v, rule_ptr, bias_correction: tl.constexpr):
    """Computes AdamS's (m_t, u_t) like `rule.adams`, with the coefficients at `rule_ptr`."""
    # In order, these are b1, 1 - b1, b2, 1 - b2, eps, the bias correction's divisor of m, and its factor of v.
    m = tl.load(rule_ptr) * m_prev + tl.load(rule_ptr + 1) * g
    m_hat, m_prev_hat = m, m_prev
    if bias_correction != "none":
        m_hat = m / tl.load(rule_ptr + 5)
    if bias_correction == "momentum":
        m_prev_hat = m_prev / tl.load(rule_ptr + 5)
    v = tl.load(rule_ptr + 2) * (m_prev_hat * m_prev_hat) + tl.load(rule_ptr + 3) * (g_in_v * g_in_v)
    if bias_correction == "both":
        v = v * tl.load(rule_ptr + 6)
    return m, m_hat / (tl.sqrt(v) + tl.load(rule_ptr + 4))


@triton.jit
def apply_pass(
    packed_ptr,
    g_ptr,
    words_ptr,
    total_ptr,
    first_ptr,
    theta_ptr,
    h_ptr,
    last_ptr,
    out_ptr,
    bias_correction: tl.constexpr,
    clip_all: tl.constexpr,
    finite: tl.constexpr,
    update: tl.constexpr,
    select: tl.constexpr,
    has_theta: tl.constexpr,
    size: tl.constexpr,
    count: tl.constexpr,
    k: tl.constexpr,
    k_last: tl.constexpr,
    block: tl.constexpr,
    part: tl.constexpr,
):
    # Takes an AdamS step on the entries of this step's mask `words`, from the summed payload `total`, in which the leaf
    # begins at `first`. `h` holds the moment where the previous mask `last` is set, and off this step's mask it takes in the
    # local gradient `g`. With `update`, `out` gets the change instead of the new parameters. `last` is overwritten with this
    # step's mask, or with `select` the next step's.
    # A program updates `part` entries of one row. `packed_ptr` holds ok, scale, clip, eta and decay, then from index 5 on
    # the `Coefficients`; see `reference.pack_scalars`.
    row = tl.program_id(0) // (block // part)
    start = tl.program_id(0) % (block // part) * (part // 32)
    row_words: tl.constexpr = block // 32
    at = tile(row * block + start * 32, part // 32)
    inside = at < size

    word = row * row_words + start
    words = load_words(words_ptr, word, part // 32, size)
    last = load_words(last_ptr, word, part // 32, size)
    kept, had_m = unpack_bits(words), unpack_bits(last)
    h = tl.load(h_ptr + at, mask=inside, other=0.0)
    g = tl.load(g_ptr + at, mask=inside, other=0.0).to(tl.float32)
    if has_theta:
        theta = tl.load((theta_ptr if update else out_ptr) + at, mask=inside, other=0.0)
        x = theta.to(tl.float32)

    rank = ranks(words)  # a kept entry's place among those of its row in the payload
    if part < block:  # add the kept entries of the row's earlier parts
        row_counts = popcount(load_words(words_ptr, row * row_words, row_words, size))
        rank += tl.sum(tl.where(tl.arange(0, row_words) < start, row_counts, 0))
    kept &= rank < keeps(row, count, k, k_last)
    total = tl.load(total_ptr + tl.load(first_ptr) + row * k + rank, mask=kept, other=0.0).to(tl.float32)

    ok = tl.load(packed_ptr) > 0
    ghat = total * tl.load(packed_ptr + 1)
    clipped = tl.load(packed_ptr + 2) * ghat
    m_prev = tl.where(had_m, h, 0.0)
    m, u = adams(clipped if clip_all else ghat, m_prev, clipped, packed_ptr + 5, bias_correction)
    off_mask = semi_updated(h, g, had_m, tl.load(packed_ptr + 5), tl.load(packed_ptr + 6), finite)
    new_h = tl.where(ok, tl.where(kept, m, off_mask), h)

    eta, decay = tl.load(packed_ptr + 3), tl.load(packed_ptr + 4)
    if update:
        change = tl.where(kept, u, 0.0)
        if has_theta:
            change = decay * x + change
        # -0.0 is the one number that leaves every parameter bit-equal when added. Triton up to 3.7 makes 0.0 of the literal.
        unchanged = tl.full((1,), -(2**31), tl.int32).to(tl.float32, bitcast=True)
        out = tl.where(ok, -eta * change, unchanged).to(out_ptr.dtype.element_ty)
    else:
        decayed = x - decay * x
        new = tl.where(kept, decayed + -eta * u, decayed)
        out = tl.where(ok, new.to(theta.dtype), theta)
    tl.store(out_ptr + at, out, mask=inside)
    tl.store(h_ptr + at, new_h, mask=inside)
    if select:
        next_k = tl.load(packed_ptr + num_scalars + (row == count - 1).to(tl.int32)).to(tl.int32)
        last = words
        words = largest(off_mask, inside, next_k, key_bits=31)
    at = word + tl.arange(0, part // 32)
    tl.debug_barrier()  # every warp reads the last mask, and the first alone writes over it
    tl.store(last_ptr + at, tl.where(ok, words, last), mask=at < (size + 31) // 32)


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
    """Applies AdamS to one leaf in place, like `reference.update`, and returns (parameters or update, h, mask).

    `packed` has the step's scalars, `last` and `words` are the last and the current mask, and `total[first:]` has the sums
    of the sent entries. `h` holds the moment on `last`, and the residual elsewhere.
    """
    part, num_warps = _cut(rows, settings)
    constants: dict[str, Any] = {
        "bias_correction": settings.bias_correction,
        "clip_all": settings.clip_all,
        "finite": settings.finite,
        "update": settings.update,
        "select": settings.select,
        "has_theta": bool(theta.size),
        "size": rows.size,
        "count": rows.count,
        "k": rows.k,
        "k_last": rows.keeps_last,
        "block": rows.block,
        "part": part,
    }
    state = [h, last]
    new_h, new_last, out = _triton.call(
        apply_pass,
        "apply_pass",
        rows.count * (rows.block // part),
        [packed, g, words, total, jnp.int32(first), theta if settings.update and theta.size else None],
        [*((x.size, x.dtype) for x in state), (rows.size, dtype)],
        constants=constants,
        into=dict(enumerate(state if settings.update else [*state, theta])),
        after=after,
        num_warps=num_warps,
        registers=255 if settings.select else 96,
        interpret=interpret,
    )
    return out, new_h, new_last
