"""Bytes on the wire: the closed form against collectives in the jaxpr, to the byte, and in compiled code."""

import functools
import itertools
import math
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec

import scape_jax
from _scape_common.collectives import low_latency
from scape_jax._core.collectives import all_reduce_sum
from scape_jax._scape.options import ScapeOptions
from tests.helpers import make_mesh
from tests.scape_jax.side_by_side import SHAPES, specs_of

ALL_SHAPES = SHAPES | {"b": (5, 64), "large": (65, 64)}
PARAMS = {path: jax.ShapeDtypeStruct(shape, jnp.float32) for path, shape in ALL_SHAPES.items()}


def mapped(tx: Any, num_workers: int, params: dict, **extra: Any) -> tuple[Any, tuple]:
    """(the update of all workers under shard_map, the shapes of its arguments)."""
    shard_map = functools.partial(jax.shard_map, mesh=make_mesh(num_workers), check_vma=False)
    whole = PartitionSpec()
    specs = specs_of(tx, params, num_workers)
    state = jax.eval_shape(shard_map(tx.init, in_specs=whole, out_specs=specs), params)
    update = functools.partial(tx.update, **extra)
    update = shard_map(update, in_specs=(whole, specs, whole), out_specs=(whole, specs))
    return update, (params, state, params)


def scape(**options: Any) -> Any:
    return scape_jax.scape(
        1e-3, **{"axis_name": "data", "block_size": 64, "density": 0.1, "rule": "paper"} | options
    )


COMBINATIONS = [
    dict(),
    dict(codec="bitmap", payload_dtype=jnp.bfloat16),
    dict(codec="index", block_size="leaf"),
    dict(codec="bitmap", block_size="leaf", density=0.02),
    dict(codec="index", payload_dtype=jnp.bfloat16, density=0.02, block_size=32),
    dict(codec="auto", density=0.5, dense=lambda path: path == "a"),
    dict(codec="auto", block_size="leaf", density=0.01),
    dict(codec="bitmap", density_warmup_steps=7),
    dict(codec="index", density_warmup_steps=7, payload_dtype=jnp.bfloat16),
    dict(codec="index", density_warmup_steps=9, block_size="leaf"),
    dict(density=1.0),
]


@pytest.mark.sampled
@pytest.mark.parametrize(("options", "num_workers"), list(zip(COMBINATIONS, itertools.cycle([8, 2]))))
def test_closed_form_equals_the_jaxpr_at_every_level(num_workers: int, options: dict) -> None:
    """JAX writes the one psum of a tuple as one equation a part; XLA makes one all-reduce of them (below).

    One all-gather a step; only a warm-up level under the index codec gathers a bitmap as well.
    """
    tx = scape(**options)
    update, arguments = mapped(tx, num_workers, PARAMS)
    warmup = options.get("density_warmup_steps", 0)
    densities = ScapeOptions(rule="paper", **options).densities
    last, seen = tx.final_level, set()
    for t in range(1, warmup + 3):
        level = densities.index_after(t - 1)
        if level in seen:
            continue
        seen.add(level)
        found = scape_jax.collective_operand_bytes(update, *arguments, level=level)
        closed = tx.wire(PARAMS, num_workers=num_workers, step=t)
        assert found["all_reduce"] == closed.all_reduce_operand
        assert found["all_gather"] == closed.all_gather_operand
        # A dense step hands the leaves over as they are; all others send one vector, bfloat16 ones two numbers beside it.
        bundled = 1 + (jnp.dtype(options.get("payload_dtype", jnp.float32)) == jnp.bfloat16)
        assert found["num_all_reduce"] == (bundled if level > 0 else len(PARAMS) + 1)
        both = options.get("codec") == "index" and 0 < level < last
        assert found["num_all_gather"] == (0 if last == 0 else 2 if both else 1)
    assert len(seen) >= min(last + 1, 3 if warmup else 1) and last in seen
    assert tx.wire(PARAMS, num_workers=num_workers, step=None) == tx.wire(
        PARAMS, num_workers=num_workers, step=warmup + 2
    )


@pytest.mark.parametrize("num_workers", [8, pytest.param(2, marks=pytest.mark.long)])
@pytest.mark.parametrize(
    ("method", "options"),
    [
        ("adams", dict()),
        ("adamw", dict(payload_dtype=jnp.bfloat16)),
        ("topk", dict(density=0.1, block_size=64)),
        ("demo", dict(density=0.1, block_size=64)),
        ("demo", dict(density=0.02, payload_dtype=jnp.bfloat16)),
        ("sparseloco", dict(density=0.1, block_size=64)),
        ("distributed_lion", dict()),
        ("onebit", dict(block_size=64)),
        ("onebit", dict(density=0.5, block_size=64, dense=lambda path: path == "b")),
    ],
)
def test_baselines_closed_form_equals_the_jaxpr(num_workers: int, method: str, options: dict) -> None:
    tx = getattr(scape_jax, method)(1e-3, axis_name="data", **options)
    update, arguments = mapped(tx, num_workers, PARAMS)
    found = scape_jax.collective_operand_bytes(update, *arguments)
    closed = tx.wire(PARAMS, num_workers=num_workers, step=3)
    assert found["all_reduce"] == closed.all_reduce_operand
    assert found["all_gather"] == closed.all_gather_operand
    assert found["reduce_scatter"] == closed.reduce_scatter_operand
    dense = {"topk": len(PARAMS) - 4, "demo": 1, "sparseloco": 1, "onebit": 0, "distributed_lion": 1}
    assert found["num_all_reduce"] == dense.get(method, len(PARAMS)) + 1
    assert found["num_all_gather"] == (1 if closed.all_gather_operand else 0)


def test_onebit_bytes_match_at_every_warm_up_level() -> None:
    """Signs of a row's entries in turn and its scale, to its owner and back, for 6 rows in all: 2 for each owner. With them
    go the flags of 6 rows and 256 columns: 3 words for each owner.
    """
    tx = scape_jax.onebit(1e-3, 0.25, axis_name="data", block_size=256, density_warmup_steps=4)
    params = {"w": jax.ShapeDtypeStruct((6, 256), jnp.float32)}
    update, arguments = mapped(tx, 4, params)
    for step, turns in enumerate((1, 1, 2, 2, 4, 4), start=1):
        closed = tx.wire(params, num_workers=4, step=step)
        found = scape_jax.collective_operand_bytes(update, *arguments, level=int(math.log2(turns)))
        of_owner = 2 * (256 // turns // 8 + 4) + 3 * 4
        assert found["all_gather"] == closed.all_gather_operand == of_owner
        assert found["reduce_scatter"] == closed.reduce_scatter_operand == 4 * of_owner
        assert found["all_reduce"] == closed.all_reduce_operand == 16
        assert closed.values_bytes == 3 * (closed.all_gather_operand + closed.reduce_scatter_operand // 4)
    assert tx.wire(params, num_workers=4, step=None) == closed


def test_chunked_messages_match_hand_counts() -> None:
    """Two chunks of 64 x 64 and a bias of 48 entries, all sent where k is more: indices of 12 bits, as published."""
    params = {
        path: jax.ShapeDtypeStruct(shape, jnp.float32) for path, shape in (("w", (64, 128)), ("b", (48,)))
    }
    of = functools.partial(scape_jax.wire_bytes, params, num_workers=4)
    assert of(method="demo").all_gather_operand == (64 + 32) * 4 + 96 * 12 // 8
    assert of(method="demo", payload_dtype=jnp.bfloat16).all_gather_operand == (64 + 32) * 2 + 96 * 12 // 8
    assert of(method="sparseloco").all_gather_operand == (128 + 48) * 2 // 8 + 176 * 12 // 8 + 2 * 8
    assert of(method="sparseloco").all_reduce_operand == 16


def hand_counted(num_workers: int) -> tuple[int, int]:
    """(all-reduce, all-gather) operand bytes of SHAPES at d = .1, B = 64, float32 values and bitmaps.

    703 = 10 rows of 64 (6 kept) and one of 63 (6); 99 = a row of 64 (6) and one of 35 (4); 214 are dense.
    """
    owned = math.ceil(11 / num_workers) + math.ceil(2 / num_workers)
    return (11 * 6 + 10 + 70 + 128 + 15 + 1) * 4 + 8, owned * 64 // 8


@pytest.mark.sampled
@pytest.mark.parametrize("num_workers", [2, 8])
def test_compiled_step_sends_what_was_counted_by_hand(num_workers: int) -> None:
    """Read from the optimised HLO: ONE all-reduce, ONE all-gather; XLA neither drops, doubles nor widens."""
    tx = scape(codec="bitmap")
    params = {path: PARAMS[path] for path in SHAPES}
    reduce, gather = hand_counted(num_workers)
    closed = tx.wire(params, num_workers=num_workers, step=None)
    assert (closed.all_reduce_operand, closed.all_gather_operand) == (reduce, gather)
    update, arguments = mapped(tx, num_workers, params, level=tx.final_level)
    text = jax.jit(update).lower(*arguments).compile().as_text()
    assert result_bytes(text, "all-reduce") == [reduce]
    assert result_bytes(text, "all-gather") == [gather * num_workers]


@pytest.mark.long
@pytest.mark.parametrize(("num_workers", "is_large"), [(2, True), (8, False), (8, True)])
def test_compiled_bfloat16_is_not_widened_on_cpus(num_workers: int, is_large: bool, monkeypatch) -> None:
    """XLA makes float32 of a bfloat16 all-reduce there. In parts it sends what a ring all-reduce would, and 8 bytes."""
    if is_large:
        monkeypatch.setattr(low_latency, "_DIRECT_BYTES", 0)
    tx = scape(codec="bitmap", payload_dtype=jnp.bfloat16)
    params = {path: PARAMS[path] for path in SHAPES}
    update, arguments = mapped(tx, num_workers, params, level=tx.final_level)
    text = jax.jit(update).lower(*arguments).compile().as_text()
    _, gather = hand_counted(num_workers)
    entries = (tx.wire(params, num_workers=num_workers, step=None).all_reduce_operand - 8) // 2
    whole = 2 * -(-entries // num_workers) * num_workers
    # A large all-to-all is a swap in pairs with each of the others, of a part in whole words (gloo.py).
    swaps = [4 * -(-whole // num_workers // 4)] * (num_workers - 1) if is_large else []
    assert sorted(result_bytes(text, "all-reduce")) == [8, *swaps]
    assert result_bytes(text, "all-to-all") == ([] if is_large else [whole])
    assert sorted(result_bytes(text, "all-gather")) == sorted([whole, gather * num_workers])


@pytest.mark.parametrize("num_workers", [2, 8])
def test_sum_in_parts_rounds_once(num_workers: int) -> None:
    """The sum equals NumPy's of the bfloat16 numbers in float32, also for shapes that do not divide."""
    rng = np.random.default_rng(0)
    tree = {
        k: rng.standard_normal((num_workers, *shape))
        for k, shape in {"a": (3, 5), "b": (), "c": (7,)}.items()
    }
    tree = {k: jnp.asarray(x, jnp.float32 if k == "c" else jnp.bfloat16) for k, x in tree.items()}

    def local(tree):
        return all_reduce_sum(jax.tree.map(lambda x: x[0], tree), "data")

    for typed in (False, True):
        specs = {"in_specs": PartitionSpec("data"), "out_specs": PartitionSpec(), "check_vma": typed}
        found = jax.jit(jax.shard_map(local, mesh=make_mesh(num_workers), **specs))(tree)
        for k, x in tree.items():
            assert found[k].dtype == x.dtype
            want = np.asarray(x, np.float32).sum(axis=0)
            if k == "c":
                np.testing.assert_allclose(found[k], want, rtol=1e-5, atol=1e-6)
            else:
                np.testing.assert_array_equal(found[k], want.astype(x.dtype))


def result_bytes(hlo: str, op: str) -> list[int]:
    """Bytes of the result of each such instruction; of an all-reduce that is what a worker puts in."""
    sizes = {"f32": 4, "u32": 4, "bf16": 2, "u16": 2}
    out = []
    for result in re.findall(rf"= (.*?) {op}(?:-start)?\(", hlo):
        shapes = re.findall(r"(\w+)\[([\d,]*)\]", result)
        out.append(sum(sizes[t] * math.prod(int(d) for d in dims.split(",") if d) for t, dims in shapes))
    return out


BIG = {"w": jax.ShapeDtypeStruct((4096 * 64, 4096), jnp.float32)}


@pytest.mark.parametrize("num_workers", [8, 64])
@pytest.mark.parametrize(("codec", "ratio"), [("index", 80), ("bitmap", 39), ("auto", 80)])
def test_times_fewer_bytes_than_dense_at_density_01(codec: str, ratio: int, num_workers: int) -> None:
    """2dP 4 (W-1)/W values and 2dP or P/8 bytes of mask, against 2P 4 (W-1)/W."""
    sent = scape_jax.wire_bytes(BIG, num_workers=num_workers, density=0.01, rule="paper", codec=codec)
    assert round(sent.ratio) == ratio
    if codec == "bitmap":
        assert round(100 * sent.mask_bytes / sent.total_bytes) == 61


@pytest.mark.parametrize(
    ("density", "codec"), [(0.05, "index"), (0.0625 - 1 / 4096, "index"), (0.07, "bitmap"), (0.1, "bitmap")]
)
def test_auto_takes_the_cheaper_codec(density: float, codec: str) -> None:
    """Break-even at 1/16."""
    auto, named = (
        scape_jax.wire_bytes(BIG, num_workers=8, density=density, codec=c) for c in ("auto", codec)
    )
    assert auto == named


def test_ring_formulas_by_hand() -> None:
    """W = 4, one leaf of 64 rows of 4096 at d = 1/32: 128 kept a row, no dense leaf, two control numbers."""
    params = {"w": jax.ShapeDtypeStruct((64, 4096), jnp.float32)}
    sent = scape_jax.wire_bytes(params, num_workers=4, rule="paper", density=1 / 32)
    assert sent.all_reduce_operand == 64 * 128 * 4 + 8
    assert sent.values_bytes == 2 * 3 * (64 * 128 * 4) // 4
    assert sent.dense_bytes == 2 * 3 * 8 // 4
    assert sent.all_gather_operand == 16 * 128 * 2
    assert sent.mask_bytes == 3 * 16 * 128 * 2
    assert sent.dense_total_bytes == 2 * 3 * (64 * 4096 * 4) // 4
    assert sent.total_bytes == sent.values_bytes + sent.mask_bytes + sent.dense_bytes
    assert sent.density == 1 / 32
    assert sent.ratio == sent.dense_total_bytes / sent.total_bytes
    narrow = scape_jax.wire_bytes(
        params, num_workers=4, rule="paper", density=1 / 32, payload_dtype=jnp.bfloat16
    )
    assert (2 * narrow.values_bytes, narrow.mask_bytes) == (sent.values_bytes, sent.mask_bytes)
    assert (
        scape_jax.wire_bytes(params, num_workers=4, rule="paper", step=1).all_reduce_operand
        == 64 * 4096 * 4 + 8
    )


def test_the_default_rule_by_hand() -> None:
    """The same leaf has 8192 windows. Each of 4 owners gets 128 blocks of 17 bytes, and selects 2048 offsets of 5 bits."""
    params = {"w": jax.ShapeDtypeStruct((64, 4096), jnp.float32)}
    late, first = (scape_jax.wire_bytes(params, num_workers=4, density=1 / 32, step=t) for t in (None, 1))
    values = 6 * 128 * 17 + 3 * 128 * 4  # with the agreements, which only the all-gather has
    assert (late.values_bytes, late.mask_bytes, late.dense_bytes) == (values, 3 * 2048 * 5 // 8, 6 * 16)
    assert (first.values_bytes, first.dense_bytes, first.density) == (32 * late.values_bytes, 6 * 16, 1)


def test_one_worker_sends_nothing() -> None:
    for method in ("scape", "all_reduce", "topk", "demo", "sparseloco", "onebit", "distributed_lion"):
        assert scape_jax.wire_bytes(BIG, num_workers=1, method=method).total_bytes == 0
    assert np.isinf(scape_jax.wire_bytes(BIG, num_workers=1).ratio)
