"""The operations on rows against NumPy, each in every form that runs here: plain JAX, and the Triton kernels interpreted.

Bit for bit, because none of them computes with a value. Buffers that a kernel writes are longer than what it should
write, and so are those it reads: the rest must stay as it was and have no influence. A negative position would wrap
around into that rest.
"""

import functools
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from pallas_kernels import _triton, compact, select
from pallas_kernels._rows import Rows
from tests.helpers import assert_bit_equal, long
from tests.pallas_kernels.reference_numpy import (
    numpy_columns,
    numpy_pack,
    numpy_scatter,
    numpy_select,
    numpy_unpack,
    with_garbage,
)
from tests.pallas_kernels.triton_on_cpu import needs_triton

FORMS = {"xla": {"implementation": "xla"}} | {
    name: {"implementation": name, "interpret": True} for name in ("triton", "pallas")
}
# Mosaic's interpreter is too slow for these tests, and test_mosaic.py calls some of them with small arrays.
every_form = pytest.mark.parametrize("form", ["xla", pytest.param("triton", marks=needs_triton)])
B = 64
# Entries and what each row keeps: one row, a full row, one more, a short last row that keeps less, all.
CUTS = [
    Rows(1, B, 1),
    Rows(B - 1, B, 7),
    Rows(B, B, B),
    Rows(B + 1, B, 21, 1),
    Rows(3 * B + 13, B, 21, 4),
    Rows(2 * B + 33, B, B),
]
SPECIAL_BITS = [0, 1, 0x00400000, 0x007F0000, 0x00800000, 0x7F7F0000, 0x7F800000, 0x7F810000, 0x7FC00000]
SENTINELS = 70  # more than a row

few = settings(max_examples=12)
many_rows = st.sampled_from(CUTS[3:])


@functools.cache
def jitted(op, form, **static):
    return jax.jit(functools.partial(op, **static, **FORMS[form]))


def in_plain_jax(op, *arrays, **static):
    return np.asarray(jitted(op, "xla", **static)(*arrays))


def as_dtype(x: np.ndarray, dtype) -> np.ndarray:
    """Bit patterns: bfloat16 is the upper half of a float32, so NaN, infinities, zeros and denormals stay such."""
    if dtype == jnp.float32:
        return x
    return (x.view(np.uint32) >> 16).astype(np.uint16).view(jnp.bfloat16)


@st.composite
def leaves(draw, size, dtype=jnp.float32):
    """Any bits, few values (ties), one value, or special ones."""
    kind = draw(st.sampled_from(("bits", "ties", "equal", "special")))
    if kind == "bits":
        bits = draw(hnp.arrays(np.uint32, size))
    else:
        pool = {
            "ties": [0x3F800000, 0xBF800000, 0, 0x80000000],
            "equal": [draw(st.integers(0, 2**32 - 1))],
            "special": SPECIAL_BITS,
        }[kind]
        bits = np.array(pool, np.uint32)[
            draw(hnp.arrays(np.int8, size, elements=st.integers(0, len(pool) - 1)))
        ]
        if kind == "special":
            bits = bits | (draw(hnp.arrays(bool, size)).astype(np.uint32) << 31)
    return as_dtype(bits.view(np.float32), dtype)


def exact_mask(rows, rng):
    """Random bits, as many in each row as it keeps."""
    mask = np.zeros(rows.size, bool)
    for row in range(rows.count):
        part = mask[row * rows.block : (row + 1) * rows.block]
        part[rng.permutation(part.size)[: rows.keeps_last if row == rows.count - 1 else rows.k]] = True
    return mask


@st.composite
def masks(draw, rows):
    """Exactly what each row keeps, or any number of bits; with garbage in the pad bits."""
    if draw(st.booleans()):
        mask = draw(hnp.arrays(bool, rows.size))
    else:
        mask = exact_mask(rows, np.random.default_rng(draw(st.integers(0, 2**32 - 1))))
    return mask, with_garbage(numpy_pack(mask), rows.size, draw(st.integers(0, 2**32 - 1)))


def wide(x: np.ndarray, fill) -> np.ndarray:
    """x with entries behind it that no kernel may read or write."""
    return np.concatenate([x, np.full((SENTINELS,), fill, x.dtype)])


@long
@every_form
@few
@given(
    data=st.data(),
    rows=st.sampled_from([*CUTS, Rows(B + 1, B, 0)]),
    dtype=st.sampled_from((jnp.float32, jnp.bfloat16)),
)
def test_select_against_numpy(form, data, rows, dtype):
    x = data.draw(leaves(rows.size, dtype))
    want = selected(x, [rows.k] * (rows.count - 1) + [rows.keeps_last], B)
    assert_bit_equal(np.asarray(jitted(select.select_rows, form, **cut_of(rows))(x)), numpy_pack(want))


def selected(x, k, block):
    grid = np.full((-(-x.size // block), block), np.nan, np.float32)
    grid.reshape(-1)[: x.size] = x.astype(np.float32)
    return numpy_select(grid, k).reshape(-1)[: x.size]


@every_form
@long
def test_select_of_float16_against_numpy(form):
    """Infinity and NaN have other bits there."""
    x = np.random.default_rng(3).standard_normal(2 * B + 33).astype(np.float16)
    x[::5], x[1::7] = np.nan, -np.inf
    got = jitted(select.select_rows, form, k=21, k_last=13, block=B)(x)
    assert_bit_equal(np.asarray(got), numpy_pack(selected(x, [21, 21, 13], B)))


@long
@every_form
def test_select_at_the_default_block_against_numpy(form):
    """k odd; equal rows, normal ones, a short last row."""
    x = np.random.default_rng(0).standard_normal(2 * 4096 + 100).astype(np.float32)
    x[:4096] = -0.25
    got = jitted(select.select_rows, form, k=705, k_last=17)(x)
    assert_bit_equal(np.asarray(got), numpy_pack(selected(x, [705, 705, 17], 4096)))


@long
@few
@given(st.data(), many_rows)
def test_columns_and_back_against_numpy(data, rows):
    mask, words = data.draw(masks(rows))
    columns = in_plain_jax(compact.index_rows, words, size=rows.size, k=rows.k, block=rows.block)
    assert_bit_equal(columns, numpy_columns(mask, rows.block, rows.k))
    back = in_plain_jax(compact.mask_rows, columns, size=rows.size, block=rows.block)
    assert_bit_equal(back, numpy_first(mask, rows))


def cut_of(rows):
    return {"k": rows.k, "k_last": rows.k_last, "block": rows.block}


def numpy_first(mask, rows):
    """The packed mask of the first k set bits of each row."""
    ones = np.ones(rows.count * rows.k, bool)
    return numpy_pack(numpy_scatter(np.zeros(rows.size, bool), ones, mask, rows.block, rows.k, rows.k))


@long
@every_form
def test_bfloat16_round_trips_at_the_default_block(form):
    """The whole way at once: select, columns and back."""
    x = as_dtype(np.random.default_rng(1).standard_normal(4096 + 100).astype(np.float32), jnp.bfloat16)
    cut = {"k": 705, "k_last": 17, "block": 4096}
    words = np.asarray(jitted(select.select_rows, form, **cut)(x))
    assert numpy_unpack(words, x.size).sum() == 722
    columns = in_plain_jax(compact.index_rows, words, size=x.size, k=705)
    assert_bit_equal(in_plain_jax(compact.mask_rows, columns, size=x.size), words)


@needs_triton
@pytest.mark.parametrize("rows", CUTS[3:5], ids=str)
def test_select_stays_inside_its_buffers(rows):
    """What lies behind x would be selected before all else."""
    x = np.random.default_rng(0).standard_normal(rows.size).astype(np.float32)
    mask = selected(x, [rows.k] * (rows.count - 1) + [rows.keeps_last], rows.block)
    into = np.full(rows.words + SENTINELS, 7, np.uint32)
    with mock.patch.object(_triton, "call", functools.partial(_triton.call, into={0: into})):
        got = _triton.lazy_kernel("select", "select_words")(wide(x, np.inf), rows=rows, interpret=True)
    assert_bit_equal(np.asarray(got), wide(numpy_pack(mask), 7))
