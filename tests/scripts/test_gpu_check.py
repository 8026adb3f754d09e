"""scripts/gpu/check.py on a CPU: the command itself, what it writes, that a wrong or broken kernel is told and not hidden.

No figure is looked at: there is no GPU. Every call on every named shape is traced, which finds one that does not fit.
"""

import dataclasses
import functools
import json
import re

import jax
import jax.numpy as jnp
import pytest

from scripts.gpu import _bandwidth as _gpu_bandwidth
from scripts.gpu import _settings as _gpu_settings
from scripts.gpu import _tasks as _gpu_tasks
from scripts.gpu import check as gpu_check
from scripts.gpu._calls import OPS
from scripts.gpu._prng import make_key
from scripts.gpu._run import Limits, form
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import ROOT, python
from tests.scripts import dying_process

# Other packages of the environment are not needed on the machine that this is for.
ABSENT = ("rich", "tyro", "flax", "orbax", "grain", "matplotlib", "tensorboardX", "safetensors", "yaml")


def command(*arguments):
    return python(ROOT / "scripts" / "gpu" / "check.py", *arguments, timeout=240)


@long
def test_quick_run_writes_all_tables(tmp_path):
    """The command from another folder: all tables, and every field of the JSON that a reader of results looks for."""
    out = tmp_path / "figures" / "check.json"
    ended = command("--quick", "--ops", "select_rows", "index_rows", "apply_pass", "--out", str(out))
    assert ended.returncode == 0, ended.stdout + ended.stderr
    for words in ("Against the plain-JAX", "Bandwidth", "None of these times"):
        assert words in ended.stdout, words
    found = json.loads(out.read_text())
    assert found["device"]["platform"] == "cpu" and found["settings"]["quick"] is True
    assert found["versions"]["jax"] == jax.__version__ and found["versions"]["optax"]
    assert found["date"] and len(found["commit"]) == 40 and found["errors"] == [] and 0 < found["secs"]
    statuses = {(row["implementation"], row["status"]) for row in found["checks"]}
    assert statuses - {("triton", "equal"), ("triton", "not here")} == {("pallas", "equal")}
    assert {row["op"] for row in found["checks"]} == {"select_rows", "index_rows", "apply_pass"}
    timed = {row["op"]: row for row in found["bandwidth"]}
    assert sorted(timed) == ["apply_pass", "index_rows", "select_rows"]
    assert all(r["gb_per_sec"] > 0 and r["copy_gb_per_sec"] > 0 and r["repeats"] == 2 for r in timed.values())
    # On a CPU there are no bandwidths of kernels, so no goal is judged.
    assert [goal["met"] for goal in found["goals"]] == [None] * 6


@long
def test_without_a_gpu_it_says_what_it_needs(tmp_path):
    ended = command("--out", str(tmp_path / "out.json"))
    assert ended.returncode == 2 and list(tmp_path.iterdir()) == []
    assert "needs a CUDA GPU" in ended.stderr and "JAX runs on cpu" in ended.stderr
    assert "Use --quick to run every check on a CPU" in ended.stderr


@long
def test_needs_little_else_installed():
    """Imports in a process where what the other scripts need is not to be found."""
    code = f"import sys\nfor name in {ABSENT}: sys.modules[name] = None\nfrom scripts.gpu import check"
    python("-c", code).check_returncode()


def run(tmp_path, tasks, monkeypatch, process=gpu_check.in_this_process):
    """(exit code, result) of these tasks."""
    limits = Limits(quick=True, repeats=2)
    monkeypatch.setattr(gpu_check, "tasks_of", lambda _: [(task, limits) for task in ("device", *tasks)])
    ops = tuple(task.split()[1] for task in tasks)
    settings = _gpu_settings.Settings(quick=True, ops=ops, out=tmp_path / "out.json")
    code, result = gpu_check.main(settings, process)
    assert json.loads(settings.out.read_text()) == json.loads(json.dumps(result))
    return code, result


def planted(op, wrong):
    """The operation with a kernel that is `wrong(output)`; its reference stays."""

    def function(*arrays, implementation=None, **options):
        out = op.function(
            *arrays, implementation="xla", **{k: v for k, v in options.items() if k != "interpret"}
        )
        return wrong(out) if implementation == "pallas" else out

    return dataclasses.replace(op, function=function)


@long
@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        (lambda x: x + 1, r"1 of 1 entries of output 0 differ; entry 0 is"),
        (lambda x: x[:-1], r"output 0 is uint32 \(0,\), must be uint32 \(1,\)"),
        (lambda x: 1 / 0, "ZeroDivisionError"),
    ],
)
def test_wrong_kernel_is_reported_and_hides_no_other(wrong, message, tmp_path, monkeypatch, capsys):
    monkeypatch.setitem(OPS, "mask_rows", planted(OPS["mask_rows"], wrong))
    code, result = run(tmp_path, ["check mask_rows", "check index_rows"], monkeypatch)
    assert code == 1
    bad, good = (
        next(r for r in result["checks"] if (r["op"], r["implementation"]) == (op, "pallas"))
        for op in ("mask_rows", "index_rows")
    )
    assert bad["status"] in ("wrong", "error") and re.search(message, bad["detail"])
    assert good["status"] == "equal"
    assert f"mask_rows tiny, pallas: {bad['status']}: {bad['detail']}" in capsys.readouterr().out


@pytest.mark.parametrize("error", [RuntimeError, NotImplementedError])
def test_a_kernel_that_fails_its_verification_or_its_compiler_is_not_skipped(error, tmp_path, monkeypatch):
    def fail(_):
        raise error("planted")

    monkeypatch.setitem(OPS, "index_rows", planted(OPS["index_rows"], fail))
    code, result = run(tmp_path, ["check index_rows"], monkeypatch)
    assert code == 1 and [row["status"] for row in result["checks"]] == ["error", "equal"]


def test_a_task_cut_off_by_the_time_limit_is_no_error(monkeypatch):
    monkeypatch.setattr(_gpu_tasks, "work", dying_process.work)
    monkeypatch.setattr(gpu_check, "GRACE_SECS", 0.0)
    rows = []
    gpu_check.in_another_process([("bandwidth index_rows", None)], lambda _, row: rows.append(row), 60.0, 0.0)
    assert rows[0]["status"] == "not run"


def test_zeros_of_either_sign_differ_where_bits_count():
    one, other = jnp.zeros((4,)), -jnp.zeros((4,))
    assert _gpu_tasks.judge(one, other, ())["status"] == "wrong"
    assert _gpu_tasks.judge(one, other, (0,))["status"] == "equal"
    near = jnp.asarray([1.0, -2.0, jnp.inf, jnp.nan])
    assert _gpu_tasks.judge(near * (1 + 3e-7), near, (0,))["status"] == "equal"
    for wrong in (near * 1.001, near.at[3].set(0.0), near.at[2].set(3.0)):
        assert _gpu_tasks.judge(wrong, near, (0,))["status"] == "wrong"


@long
def test_process_that_ends_or_hangs_costs_its_task_only(monkeypatch):
    assert dying_process.UNUSABLE == _gpu_tasks.UNUSABLE
    monkeypatch.setattr(_gpu_tasks, "work", dying_process.work)
    told = []
    tasks = [(name, None) for name in ("one", "ends", "gets Ctrl-C", "spoils", "two", "hangs", "three")]
    gpu_check.in_another_process(tasks, lambda task, row: told.append((task, row)) or True, silent=4.0)
    rows = [(task, row.get("detail", row["status"])) for task, row in told if row]
    assert rows == [
        ("one", "told"), ("ends", "the process ended with 7"), ("gets Ctrl-C", "told"), ("spoils", "told"),
        ("two", "told"), ("hangs", "no answer for 4 s"), ("three", "told"),
    ]  # fmt: skip


@long
@pytest.mark.parametrize("name", OPS)
def test_every_named_shape_fits(name):
    """Inputs are what arg_specs says, and calls follow on each other; traced only, so the large shapes too."""
    op = OPS[name]
    key = jax.eval_shape(lambda: make_key(0))
    for spec, call in op.calls.items():
        like = lambda tree: [(x.shape, x.dtype) for x in jax.tree.leaves(tree)]  # noqa: E731
        assert like(jax.eval_shape(functools.partial(op.inputs, call), key)) == like(call.arrays), spec
        again = _gpu_bandwidth.in_a_row(op, call, form(op, call, "xla", False), 2)
        replaced, _ = jax.eval_shape(again, *_gpu_bandwidth.several(op, call, call.arrays, 2))
        out = jax.eval_shape(form(op, call, "xla", False), *call.arrays)
        assert like(replaced) == like([call.arrays[number] for number in op.follows(call)]), spec
        # No more than what comes in and goes out, and what is replaced.
        given, written = (
            sum(a.size * a.dtype.itemsize for a in jax.tree.leaves(t)) for t in (call.arrays, out)
        )
        assert 0 < op.moved(call) <= given + written, spec


@long
def test_no_call_in_a_row_is_left_out():
    """XLA keeps one of equal calls; select searches in a loop, so the loops are counted."""
    op, call = OPS["select_rows"], OPS["select_rows"].calls["odd_tail"]

    def loops(times):
        program = _gpu_bandwidth.in_a_row(op, call, form(op, call, "xla", False), times)
        compiled = jax.jit(program).lower(*_gpu_bandwidth.several(op, call, call.arrays, times)).compile()
        return compiled.as_text().count(" while(")

    assert loops(3) == 3 * loops(1) > 0


def test_out_of_time_nothing_is_started():
    """Each task says so, and no shape is compiled."""
    late = Limits(quick=True, repeats=2, until=0.0)
    for task in ("check index_rows", "bandwidth index_rows"):
        (row,) = _gpu_tasks.rows_of_task(task, late)
        assert row["status"] == "not run", task
    rows = list(_gpu_tasks.check("index_rows", late))
    assert {row["status"] for row in rows} == {"not run"}
