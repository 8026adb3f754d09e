"""The second half of a step against NumPy in float64, in every form that runs here; a skipped step bit for bit."""

import functools

import jax.numpy as jnp
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from _scape_common.adams import coefficients
from pallas_kernels import _triton
from pallas_kernels import apply_pass as op
from pallas_kernels._rows import Rows
from tests.helpers import assert_bit_equal, assert_close
from tests.pallas_kernels.reference_numpy import numpy_pack, numpy_scatter
from tests.pallas_kernels.test_rows import (
    CUTS,
    B,
    cut_of,
    every_form,
    exact_mask,
    jitted,
    leaves,
    masks,
    wide,
)
from tests.pallas_kernels.triton_on_cpu import needs_triton

NUMBERS = {
    "scale": 0.25,
    "clip": 0.5,
    "eta": 0.1,
    "decay": 0.01,
    "step": 3.0,
    "b1": 0.9,
    "b2": 0.95,
    "eps": 1e-8,
}
# What is static in a step; together every branch of the rule and every kind of buffer.
SETTINGS = {
    "parameters": {},
    "literal": {"bias_correction": "none", "clip_all": False},
    "momentum": {"bias_correction": "momentum"},
    "update": {"update_dtype": "float32"},
    "bare update": {"update_dtype": "bfloat16", "theta": None, "bias_correction": "none"},
    "bfloat16": {"theta": jnp.bfloat16, "g": jnp.bfloat16},
}


def arrays_of(rows, seed, theta=jnp.float32, g=jnp.float32, **_):
    """theta, h, g and total of one leaf; total starts at 5."""
    rng = np.random.default_rng(seed)
    draw = lambda n, dtype=np.float32: rng.standard_normal(n).astype(np.float32).astype(dtype)  # noqa: E731
    return {
        "theta": None if theta is None else draw(rows.size, theta),
        "h": draw(rows.size),
        "g": draw(rows.size, g),
        "total": draw(5 + rows.kept + 3),
    }


def call(theta, h, g, last, words, total, ok, numbers, *, rows, static, **options):
    cut = cut_of(rows)
    rule = coefficients(numbers["step"], **{name: numbers[name] for name in ("b1", "b2", "eps")})
    first_four = {name: numbers[name] for name in ("scale", "clip", "eta", "decay")}
    scalars = op.Scalars(ok=ok, rule=rule, **first_four)
    settings = {name: x for name, x in static if name not in ("theta", "g")}
    k = cut.pop("k")
    return op.apply_pass(theta, h, g, last, words, total, k, scalars, first=5, **cut, **settings, **options)


def run(form, rows, static, arrays, last, words, ok):
    function = jitted(call, form, rows=rows, static=tuple(static.items()))
    numbers = {name: np.float32(x) for name, x in NUMBERS.items()}
    a = arrays
    return function(a["theta"], a["h"], a["g"], last, words, a["total"], np.float32(ok), numbers)


def numpy_step(arrays, had_m, mask, rows, bias_correction="both", clip_all=True, **static):
    """(parameters or update, h) in float64, from the paper's lines."""
    a, n = {k: None if x is None else x.astype(np.float64) for k, x in arrays.items()}, NUMBERS
    cut = (rows.block, rows.k, rows.keeps_last)
    there = a["total"][5 : 5 + rows.kept]
    kept = numpy_scatter(np.zeros(rows.size, bool), np.ones(rows.kept, bool), mask, *cut)
    ghat = numpy_scatter(np.zeros(rows.size), there, mask, *cut) * n["scale"]
    m_prev, e = np.where(had_m, a["h"], 0), np.where(had_m, 0, a["h"])
    clipped = n["clip"] * ghat
    m = n["b1"] * m_prev + (1 - n["b1"]) * (clipped if clip_all else ghat)
    first, second = 1 - n["b1"] ** n["step"], 1 - n["b2"] ** n["step"]
    m_hat = m if bias_correction == "none" else m / first
    in_root = m_prev / first if bias_correction == "momentum" else m_prev
    v = n["b2"] * in_root**2 + (1 - n["b2"]) * clipped**2
    u = m_hat / (np.sqrt(v / second if bias_correction == "both" else v) + n["eps"])
    h = np.where(kept, m, n["b1"] * m_prev + (1 - n["b1"]) * a["g"] + e)
    theta = 0 if a["theta"] is None else a["theta"]
    if "update_dtype" in static:
        return -n["eta"] * (np.where(kept, u, 0) + n["decay"] * theta), h
    return theta - n["decay"] * theta - n["eta"] * np.where(kept, u, 0), h


def some_masks(rows, seed=0):
    """The last mask with any number of bits, this one with exactly k in each row."""
    rng = np.random.default_rng(seed)
    return rng.random(rows.size) < 0.4, exact_mask(rows, rng)


def check(form, rows, static, had_m, mask, seed=0, words=None):
    arrays = arrays_of(rows, seed, **static)
    words = numpy_pack(mask) if words is None else words
    got = run(form, rows, static, arrays, numpy_pack(had_m), words, 1)
    out, h = numpy_step(arrays, had_m, mask, rows, **static)
    kind = "bf16" if got.out.dtype == jnp.bfloat16 else "f32"
    # Sums of a few float32 terms that may cancel.
    assert_close(got.out, out, kind, terms=16, dtype=got.out.dtype)
    assert_close(got.h, h, terms=16, dtype=jnp.float32)
    assert_bit_equal(np.asarray(got.last), numpy_pack(mask))


@pytest.mark.sampled
@every_form
@pytest.mark.parametrize(
    ("name", "rows"),
    [
        *((name, CUTS[4]) for name in SETTINGS),  # several rows with a short last one
        *(("parameters", rows) for rows in CUTS[:4] + CUTS[5:]),
        pytest.param("parameters", Rows(2 * 4096 + 100, 4096, 705, 17), marks=pytest.mark.long),
    ],
    ids=str,
)
def test_step_matches_reference(form, name, rows):
    check(form, rows, SETTINGS[name], *some_masks(rows))


@pytest.mark.long
@every_form
@settings(max_examples=12)
@given(data=st.data(), rows=st.sampled_from(CUTS[3:5]))
def test_irregular_masks_match_reference(form, data, rows):
    """Rows with too many or too few bits, garbage in the pad bits: the first k take part, what is missing does not."""
    had_m, _ = data.draw(masks(rows))
    mask, words = data.draw(masks(rows))
    check(form, rows, {}, had_m, mask, words=words)


@every_form
@pytest.mark.parametrize("name", ["momentum", "bare update", "bfloat16"])
@given(data=st.data())
@settings(max_examples=3)
@pytest.mark.sampled
def test_a_skipped_step_changes_no_bit(form, name, data):
    """Whatever came from the other workers: NaN, infinities, denormals in every array."""
    rows, static = CUTS[4], SETTINGS[name]
    arrays = arrays_of(rows, 0, **static)
    for key in ("theta", "h", "g", "total"):
        if arrays[key] is not None:
            x = data.draw(leaves(arrays[key].size, arrays[key].dtype))
            # XLA on CPU computes with bfloat16 in float32, where a signalling NaN becomes a quiet one.
            if x.dtype == jnp.bfloat16:
                x = np.where((x.view(np.uint16) & 0x7FFF) > 0x7F80, np.ones_like(x), x)
            arrays[key] = x
    had_m, mask = some_masks(rows)
    got = run(form, rows, static, arrays, numpy_pack(had_m), numpy_pack(mask), 0)
    if "update_dtype" in static:
        assert_bit_equal(np.asarray(got.out), np.full(rows.size, -0.0, got.out.dtype))
    else:
        assert_bit_equal(np.asarray(got.out), arrays["theta"])
    assert_bit_equal(np.asarray(got.h), arrays["h"])
    assert_bit_equal(np.asarray(got.last), numpy_pack(had_m))


@pytest.mark.long
@every_form
@pytest.mark.parametrize("ok", [1, 0])
def test_fused_selection_matches_reference(form, ok):
    """The largest |mt| of each row, whether sent or not; a skipped step goes on with the mask that it had."""
    rows, next_k = CUTS[4], (5, 2)
    (had_m, mask), arrays = some_masks(rows), arrays_of(rows, 0)
    packed = numpy_pack(had_m), numpy_pack(mask)
    got = run(form, rows, {"next_k": next_k}, arrays, *packed, ok)
    without = run(form, rows, {}, arrays, *packed, ok)
    assert_close((got.out, got.h), (without.out, without.h), terms=16)
    h, g = (arrays[name].astype(np.float64) for name in "hg")
    sizes, want = np.abs(np.where(had_m, NUMBERS["b1"] * h, h) + (1 - NUMBERS["b1"]) * g), np.zeros_like(mask)
    for row in range(rows.count):
        order = row * rows.block + np.argsort(-sizes[row * rows.block : (row + 1) * rows.block])
        want[order[: next_k[row == rows.count - 1]]] = True
    assert_bit_equal(np.asarray(got.last), numpy_pack(want if ok else mask))


@needs_triton
def test_the_kernel_stays_inside_its_buffers():
    """Behind every buffer stands what must not change, or must have no influence."""
    rows = CUTS[4]
    had_m, mask = some_masks(rows)
    arrays = arrays_of(rows, 0)
    rule = coefficients(np.float32(3), b1=0.9, b2=0.95, eps=1e-8)
    packed = op.reference.pack_scalars(op.Scalars(1, 0.25, 0.5, 0.1, 0.01, rule))
    kernel = functools.partial(
        _triton.lazy_kernel("apply_pass", "update"),
        rows=rows,
        first=5,
        settings=op.reference.Settings(),
        dtype=jnp.dtype(jnp.float32),
        interpret=True,
    )
    masks = [numpy_pack(m) for m in (had_m, mask)]
    names = ("theta", "h", "g")
    want = kernel(packed, *(arrays[n] for n in names), *masks, arrays["total"])
    behind = [wide(arrays[n], x) for n, x in zip(names, (7, 8, np.nan), strict=True)]
    ones = 0xFFFFFFFF
    got = kernel(packed, *behind, *(wide(m, ones) for m in masks), arrays["total"])
    for one, other, rest in zip(got, want, (7, 8, ones), strict=True):
        assert_bit_equal(np.asarray(one), wide(np.asarray(other), rest))


def test_empty_mask_updates_only_residual_and_decay():
    """No kernel for it, and no error: only the residual and the decay go on."""
    rows = Rows(70, B, 0)
    check("xla", rows, {}, np.arange(70) % 3 == 0, np.zeros(70, bool))


def test_empty_input_gives_empty_output():
    leaf, mask, rule = (
        np.zeros((0, 10), np.float32),
        np.zeros(0, np.uint32),
        coefficients(1, b1=0, b2=0, eps=0),
    )
    got = op.apply_pass(leaf, leaf, leaf, mask, mask, np.zeros(0), 3, op.Scalars(1, 1, 1, 1, 0, rule))
    assert (got.out.shape, got.h.shape, got.last.shape) == ((0, 10), (0, 10), (0,))


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"theta": np.zeros(69, np.float32)}, "theta must be floating-point with 70 entries"),
        ({"theta": None}, "Give update_dtype"),
        ({"total": np.zeros(9, np.float32)}, r"total must have at least first \+ 10 entries"),
        ({"bias_correction": "all"}, "bias_correction must be one of"),
    ],
)
def test_arguments_are_checked(change, message):
    leaf, mask = np.zeros(70, np.float32), np.zeros(3, np.uint32)
    rule = coefficients(1, b1=0.9, b2=0.95, eps=1e-8)
    arguments = {
        "theta": leaf,
        "h": leaf,
        "g": leaf,
        "last": mask,
        "words": mask,
        "total": np.zeros(10, np.float32),
        "k": 5,
        "scalars": op.Scalars(1, 1, 1, 1, 0, rule),
        "block": B,
    } | change
    with pytest.raises(ValueError, match=message):
        op.apply_pass(**arguments)
