"""scripts/pretrain.py as a user runs it: a new process each time, signals, resume, refusals before anything
compiles.
"""

import os
import re
import shutil
import signal
import stat
import subprocess
import sys
import time
from pathlib import Path

import jax
import jax.numpy as jnp
import pytest

from pallas_kernels import _dispatch, _triton
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.commands import pretrain as script
from scape_gasloc.report import metrics
from scape_gasloc.train import _memory, preflight
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import command, environment, options, python, tiny


def started(arguments, cwd):
    """A process that has done a few steps, and what it has printed."""
    process = subprocess.Popen(
        command(*arguments),
        cwd=cwd,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        umask=0,
    )
    told, steps = "", 0
    for line in process.stdout:
        told += line
        steps += line.startswith("step ")
        if steps == 3:
            return process, told
    raise AssertionError(f"no third step:\n{told}")


ENDLESS = dict(optimizer__name="adams", mesh__data=2, run__steps=100_000)


def interrupted(arguments, number, cwd):
    """Sends the signal after a few steps; returns (exit code, step saved, arguments to go on, text)."""
    process, told = started(arguments, cwd)
    process.send_signal(number)
    told += process.communicate(timeout=200)[0]
    assert "Traceback" not in told
    step, program, go_on = re.search(
        r"saved step (\d+); to resume: (\S+)(?: -m scape_gasloc)? train (.*)", told
    ).groups()
    # What is named belongs to the same Python, whether its environment is activated or not.
    assert Path(shutil.which(program)).parent.samefile(Path(sys.executable).parent)
    return process.returncode, int(step), go_on.split(), told


@long
def test_ctrl_c_and_sigterm_save_and_say_how_to_resume(corpus, tmp_path):
    code, first, go_on, _ = interrupted(options(tiny(corpus, **ENDLESS)), signal.SIGINT, tmp_path)
    assert code == 130
    assert go_on == ["--resume", "runs/tiny-1"]
    code, second, _, told = interrupted(go_on, signal.SIGTERM, tmp_path)
    assert code == 143
    assert f"resuming from step {first}" in told
    folder = tmp_path / "runs" / "tiny-1"
    with Checkpoints(folder) as checkpoints:
        assert checkpoints.steps[-1] == second > first
        assert checkpoints.read_meta()["data"]["step"] == second
    records = metrics.read(folder)
    assert [r["step"] for r in records] == list(range(1, second + 1))  # no step twice or left out
    per_step = {r["bytes_sent_total"] / r["step"] for r in records}
    assert len(per_step) == 1  # the sum goes on, too
    assert not [path for path in folder.rglob("*") if path.stat().st_mode & stat.S_IWOTH]


def refused(capsys, *arguments):
    """The message of a refusal in this process."""
    assert script.main(list(arguments)) == 2
    return capsys.readouterr().err


def test_large_model_says_what_is_missing_before_compiling(capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_memory, "available_bytes", lambda: 12 * 10**9)
    began = time.perf_counter()
    told = refused(capsys, "--config", "llama500m")
    assert time.perf_counter() - began < 20
    assert re.search(r"memory: 8 workers on one CPU need about [\d.]+ [GT]B, 12 GB are available", told)
    assert re.search(r"needs a machine with 8 GPUs of [\d.]+ GB or more.\n", told)
    assert "Here it cannot fit" in told
    assert "no train.tokens and no validation.tokens in data/slimpajama-6b-llama" in told
    assert "prepare --source TEXT" in told and "at most 32000 ids" in told
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize(("name", "available"), [("llama500m", 22e9), ("llama134m", 17e9), ("demo", 1.4e8)])
def test_advice_on_memory_is_sound(name, available, monkeypatch):
    """The settings that it names do fit; the advice was to raise one setting or to lower another, each of no use."""
    monkeypatch.setattr(_memory, "available_bytes", lambda: int(available))
    config = settings.preset(name)
    told = _memory.memory_problem(config)
    flags = dict(
        re.findall(r"--([a-z]+\.[a-z]+) (\S+)", told.partition("Here it fits with ")[2].partition("(")[0])
    )
    assert flags
    assert _memory.memory_problem(settings.update(config, flags)) is None


def test_bfloat16_on_an_older_gpu_is_reported(monkeypatch):
    monkeypatch.setattr(preflight, "capability", lambda: 7.5)
    config = settings.preset("llama134m")
    assert "this one has 7.5. Use --model.dtype float32" in preflight.old_gpu(config)
    assert preflight.old_gpu(settings.update(config, {"model.dtype": "float32"})) is None
    monkeypatch.setattr(preflight, "capability", lambda: 8.0)
    assert preflight.old_gpu(config) is None


@pytest.mark.parametrize(
    ("changes", "platform", "told"),
    [
        ({"optimizer.implementation": "pallas"}, "cpu", "needs CUDA devices, this run has cpu devices"),
        ({"optimizer.implementation": "triton", "optimizer.name": "adamw"}, "gpu", "this run has adamw"),
        (
            {"optimizer.implementation": "triton", "optimizer.block_size": 96},
            "gpu",
            "no kernel for block_size=96",
        ),
        ({"optimizer.implementation": "pallas"}, "gpu", None),
        ({"optimizer.implementation": "xla"}, "cpu", None),
    ],
)
def test_a_named_kernel_that_cannot_run_is_reported_before_anything_is_compiled(
    monkeypatch, changes, platform, told
):
    monkeypatch.setattr(jax, "default_backend", lambda: platform)
    problem = preflight.missing_kernel(settings.update(settings.preset("llama500m"), changes))
    assert (problem is None) == (told is None) and (told or "") in (problem or "")


@pytest.mark.parametrize(
    ("name", "card", "no_triton", "told"),
    [
        ("pallas", 8.0, None, "compute capability 9.0 only"),
        ("triton", 7.5, None, "this one has 7.5"),
        ("triton", 9.0, "needs jax-triton", "needs jax-triton"),
    ],
)
def test_a_named_kernel_that_this_machine_lacks_is_reported_with_its_flag(
    monkeypatch, name, card, no_triton, told
):
    monkeypatch.setattr(jax, "default_backend", lambda: "gpu")
    monkeypatch.setattr(_dispatch, "capability", lambda: card)
    monkeypatch.setattr(_triton, "unavailable_reason", lambda: no_triton)
    config = settings.update(settings.preset("llama500m"), {"optimizer.implementation": name})
    problem = preflight.missing_kernel(config)
    assert told in problem and problem.endswith("Pass --optimizer.implementation auto.")
    assert preflight.missing_kernel(settings.update(config, {"optimizer.implementation": "auto"})) is None


@pytest.mark.parametrize(
    ("name", "no_triton", "is_fused"),
    [
        ("auto", None, True),
        ("triton", None, True),
        ("pallas", None, False),
        ("auto", "needs jax-triton", False),
    ],
)
def test_the_estimate_counts_on_a_fused_update_only_with_triton(monkeypatch, name, no_triton, is_fused):
    monkeypatch.setattr(_memory, "capability", lambda: 9.0)
    monkeypatch.setattr(_triton, "unavailable_reason", lambda: no_triton)
    short = {"data.global_batch": 32, "data.accumulate": 1, "data.length": 256}
    chosen, plain = (
        _memory.estimate_memory(
            settings.update(settings.preset("llama500m"), short | {"optimizer.implementation": x}),
            on_gpu=True,
        ).total_bytes
        for x in (name, "xla")
    )
    assert chosen < plain if is_fused else chosen == plain


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--config", "demmo"], "Did you mean 'demo'"),
        (["--resume", "nowhere"], "no run in nowhere"),
        (["--resume", "nowhere", "--config", "demo"], "leave --config out"),
        (["--config", "tiny", "--config-file", "absent.json"], "no settings file at absent.json"),
        (
            "--config tiny --mesh.data 512 --data.global_batch 512 --mesh.workers_per_device 1".split(),
            "needs 512 devices, this process has 8 (cpu). JAX had already started",
        ),
        (["--config", "tiny", "--data.source", "absent"], "validation.tokens in absent"),
    ],
)
def test_refusals_exit_with_two(arguments, message, capsys, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    jax.devices()  # starts JAX, as another test may have done
    assert message in refused(capsys, *arguments)
    assert os.listdir(tmp_path) == []


@long
@pytest.mark.parametrize(("name", "length"), [("demo", 128), ("tiny_gpt", 32)])
def test_activations_are_near_what_the_compiler_reserves(name, length):
    changes = {"model.preset": name, "data.length": length, "mesh.data": 1, "data.global_batch": 4}
    config = settings.update(settings.preset("demo"), changes)
    model = config.model.build()
    batch = {"tokens": jax.ShapeDtypeStruct((4, length + 1), jnp.int32)}
    step = jax.jit(jax.value_and_grad(models.loss_fn(model))).lower(models.abstract_params(model), batch)
    reserved = step.compile().memory_analysis().temp_size_in_bytes
    estimate = _memory.estimate_memory(config)
    assert reserved / 1.4 < estimate.activations_bytes < reserved * 1.4
    assert estimate.parameters_bytes == estimate.gradients_bytes == 4 * models.num_params(model)


def test_memory_estimate_follows_the_settings():
    def total(**changes):
        values = {k.replace("__", "."): v for k, v in changes.items()}
        return _memory.estimate_memory(settings.update(settings.preset("llama500m"), values), on_gpu=True)

    base = total()
    assert 0.45 < total(data__accumulate=64).activations_bytes / base.activations_bytes < 0.55
    assert total(model__remat=True).activations_bytes < base.activations_bytes / 2
    assert total(optimizer__name="adamw").optimizer_bytes > 1.8 * base.optimizer_bytes
    assert total(mesh__data=16, data__accumulate=16) == base
    assert 15e9 < base.total_bytes < 40e9


@pytest.mark.parametrize(("backend", "is_kept"), [("gpu", True), ("cpu", False)])
@long
def test_what_is_printed_below_python_is_kept_on_gpus(backend, is_kept, tmp_path):
    """NCCL writes its warnings to C's standard output; gloo, on CPUs, only chatter."""
    program = (
        "import os, jax\n"
        "from scape_gasloc.commands import pretrain\n"
        f"jax.default_backend = lambda: {backend!r}\n"
        "pretrain.join = lambda **unused: 2\n"
        "pretrain.prepare_for = lambda *unused: None\n"
        "pretrain.build = lambda config: (os.write(1, b'NCCL WARN'), os._exit(0))\n"
        "pretrain.main(['--config', 'tiny'])\n"
    )
    ended = python("-c", program, cwd=tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert ("NCCL WARN" in ended.stdout) == is_kept
