"""Every option of `scape` on every backend: it equals the float64 reference, or is refused.

A new option or rule needs a row in `ROWS`, or a place in one. A backend that does not support it needs a line in `refusal`
or `falls_back`. Each option of a row must change the reference's results or the bytes sent, so no backend can ignore it.
"""

import dataclasses
import functools
import inspect
from typing import Any, Literal, NamedTuple, get_args, get_origin

import jax
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec as P

import scape_jax
from pallas_kernels import _dispatch
from scape_jax._scape.paper import backend_gpu
from tests.helpers import assert_close, long, make_mesh
from tests.pallas_kernels.triton_on_cpu import needs_triton
from tests.reference import scape as reference
from tests.reference.compensated import Compensated
from tests.scape_jax.side_by_side import (
    kernels_in,
    make_batches,
    make_params,
    mask_in_use,
    on_host,
    specs_of,
    worker_gradients,
)

# `w` has two full rows and a short one. Each sparse leaf costs a second to compile, so most rows send `v` densely.
SHAPES = {"bias": (5,), "v": (3, 33), "w": (5, 29)}
BASE = dict(learning_rate=0.03, block_size=64, axis_name="data", dense=lambda path: path == "v")
BAD_SENT, BAD_UNSENT, SPIKE, STEPS = 1, 2, 5, 9


class Row(NamedTuple):
    """Options beyond `BASE`. `form` is "apply" or "update"; the other one is left to the long tests."""

    workers: int
    form: str
    options: dict[str, Any]
    shapes: dict[str, tuple] = SHAPES


PAPER = dict(rule="paper")
# Most rows of the compensated rule send float32, in which no value can round otherwise than in the reference.
EXACT = dict(payload_dtype="float32", density_warmup_steps=0)
ROWS = {
    "rates": Row(2, "apply", PAPER | dict(
        learning_rate=lambda count: 0.05 / (1 + 0.1 * count), b1=0.8, b2=0.9, eps=1e-3, bias_correction="momentum",
        weight_decay=0.1, weight_decay_mask={"bias": False, "v": False, "w": True}, dense=None, density=0.05,
        codec="bitmap", clip_norm=0.2, clip_order="paper", skip_nonfinite="kept", skip_spike=1.0,
    )),
    "warm-up": Row(2, "update", PAPER | dict(
        density=0.25, density_warmup_steps=2, codec="index", bias_correction="none", weight_decay=0.1, clip_norm=0.2,
    )),
    "one worker": Row(1, "apply", PAPER | dict(axis_name=None, block_size=128, weight_decay=0.1)),
    "bfloat16": Row(2, "update", PAPER | dict(payload_dtype="bfloat16", skip_nonfinite=False)),
    "whole leaves": Row(2, "update", PAPER | dict(block_size="leaf"), SHAPES | {"w": (65, 64)}),
    "float32 copy": Row(2, "apply", PAPER | dict(sharded="float32", weight_decay=0.1)),
    "compensated": Row(3, "apply", EXACT | dict(
        learning_rate=lambda count: 0.05 / (1 + 0.1 * count), b1=0.6, b2=0.9, eps=1e-3, bias_correction="momentum",
        weight_decay=0.1, weight_decay_mask={"bias": False, "v": False, "w": True}, dense=None, density=0.15,
        density_warmup_steps=4, clip_norm=0.2, skip_spike=1.0,
    )),
    "compensated in int8": Row(3, "update", dict(density_warmup_steps=3, weight_decay=0.1)),
}  # fmt: skip
# Further combinations, in one form each.
LONG_ROWS = {
    "more workers than rows": Row(4, "apply", PAPER | dict(skip_nonfinite="kept", clip_norm=None)),
    "one worker's warm-up": Row(1, "update", PAPER | dict(density=0.25, density_warmup_steps=2)),
    "bitmap in the warm-up": Row(2, "apply", PAPER | dict(density=0.25, density_warmup_steps=2, weight_decay=0.1)),
    "rows of 96": Row(2, "apply", PAPER | dict(block_size=96, sharded="float32")),
    "more workers than windows": Row(4, "apply", EXACT | dict(density=0.02, bias_correction="none")),
    "own score": Row(2, "update", EXACT | dict(score=lambda moment, tau: moment * tau - 0.01)),
    "compensated alone": Row(1, "apply", dict(axis_name=None, density_warmup_steps=0, clip_norm=0.2, skip_nonfinite=False)),
    "compensated in bfloat16": Row(4, "apply", dict(density_warmup_steps=0, payload_dtype="bfloat16")),
}  # fmt: skip
ALL_ROWS = ROWS | LONG_ROWS

# These change what is sent, and the results by rounding at most.
WIRE_OPTIONS = {"codec", "payload_dtype", "sharded"}

BACKENDS: dict[str, dict[str, Any]] = {
    "xla": dict(implementation="xla"),
    "pallas": dict(implementation="pallas"),
    "triton": dict(implementation="triton"),
    # The GPU's step with the plain forms of its kernels, which a card gets if a kernel fails its verification.
    "gpu fallback": dict(implementation=None),
    "sharded xla": dict(sharded=True, implementation="xla"),
}
# Slow cells whose code other quick cells run.
LEFT_TO_LONG = {
    "pallas": list(ROWS),
    "gpu fallback": ["rates", "warm-up", "bfloat16"],
}
NEEDS = {"triton": [needs_triton]}


def fits_kernels(options):
    return options.get("block_size") not in ("leaf", 96) and not options.get("sharded")


def compensates(options):
    return options.get("rule") != "paper"


def refusal(backend, options, form="apply"):
    """Returns the error and its message, if the backend does not take these options."""
    options = BACKENDS[backend] | options
    if backend in ("pallas", "triton") and (compensates(options) or not fits_kernels(options)):
        return NotImplementedError, "plain JAX on all devices" if compensates(options) else "no kernel for"
    if options.get("sharded") and form == "update":
        return ValueError, "which no optax update can do"
    return None


def falls_back(backend, options):
    """Returns whether the backend leaves these options to plain JAX."""
    is_automatic = BACKENDS[backend]["implementation"] is None
    return is_automatic and (not fits_kernels(options) or compensates(options))


def cells():
    for name, row in ALL_ROWS.items():
        for backend, fixed in BACKENDS.items():
            if backend in ("pallas", "gpu fallback") and name in LONG_ROWS:  # Triton runs the same step
                continue
            first = "apply" if fixed.get("sharded") else row.form
            for form in ("apply", "update") if name in ROWS else (first,):
                is_quick = name in ROWS and form == first and not falls_back(backend, row.options)
                is_quick &= name not in LEFT_TO_LONG.get(backend, ())
                marks = [] if is_quick or refusal(backend, row.options, form) else [long]
                yield pytest.param(name, backend, form, marks=marks + NEEDS.get(backend, []))


def scenario(row):
    """Returns the batches and losses. One batch has a NaN where nothing is sent, one is infinite, and one loss spikes."""
    batches = make_batches(row.workers, STEPS, shapes=row.shapes)
    for batch in batches:
        batch["w"][:, 2, 5] = 0  # the last entry of a row, which loses every tie
    batches[BAD_UNSENT]["w"][-1, 2, 5] = np.nan
    if row.options.get("skip_nonfinite") is not False:  # or nothing but NaN would be left to compare
        batches[BAD_SENT]["w"][0] = np.inf
    return [(batch, np.float32(9 if t == SPIKE else 3)) for t, batch in enumerate(batches)]


def by_the_reference(row, options, masks=None):
    """Returns the results of each step. `masks`, one for each step, replace those that the reference selects."""
    options = BASE | options
    if options["block_size"] == "leaf":
        options |= {"block_size": 4096, "selection": "leaf"}
    make = reference.Scape
    if compensates(options):
        options = {"density_warmup_steps": 800, "payload_dtype": "int8"} | options
        make = functools.partial(Compensated, **{"score": options["score"]} if "score" in options else {})
    known = {field.name for field in dataclasses.fields(reference.Settings)} & set(options)
    settings = reference.Settings(row.workers, **{name: options[name] for name in known})
    make = functools.partial(make, make_params(shapes=row.shapes))
    # The reference has one weight decay for all leaves.
    ref, undecayed = make(settings), make(dataclasses.replace(settings, weight_decay=0.0))
    decays = options.get("weight_decay_mask") or dict.fromkeys(row.shapes, True)
    checks = options.get("skip_nonfinite", True)
    results, mask, spikes = [], None, 0
    for t, (batch, _) in enumerate(scenario(row)):
        if t == BAD_UNSENT and checks in ("kept", False):
            batch = batch | {"w": np.nan_to_num(batch["w"])}
        before, selected = ref.count, ref.mask
        if t == SPIKE and options.get("skip_spike"):
            spikes += 1
        else:
            for each in (ref, undecayed):
                each.mask = each.mask if masks is None or not reference.all_finite([batch]) else masks[t]
                each.step(worker_gradients(batch, row.workers))
        result = {"params": {path: (ref if on else undecayed).params[path] for path, on in decays.items()}}
        if ref.count > before:
            mask, is_flagged = (
                dict(ref.mask) if compensates(options) else selected,
                t == BAD_UNSENT and checks is False,
            )
            result |= {"grad_norm": np.nan if is_flagged else ref.grad_norm, "clip_factor": ref.clip_factor}
        results.append(result | {"mask": mask, "count": ref.count, "skipped": ref.skipped + spikes})
    return results


def tolerance(row):
    return "bf16_payload" if row.options.get("payload_dtype") == "bfloat16" else "params"


def assert_same(found, wanted, kind):
    for ours, theirs in zip(found, wanted, strict=True):
        assert (ours["count"], ours["skipped"]) == (theirs["count"], theirs["skipped"])
        for name in {"params", "grad_norm", "clip_factor"} & set(theirs):
            assert_close(*jax.tree.map(np.float64, ({name: ours[name]}, {name: theirs[name]})), kind)
    ours, theirs = (
        np.concatenate(jax.tree.leaves([x["mask"] for x in run]), None) for run in (found, wanted)
    )
    # Rounded moments select some other entries.
    assert np.sum(ours != theirs) <= (0.01 * theirs.sum() if kind == "bf16_payload" else 0)


def make_program(tx, row, form):
    """Returns (parameters, state, step), as in a user's own shard_map."""
    params = make_params(shapes=row.shapes)
    mapped = functools.partial(jax.shard_map, mesh=make_mesh(row.workers), check_vma=False)
    specs = specs_of(tx, params, row.workers)

    def init(params):
        return tx.sharded.copy(params) if tx.sharded else params, tx.init(params)

    def on_worker(level, params, state, batch, loss):
        grads = jax.tree.map(lambda g: g[0], batch)
        new, state = getattr(tx, form)(grads, state, params, value=loss, level=level)
        return new if form == "apply" else optax.apply_updates(params, new), state

    def step(level):
        in_specs = P(), specs, P("data"), P()
        return mapped(functools.partial(on_worker, level), in_specs=in_specs, out_specs=(P(), specs))

    return *jax.jit(mapped(init, in_specs=P(), out_specs=(P(), specs)))(params), step


def weights(tx, params, state):
    """Returns the float32 parameters, after checking that every worker has the same copy of them."""
    for x in jax.tree.leaves(params):
        assert len({np.array(shard.data).tobytes() for shard in x.addressable_shards}) == 1
    params, state = on_host((params, state))
    if not tx.sharded:
        return params
    # The working copy is the master weights, rounded. Both still lack the scale of the weight decay.
    for path, master in state.master.items():
        if master is not None:
            copy = params[path]
            params[path] = master.reshape(-1)[: copy.size].reshape(copy.shape)
            if copy.dtype == np.float32:  # XLA may compute the value twice, with other fused multiply-adds
                assert_close(copy, params[path], "f32")
            else:
                np.testing.assert_allclose(np.float32(copy), params[path], rtol=0.012)
    return on_host(tx.sharded.weights(params, state))


def check_kernels(backend, options, traced, lowered):
    """Checks that the program has this backend's kernels, and no others."""
    found = kernels_in(lowered)
    if falls_back(backend, options) or "xla" in backend:
        assert not found
    elif backend == "gpu fallback":
        assert not found and "pallas_kernels_note" in str(traced.jaxpr)
    elif backend == "pallas":
        assert "name=word_starts" in str(traced.jaxpr)
    else:
        assert found >= {"moment_pass", "apply_pass"}


def wire(row, options):
    """Returns the closed form of the bytes of a step at the final density that gathers new masks."""
    tx = scape_jax.scape(**BASE | options)
    return tx.wire(make_params(shapes=row.shapes), num_workers=row.workers, step=tx.final_count + 1)


@pytest.mark.parametrize(("name", "backend", "form"), list(cells()))
def test_backend_equals_reference_or_refuses(name, backend, form, monkeypatch):
    row = ALL_ROWS[name]
    if error := refusal(backend, row.options, form):
        with pytest.raises(error[0], match=error[1]):
            run(row, backend, form)
        return
    if backend == "gpu fallback":
        monkeypatch.setattr(backend_gpu, "on_gpu", lambda: True)
    found = run(row, backend, form)
    masks = [result["mask"] for result in found] if tolerance(row) == "bf16_payload" else None
    assert_same(found, by_the_reference(row, BACKENDS[backend] | row.options, masks), tolerance(row))


@pytest.mark.sampled
@pytest.mark.parametrize("backend", ["xla", "sharded xla"])
@pytest.mark.parametrize("name", [name for name, row in ALL_ROWS.items() if compensates(row.options)])
def test_the_steady_program_without_a_loop_equals_the_reference(name, backend):
    row = ALL_ROWS[name]
    found = run(row, backend, row.form if backend == "xla" else "apply", switches=True)
    masks = [result["mask"] for result in found] if tolerance(row) == "bf16_payload" else None
    assert_same(found, by_the_reference(row, BACKENDS[backend] | row.options, masks), tolerance(row))


@_dispatch.interpret_mode()
def run(row, backend, form, switches=False):
    """Returns the results of each step, after checking which kernels run and what is sent."""
    options, steps = BACKENDS[backend] | row.options, scenario(row)
    tx = scape_jax.scape(**BASE | options)
    params, state, step = make_program(tx, row, form)
    traced = jax.jit(step(None)).trace(params, state, *steps[0])
    lowered = traced.lower()
    check_kernels(backend, options, traced, lowered)
    if WIRE_OPTIONS & set(row.options) or compensates(options):
        sent = scape_jax.collective_operand_bytes(step(tx.final_level), params, state, *steps[0])
        for kind in ("all_reduce", "reduce_scatter", "all_gather"):
            assert sent[kind] == getattr(wire(row, options), f"{kind}_operand"), kind
    program, steady, results = lowered.compile(), jax.jit(step(tx.final_level)), []
    for batch, loss in steps:
        program = steady if switches and state.count >= tx.final_count else program
        params, state = program(params, state, batch, loss)
        result = {"params": weights(tx, params, state), "mask": mask_in_use(on_host(state), params)}
        results.append(result | on_host(state.stats._asdict() | {"count": state.count}))
    assert (program is steady) == switches
    return results


@pytest.mark.parametrize("name", ALL_ROWS)
def test_every_option_of_a_row_matters(name):
    row = ALL_ROWS[name]
    wanted = by_the_reference(row, row.options)
    for option in set(row.options) - {
        "axis_name",
        "rule",
    }:  # one worker needs no axis, and some options a rule
        without = {k: v for k, v in row.options.items() if k != option}
        if option in WIRE_OPTIONS:
            assert wire(row, without) != wire(row, row.options), option
            continue
        with pytest.raises(AssertionError):
            assert_same(by_the_reference(row, without), wanted, tolerance(row))
            print(f"{option} changes nothing")


def literals(annotation):
    if get_origin(annotation) is Literal:
        return get_args(annotation)
    return tuple(value for inner in get_args(annotation) for value in literals(inner))


def test_every_option_has_a_row():
    given = [row.options for row in ALL_ROWS.values()] + list(BACKENDS.values())
    for name, parameter in inspect.signature(scape_jax.scape).parameters.items():
        assert any(name in options for options in given), f"no row has {name}"
        for value in {*literals(parameter.annotation)} - {parameter.default}:
            assert any(options.get(name) == value for options in given), f"no row has {name}={value!r}"


@pytest.mark.parametrize("backend", BACKENDS)
def test_no_option_hides_in_a_row_that_a_backend_does_not_run(backend):
    """Each of the published rule is in a row that runs here, unless it is the reason for a refusal or a fallback."""

    def runs(options):
        return not refusal(backend, PAPER | options) and not falls_back(backend, PAPER | options)

    running = [row.options for row in ROWS.values() if not compensates(row.options) and runs(row.options)]
    for row in (row for row in ALL_ROWS.values() if not compensates(row.options)):
        for name, value in row.options.items():
            is_choice = isinstance(value, str)
            if runs({name: value}):
                assert any(name in x and (x[name] == value or not is_choice) for x in running), (
                    f"{name}={value!r}"
                )
