"""JAX on 1, 2 and 8 devices equals the NumPy float64 reference over 20 steps: parameters, masks, buffers.

The reference shares no code with it: separate m and e, boolean masks, the paper's payload mt^n and its mean.
Here SCAPE's published rule runs through `make_train_step`, mostly with all of XLA's optimizations.
test_backends.py has its options.
"""

import contextlib
import dataclasses
from typing import Any

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from tests.helpers import assert_close, marked_long
from tests.quick_compile import compiled_quickly
from tests.reference import scape as reference
from tests.scape_jax.side_by_side import (
    BLOCK,
    SHAPES,
    WHOLE_ROWS,
    assert_near_ties,
    assert_step_matches,
    make_batches,
    make_params,
    make_step,
    mask_in_use,
    next_mask,
    one_program,
    run,
    schedule,
    state_of,
    worker_gradients,
)

STEPS = 20
LARGE = {"bias": (70,), "w": (65, 67)}  # block_size="leaf" sends smaller leaves densely
FEW = {"bias": (70,), "temperature": (), "w": (37, 19)}


def pair(num_workers: int, **options: Any) -> tuple[dict, reference.Settings]:
    """The same options for both sides; what they spell differently, or only JAX has, is sorted out here."""
    options = {"density": 0.1, "learning_rate": schedule, "block_size": BLOCK, "clip_norm": None} | options
    names = {f.name for f in dataclasses.fields(reference.Settings)}
    ours = {k: v for k, v in options.items() if k in names}
    if options["block_size"] == "leaf":
        ours |= {"block_size": 4096, "selection": "leaf"}
    if "payload_dtype" in options:
        options["payload_dtype"] = jnp.dtype(options["payload_dtype"])
    return options | {"axis_name": "data"}, reference.Settings(num_workers=num_workers, **ours)


def compare_scape(
    num_workers: int,
    *,
    accumulate: int = 1,
    shapes: dict = SHAPES,
    form: str = "apply",
    density: float = 0.1,
    **options: Any,
) -> tuple[reference.Scape, list[dict], int]:
    """20 steps on both sides; returns the reference, the metrics, and how many entries of masks ties swapped.

    The forms: "apply" writes kept entries into the parameters, "update" is what a chain of optax does,
    "programs" is "apply" with make_train_step's change to a program without a choice of density.
    """
    keywords, settings = pair(num_workers, density=density, **options)
    tx = scape_jax.scape(**keywords, rule="paper")
    tx = {"apply": one_program, "update": optax.chain, "programs": lambda tx: tx}[form](tx)
    step = make_step(tx, num_workers, accumulate)
    params = make_params(shapes=shapes)
    batches = make_batches(num_workers * accumulate, STEPS, shapes=shapes)
    records = run(step, params, batches)
    states = [state_of(state, scape_jax.ScaleByScapeState) for _, state, _ in records]
    used = [mask_in_use(state, params) for state in states]
    layout = {
        "density": density,
        "selection": settings.selection,
        "block_size": settings.block_size,
        "dense": settings.dense,
    }
    used.append(next_mask(states[-1], params, num_workers, **layout))

    ref = reference.Scape(params, settings)
    swapped = 0
    for t, batch in enumerate(batches):
        for path in params:
            np.testing.assert_array_equal(ref.mask[path], used[t][path], err_msg=f"{path}, step {t + 1}")
        ref.step(worker_gradients(batch, num_workers))
        chosen = ref.mask
        for path in params:
            scores = [score[path] for score in ref.scores]
            if not np.array_equal(used[t + 1][path], chosen[path]):
                swapped += assert_near_ties(used[t + 1][path], chosen[path], scores, settings)
        ref.mask = used[t + 1]
        assert_step_matches(ref, records[t][0], records[t][2])
        compare_buffers(states[t], ref, used[t])
    assert [int(state.count) for state in states] == list(range(1, STEPS + 1))
    return ref, [metrics for _, _, metrics in records], swapped


def compare_buffers(state: Any, ref: reference.Scape, used: dict) -> None:
    """h holds m on the mask and the worker's residual off it."""
    for path, mask in used.items():
        for n, e in enumerate(ref.e):
            want = np.where(mask, ref.m[path], e[path])
            assert_close(state.h[path][n], want, "params", dtype=jnp.float32)


SCAPE_CASES = {
    "W1 block": dict(num_workers=1, codec="index", weight_decay=0.01, form="update", accumulate=3),
    "whole rows, density .02": dict(
        num_workers=8, shapes=WHOLE_ROWS, density=0.02, clip_norm=1.0, form="programs"
    ),
    "W8 block bitmap": dict(num_workers=8, codec="bitmap", weight_decay=0.1, form="update"),
    "W2 leaf index": dict(
        num_workers=2,
        block_size="leaf",
        shapes=LARGE,
        codec="index",
        clip_norm=1.0,
        clip_order="paper",
        form="update",
    ),
    "W1 leaf": dict(num_workers=1, block_size="leaf", shapes=LARGE, codec="bitmap", clip_norm=1.0),
    "all at once": dict(
        num_workers=8,
        block_size="leaf",
        shapes=LARGE,
        codec="index",
        density_warmup_steps=10,
        clip_norm=1.0,
        weight_decay=0.1,
        bias_correction="momentum",
    ),
    "warm-up": dict(num_workers=2, density_warmup_steps=11, weight_decay=0.1, density=0.2, form="programs"),
}
# The others are compiled as users do, with each number of workers, codec, selection and form among them.
QUICK = ("W1 block", "whole rows, density .02")


@pytest.mark.parametrize("name", marked_long(SCAPE_CASES, *SCAPE_CASES.keys() - QUICK))
def test_scape_equals_reference(name: str) -> None:
    case = SCAPE_CASES[name]
    with compiled_quickly() if name in QUICK else contextlib.nullcontext():
        ref, metrics, swapped = compare_scape(**case)
    assert swapped <= 2, f"{swapped} entries of 20 masks tie: the comparison of masks says little"
    factors = [float(m["clip_factor"]) for m in metrics]
    active = case.get("clip_norm") is not None
    assert all(f < 0.9 for f in factors) if active else all(f == 1.0 for f in factors)
    assert not all(ref.dense.values())


def compare_baseline(tx: Any, ref: reference.Dense, accumulate: int = 1, kind: str = "params") -> Any:
    """20 steps of a baseline on both sides; returns JAX's last state."""
    num_workers, start = ref.s.num_workers, make_params(shapes=FEW)
    step, batches = (
        make_step(tx, num_workers, accumulate),
        make_batches(num_workers * accumulate, STEPS, shapes=FEW),
    )
    records = run(step, start, batches)
    for (params, _, metrics), batch in zip(records, batches, strict=True):
        ref.step(worker_gradients(batch, num_workers))
        assert_step_matches(ref, params, metrics, kind)
    return records[-1][1]


DENSE_CASES = {
    "adams": dict(rule="adams", num_workers=8, weight_decay=0.1, clip_norm=1.0),
    "adamw": dict(rule="adamw", num_workers=8, weight_decay=0.1, clip_norm=1.0),
    "adams none, chained": dict(
        rule="adams", num_workers=2, bias_correction="none", accumulate=4, chain=True
    ),
    "adamw chained": dict(rule="adamw", num_workers=2, weight_decay=0.1, chain=True),
    "adams momentum": dict(rule="adams", num_workers=1, bias_correction="momentum"),
    "adams bf16": dict(rule="adams", num_workers=8, payload_dtype="bfloat16", kind="bf16_payload"),
}


@pytest.mark.parametrize("name", marked_long(DENSE_CASES, "adams momentum", "adams bf16"))
def test_dense_methods_equal_reference(name: str) -> None:
    case = dict(DENSE_CASES[name])
    rule, is_chained = case.pop("rule"), case.pop("chain", False)
    kind, accumulate = case.pop("kind", "params"), case.pop("accumulate", 1)
    options, settings = pair(**case)
    del options["density"], options["block_size"]
    tx, ref = getattr(scape_jax, rule)(**options), reference.Dense(make_params(shapes=FEW), settings, rule)
    with compiled_quickly() if is_chained else contextlib.nullcontext():
        compare_baseline(optax.chain(tx) if is_chained else tx, ref, accumulate, kind)


@pytest.mark.parametrize(
    ("rule", "num_workers", "options"),
    [
        ("adamw", 8, dict(clip_norm=1.0, weight_decay=0.1)),
        ("adams", 2, dict(bias_correction="none")),
    ],
)
@compiled_quickly()
def test_topk_equals_reference(rule: str, num_workers: int, options: dict) -> None:
    keywords, settings = pair(num_workers, **options)
    ref = reference.TopK(make_params(shapes=FEW), settings, rule)
    state = compare_baseline(scape_jax.topk(**keywords, optimizer=rule), ref)
    residual = state_of(state, scape_jax.TopKState).residual
    for path, is_whole in ref.dense.items():
        if not is_whole:
            want = np.stack([r[path] for r in ref.residual])
            assert_close(residual[path], want, "params", dtype=jnp.float32)
            assert (residual[path] == 0).sum() == num_workers * reference.keep_of(want[0].size, 0.1)
