"""`bits` and `compact` in Mosaic GPU, as a JAX without Pallas' Triton backend takes them: interpreted, against NumPy.

The interpreter calls Python for each scalar, so the arrays are small. `make test-libraries` also compiles the kernels.
"""

import functools
import logging

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from pallas_kernels import _dispatch, _mosaic, _pallas, bits, compact
from pallas_kernels._rows import Rows
from pallas_kernels.bits import mosaic as bits_kernels
from pallas_kernels.compact import mosaic as compact_kernels
from tests.helpers import assert_bit_equal, long, make_mesh
from tests.pallas_kernels.reference_numpy import (
    numpy_columns,
    numpy_compact,
    numpy_pack,
    numpy_scatter,
    with_garbage,
)

pytestmark = [long, pytest.mark.skipif(jax.__version_info__ < (0, 12, 2), reason="needs JAX 0.12.2 or later")]
# One entry, a last row of one, more rows than a program has warps, a short last row that keeps less, all kept.
CUTS = [Rows(1, 32, 1), Rows(65, 64, 21, 1), Rows(5 * 64 + 13, 64, 9, 4), Rows(97, 32, 32)]
NAMED = {"implementation": "pallas", "interpret": True}


@pytest.fixture(autouse=True)
def later_jax(monkeypatch):
    monkeypatch.setattr(_pallas, "has_backend", lambda: False)


def run(op, *arrays, **static):
    return np.asarray(jax.jit(functools.partial(op, **static))(*arrays))


def test_the_interpreter_finds_a_race():
    def kernel(program, x_ref, out_ref):
        def write(i):
            out_ref[0] = x_ref[i]

        _mosaic.for_each(program, 2, write)

    with pytest.raises(jax.errors.JaxRuntimeError, match="RACE DETECTED"):
        run(lambda x: _mosaic.call(kernel, "racing", 1, [x], (1, x.dtype), None, True), np.int32([1, 2]))


@pytest.mark.parametrize(
    ("shape", "dtype"),
    [((1,), bool), ((4096,), np.int8), ((2, 4096 + 37), bool), ((3, 37), np.uint32), ((130, 32), np.int32)],
)
def test_pack_and_unpack_against_numpy(shape, dtype):
    rng = np.random.default_rng(0)
    # Of the integers some are negative, and some have no set bit in their lowest byte.
    mask = (rng.integers(-1, 2, shape) * (256 if np.dtype(dtype).itemsize > 1 else 2)).astype(dtype)
    words = run(bits.pack_rows, mask, **NAMED)
    assert_bit_equal(words, numpy_pack(mask != 0))
    assert_bit_equal(
        run(bits.unpack_rows, with_garbage(words, shape[-1]), size=shape[-1], **NAMED), mask != 0
    )


@pytest.mark.parametrize("rows", CUTS, ids=str)
@pytest.mark.parametrize(("density", "dtype"), [(0.1, jnp.float32), (0.6, jnp.bfloat16), (1.0, jnp.uint8)])
def test_compaction_ops_match_numpy(rows, density, dtype):
    """Rows have fewer set bits than they keep, or more; values are any bits, also NaNs."""
    rng = np.random.default_rng(1)
    numbers = lambda n: np.frombuffer(rng.bytes(n * np.dtype(dtype).itemsize), dtype)  # noqa: E731
    x, new, mask = numbers(rows.size), numbers(rows.kept), rng.random(rows.size) < density
    words = with_garbage(numpy_pack(mask), rows.size)
    kept = rows.block, rows.k, rows.keeps_last
    cut = {"k": rows.k, "k_last": rows.k_last, "block": rows.block, **NAMED}
    assert_bit_equal(run(compact.compact_rows, x, words, **cut), numpy_compact(x, mask, *kept))
    assert_bit_equal(run(compact.scatter_rows, x, new, words, **cut), numpy_scatter(x, new, mask, *kept))
    options = {"size": rows.size, "block": rows.block}
    columns = run(compact.index_rows, words, k=rows.k, **options, **NAMED)
    assert_bit_equal(columns, numpy_columns(mask, rows.block, rows.k))
    want = run(compact.mask_rows, columns, **options, implementation="xla")
    assert_bit_equal(run(compact.mask_rows, columns, **options, **NAMED), want)


def test_columns_behind_a_row_are_ignored():
    columns = np.int32([[0, 31, 32, 2**31 - 1], [7, 8, 40, 65535]])
    assert run(compact.mask_rows, columns, size=40, block=32, **NAMED).tolist() == [1 | 1 << 31, 1 << 7]


def test_nothing_is_written_behind_the_result():
    rows, full = Rows(70, 32, 5, 2), np.full(3, 0xFFFFFFFF, np.uint32)
    for kernel, arrays, static, size, dtype in [
        (compact_kernels.compact, [np.ones(70, np.float32), full], {"rows": rows}, rows.kept, np.float32),
        (compact_kernels.indices, [full * 0], {"rows": rows}, rows.kept, np.uint16),
        (compact_kernels.mask, [np.uint16([0, 1, 2, 3, 4] * 3)], {"rows": rows}, 3, np.uint32),
        (bits_kernels.pack, [np.ones(70, bool)], {}, 3, np.uint32),
        (bits_kernels.unpack, [full * 0], {"size": 70}, 70, bool),
    ]:
        before = np.full(size + 40, 77).astype(dtype)
        after = np.asarray(kernel(*arrays, **static, into=before, interpret=True))
        assert (after[:size] != before[:size]).all() and (after[size:] == before[size:]).all(), kernel


@pytest.mark.parametrize(
    ("kind", "capability", "is_kernel"),
    [
        ("NVIDIA GH200 120GB", None, True),
        ("any", 9.0, True),
        ("NVIDIA A100", None, False),
        ("any", 12.0, False),
    ],
)
def test_other_cards_than_hopper_get_plain_jax(kind, capability, is_kernel, monkeypatch, caplog):
    monkeypatch.setattr(_dispatch, "capability", lambda: capability)
    _dispatch._log_fallback.cache_clear()
    device = jax.sharding.AbstractDevice(kind, 132, "gpu")
    mesh = jax.sharding.AbstractMesh((1,), ("one",), abstract_device=device)
    with jax.sharding.use_abstract_mesh(mesh), caplog.at_level(logging.WARNING, logger="pallas_kernels"):
        traced = jax.jit(lambda x: compact.index_rows(x, 64, 3)).trace(np.zeros(2, np.uint32))
        text = traced.lower(lowering_platforms=("cuda",)).as_text()
    assert ("mosaic_gpu" in text) == is_kernel
    assert ("compute capability 9.0 only" in caplog.text) != is_kernel


def test_kernels_type_check_under_check_vma():
    """A kernel and its plain form must have one type, on a CPU too. The one that writes in place gives way."""

    def body(x, shared):
        words = bits.pack_rows(x > 0)
        again = compact.mask_rows(compact.index_rows(words, 40, 40), 40)
        kept = compact.compact_rows(x, again, 40)
        return compact.scatter_rows(x, kept + 1, again, 40), bits.unpack_rows(shared, 40)

    specs = jax.P("data"), jax.P()
    mapped = jax.jit(jax.shard_map(body, mesh=make_mesh(2), in_specs=specs, out_specs=specs))
    x, shared = np.arange(80, dtype=np.float32) % 3, np.uint32([1, 0])
    assert_bit_equal(np.asarray(mapped(x, shared)[0]), x + (x > 0))
    assert mapped.trace(x, shared).lower(lowering_platforms=("cuda",)).as_text().count("@mosaic_gpu") == 5


def test_a_cpu_runs_plain_jax():
    assert jax.vmap(bits.pack_rows)(np.ones((2, 5), bool)).tolist() == [[31], [31]]
    assert compact.scatter_rows(np.zeros(3, np.float32), np.float32([5]), np.uint32([2]), 1).tolist() == [
        0,
        5,
        0,
    ]
