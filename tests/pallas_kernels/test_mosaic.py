"""The kernels in Mosaic GPU, interpreted, against NumPy.

The interpreter calls Python for each scalar, so the arrays are small. tests/gpu_compile also compiles the kernels.
"""

import functools
import logging

import jax
import numpy as np
import pytest

from pallas_kernels import _dispatch, _mosaic, _triton, compact, select
from pallas_kernels._rows import Rows
from scripts.gpu._calls import OPS
from tests.helpers import assert_bit_equal, long, make_mesh
from tests.pallas_kernels import test_apply_pass, test_moment_pass
from tests.pallas_kernels.reference_numpy import (
    numpy_columns,
    numpy_pack,
    with_garbage,
)

# More rows than a program has warps and a short last one that keeps less, one entry, a last row of one, all kept.
CUTS = [Rows(5 * 64 + 13, 64, 9, 4), Rows(1, 32, 1), Rows(65, 64, 21, 1), Rows(97, 32, 32)]
NAMED = {"implementation": "pallas", "interpret": True}


def run(op, *arrays, **static):
    return np.asarray(jax.jit(functools.partial(op, **static))(*arrays))


@long
@pytest.mark.parametrize(("stride", "message"), [(0, "RACE DETECTED"), (1, "Out-of-bounds")])
def test_the_interpreter_finds_a_race_and_a_write_behind_the_result(stride, message):
    def kernel(program, x_ref, out_ref):
        def write(i):
            out_ref[i * stride] = x_ref[i]

        _mosaic.for_each(program, 2, write)

    with pytest.raises(jax.errors.JaxRuntimeError, match=message):
        run(lambda x: _mosaic.call(kernel, "faulty", 1, [x], (1, x.dtype), True), np.int32([1, 2]))


@pytest.mark.sampled
@pytest.mark.parametrize("rows", CUTS, ids=str)
@pytest.mark.parametrize("density", [0.1, 0.6, 1.0])
def test_compaction_ops_match_numpy(rows, density):
    """Rows have fewer set bits than they keep, or more."""
    mask = np.random.default_rng(1).random(rows.size) < density
    words = with_garbage(numpy_pack(mask), rows.size)
    options = {"size": rows.size, "block": rows.block}
    columns = run(compact.index_rows, words, k=rows.k, **options, **NAMED)
    assert_bit_equal(columns, numpy_columns(mask, rows.block, rows.k))
    want = run(compact.mask_rows, columns, **options, implementation="xla")
    assert_bit_equal(run(compact.mask_rows, columns, **options, **NAMED), want)


@pytest.mark.sampled
@pytest.mark.parametrize("size", [13, 4096 + 37])
def test_packing_matches_plain_jax(size):
    """Less than a tile, and more."""
    x, cut = np.random.default_rng(0).standard_normal(size, np.float32), {"k": 9, "block": 64}
    assert_bit_equal(
        *(run(select.select_rows, x, **cut, **how) for how in (NAMED, {"implementation": "xla"}))
    )


@pytest.mark.sampled
@pytest.mark.parametrize("density", [0.05, 0.6])
def test_the_passes_match_numpy(density):
    rows = CUTS[0]
    had_m, mask = np.random.default_rng(0).random((2, rows.size)) < density
    test_apply_pass.check("pallas", rows, {}, had_m, mask, words=with_garbage(numpy_pack(mask), rows.size))
    test_moment_pass.test_the_payload_lies_between_its_neighbours(rows, round(1 / density), "pallas")


@long
def test_the_next_masks_match_numpy():
    test_apply_pass.test_fused_selection_matches_reference("pallas", ok=1)
    test_moment_pass.test_a_dropped_gradient_wins_no_place_in_the_next_mask("pallas")


@long
@pytest.mark.parametrize("name", ["moment_pass", "select_moment", "apply_pass"])
def test_the_default_without_jax_triton_is_mosaic(name, monkeypatch):
    monkeypatch.setattr(_triton, "unavailable_reason", lambda: "it needs jax-triton")
    call = OPS[name].calls["odd_tail"]
    traced = jax.jit(functools.partial(OPS[name].function, **call.static)).trace(*call.arrays)
    assert traced.lower(lowering_platforms=("cuda",)).as_text().count("@mosaic_gpu") == 1


def test_columns_behind_a_row_are_ignored():
    columns = np.int32([[0, 31, 32, 2**31 - 1], [7, 8, 40, 65535]])
    assert run(compact.mask_rows, columns, size=40, block=32, **NAMED).tolist() == [1 | 1 << 31, 1 << 7]


@long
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


@long
def test_kernels_type_check_under_check_vma():
    """A kernel and its plain form must have one type, and a CPU runs the plain one."""

    def round_trip(words):
        return compact.mask_rows(compact.index_rows(words, 40, 40), 40)

    specs = jax.P("data"), jax.P()
    mapped = jax.jit(
        jax.shard_map(
            lambda *x: tuple(map(round_trip, x)), mesh=make_mesh(2), in_specs=specs, out_specs=specs
        )
    )
    masks = np.uint32([5, 1, 7, 2]), np.uint32([1, 0])
    assert_bit_equal(mapped(*masks), masks)
    assert mapped.trace(*masks).lower(lowering_platforms=("cuda",)).as_text().count("@mosaic_gpu") == 4
