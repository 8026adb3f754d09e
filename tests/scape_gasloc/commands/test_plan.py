"""scripts/plan.py: the plan of a run, its advice, its files, and what it refuses."""

import dataclasses
import json
import math
import re
import signal
import subprocess
import sys

import pytest

from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.commands import plan, pretrain
from scape_gasloc.simulate import METHODS, exchange_of, gpu_compiler
from scape_gasloc.simulate import _plan as planning
from scape_gasloc.swarm.advice import swarm_advice
from scape_gasloc.train._hardware import device_of, mfu_per_token
from tests.gpu_compile import compile_memory
from tests.scape_gasloc.runs_for_tests import ROOT


def lines(capsys):
    return capsys.readouterr().out.splitlines()


def rows_of(config="llama500m", bandwidth="400gbit", **changes):
    given = plan.Settings(workers=64, bandwidth=bandwidth, **changes)
    made, _ = plan.make_plan(settings.preset(config), given)
    return made, [made.predict(method) for method in planning.alternatives(given.densities)]


def test_a_plan_prints_every_method_and_one_to_take(capsys):
    assert plan.main("--config llama1p8b --workers 64 --bandwidth 25gbit --densities 0.1 0.03".split()) == 0
    shown = lines(capsys)
    names = "config: adamw onebit_d0.25 scape_d0.1 scape_d0.03 diloco gasloc_1peer Take Assumed:".split()
    assert set(names) <= {line.split()[0] for line in shown if line.strip()}
    dense = next(line for line in shown if line.startswith("adams "))
    assert "1.00x" in dense and "14.4 GB" in dense
    text = " ".join(" ".join(shown).split())
    assert "gh200 at 40% of 989 TFLOP/s (assumed, not measured)" in text


@pytest.mark.long
def test_the_settings_own_method_is_planned_with_its_changes(capsys):
    """Settings of pretrain.py may follow: another density is another row of one's own."""
    arguments = (
        "--config llama500m --workers 8 --bandwidth 10gbit --optimizer.density 0.02 --data.global_batch 512"
    )
    assert plan.main(arguments.split()) == 0
    text = "\n".join(lines(capsys))
    assert "config: scape d=0.02" in text and "2,097,152 tokens" in text


def test_bits_are_planned_with_their_bytes_and_their_time():
    config = settings.update(settings.preset("llama500m"), {"optimizer": {"name": "adamw", "bits": 2}})
    made, rows = rows_of()
    own, by_name = (
        dataclasses.replace(made, config=config).predict_configured(),
        {row.method: row for row in rows},
    )
    assert dataclasses.replace(own, method="adamw_2bit") == by_name["adamw_2bit"]
    assert own.update_secs > by_name["adamw"].update_secs
    assert 14 < by_name["adamw"].sent_bytes / own.sent_bytes < 15


def test_rounds_come_from_the_configuration_or_the_command_line():
    config = settings.preset("gasloc551m")
    made, _ = plan.make_plan(config, plan.Settings(workers=8, bandwidth="1gbit"))
    own, same = made.predict_configured(), made.predict(METHODS["gasloc_1peer"])
    assert own.local_steps == 30 and own.exposed_secs == pytest.approx(same.exposed_secs)
    made, _ = plan.make_plan(config, plan.Settings(workers=8, bandwidth="1gbit", local_steps=10))
    assert made.predict_configured().exposed_secs == pytest.approx(3 * own.exposed_secs)


@pytest.mark.parametrize(
    "given", [{"tokens_per_sec": 32768.0}, {"step_secs": 2.0}]
)  # 2**22 tokens of a step on 64 workers
def test_a_measured_worker_sets_the_compute(given):
    _, rows = rows_of(**given)
    for row in rows:
        assert row.compute_secs == pytest.approx(2.0)
        # The update is in what was measured, but a worker alone compresses nothing.
        assert (row.update_secs > 0) == row.method.endswith(("_1bit", "_2bit"))


def test_a_device_sets_compute_and_update():
    _, rows = rows_of(device="a100", utilisation=0.5)
    by_name = {row.method: row for row in rows}
    config = models.preset("llama500m")
    flops = 6 * (models.num_params(config) - 32000 * 1536) + 6 * 16 * 1536 * 4096
    assert by_name["adams"].compute_secs == pytest.approx(65536 * flops / 0.5 / 312e12)
    assert by_name["adamw"].update_secs == pytest.approx(28 * models.num_params(config) / 0.8 / 1.555e12)


@pytest.mark.long
def test_a_card_that_is_not_known_will_do_with_a_measured_speed(capsys):
    assert plan.main("--config tiny --bandwidth 1gbit --device mi300 --tokens-per-sec 9000".split()) == 0
    assert "give the memory of mi300" in capsys.readouterr().out


def test_a_swarms_plan_has_the_load_of_its_only_reachable_member():
    def advice(bandwidth):
        given = plan.Settings(workers=4, bandwidth=bandwidth, step_secs=1.0)
        made, _ = plan.make_plan(settings.preset("gasloc134m"), given)
        return made, swarm_advice(made, made.predict_configured())

    made, (text,) = advice("20mbit")
    proposals = made.predict_configured().sent_bytes * made.local_steps
    assert f"--outer.local_steps {math.ceil(3 * 8 * proposals / 20e6)}." in text
    assert advice("400gbit")[1] == []


@pytest.mark.long
def test_curves_are_written(tmp_path, capsys):
    out = tmp_path / "new" / "plan"
    arguments = f"--config tiny --workers 4 --bandwidth 1mbit --curve --curve-workers 4 8 16 --out {out}"
    assert plan.main(arguments.split()) == 0
    found = json.loads((out / "scaling.json").read_text())
    assert found["command"].endswith("--curve-workers 4 8 16 --out " + str(out))
    assert set(found["strong"]) == set(planning.CURVES)
    strong, weak = found["strong"]["adams"], found["weak"]["adams"]
    assert [row["workers"] for row in strong] == [4, 8, 16]
    assert len(found["weak"]["diloco"]) == 3  # no curve ends before the others
    assert strong[0]["compute_secs"] == pytest.approx(4 * strong[2]["compute_secs"])
    assert weak[0]["compute_secs"] == pytest.approx(weak[2]["compute_secs"])
    assert (out / "scaling.png").stat().st_size > 10_000
    text = (out / "scaling.md").read_text()
    assert "| method | 4 | 8 | 16 |" in text and "not measured" in text and str(out) in text


def test_a_folder_that_cannot_be_made_is_reported_before_any_work(tmp_path, capsys):
    file = tmp_path / "file"
    file.write_text("mine")
    for out in (file, file / "below"):
        arguments = f"--config tiny --workers 4 --bandwidth 1mbit --curve --curve-workers 4 --out {out}"
        assert plan.main(arguments.split()) == 2
        shown = capsys.readouterr()
        assert f"--out folder {out} cannot be created or written: " in shown.err
        assert shown.err.count("\n") == 1 and not shown.out
    assert file.read_text() == "mine"


def test_predictions_are_held_against_measured_cells(tmp_path, capsys):
    params = models.abstract_params(plan.of_size(0.1))
    sent = exchange_of(METHODS["adams"], params, 4).sent_bytes
    secs = 0.3 + 8 * sent / 1e7
    cell = {
        "method": "adams",
        "bandwidth": 1e7,
        "compute_secs": 0.2,
        "update_secs": 0.1,
        "bytes_per_step": sent,
    }
    cells = [
        cell | {"step_secs": secs},
        cell | {"step_secs": 2 * secs, "update_secs": -0.01, "compute_secs": 0.31},
    ]
    file = tmp_path / "comm.json"
    file.write_text(json.dumps({"settings": {"million": 0.1, "workers": 4}, "cells": cells}))
    assert plan.main(["--measured", str(file)]) == 0
    text = "\n".join(lines(capsys))
    assert "1 of 2 within 15%" in text and "-50%" in text


@pytest.mark.sampled
@pytest.mark.parametrize("reached", ["| numpy\n", "| scape_gasloc.models\n"])
def test_ctrl_c_during_the_imports_is_a_line(reached):
    """Python tells each module that it has imported, so that the signal comes at a known place."""
    command = [sys.executable, "-X", "importtime", ROOT / "scripts" / "plan.py", "--bandwidth", "1gbit"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as process:
        try:
            for line in process.stderr:
                if line.replace(" ", "").endswith(reached.replace(" ", "")):
                    process.send_signal(signal.SIGINT)
                    break
            rest = process.stderr.read()
        finally:
            process.kill()
    assert process.returncode == 130
    told = [line for line in rest.splitlines() if not line.startswith("import time:")]
    assert told[-1] == "stopped; nothing more was saved"


GIVEN = '{"settings": {"million": 0.1, "workers": 4}, "cells": '


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("{}", "lacks settings with million > 0 and workers >= 2, or cells"),
        (GIVEN + '[{"method": "adams"}]}', "the keys method"),
        (b"\xff\xfe", "which is no JSON"),
        (
            GIVEN
            + '[{"method": "adams", "bandwidth": "x", "step_secs": 1, "compute_secs": 1, "update_secs": 1, '
            '"bytes_per_step": 1}]}',
            "bandwidth of a cell must be a number, got 'x'",
        ),
    ],
)
def test_a_file_that_holds_no_cells_is_named_in_a_line(text, message, tmp_path, capsys):
    file = tmp_path / "x.json"
    file.write_bytes(text if isinstance(text, bytes) else text.encode())
    assert plan.main(["--measured", str(file)]) == 2
    told = capsys.readouterr().err
    assert message in told and str(file) in told and "comm.json of scripts/bench/comm.py" in told
    assert told.startswith("error: ") and told.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--workers 4", "--bandwidth must be given"),
        ("--config finetune", "finetune needs a model"),
        ("--workers 4 --bandwidth 1gbit --device 0gb", "give the memory, as in 12gb"),
        ("--measured nothing.json", "must be a comm.json of scripts/bench/comm.py, got nothing.json"),
        ("--config lama1p8b --workers 4 --bandwidth 1gbit", "Did you mean 'llama1p8b'?"),
        ("--workers 4 --bandwidth 1gb", "a bandwidth must be"),
        ("--workers 4 --bandwidth 1gbit --latency 5m", "a latency must be"),
        ("--workers 16385 --bandwidth 1gbit", "must be at most 16384, got 16385"),
        ("--workers 4 --nodes 3 --bandwidth 1gbit", "divide the 4 --workers, got 3"),
        ("--workers 0 --bandwidth 1gbit", "--workers must be at least 1, got 0"),
        ("--workers 4 --bandwidth 1gbit --device gh20", "Did you mean 'gh200'?"),
        ("--workers 4 --bandwidth 1gbit --tokens-per-sec 3 --step-secs 1", "Give only one"),
        ("--workers 4 --bandwidth 1gbit --step-secs 0", "--step-secs must be above 0, got 0.0"),
        ("--workers 4 --bandwidth 1gbit --utilisation 2", "above 0 and at most 1, got 2.0"),
        ("--workers 4 --bandwidth 1gbit --local-steps 0", "--local-steps must be at least 1, got 0"),
        ("--workers 4 --bandwidth 1gbit --densities 2", "density must be in (0, 1], got 2.0"),
        ("--workers 4 --bandwidth 1gbit --curve --curve-workers 0", "--curve-workers must be numbers >= 1"),
        ("--workers 4 --bandwidth 1gbit --optimizer.density 3", "optimizer.density must be in (0, 1], got 3"),
    ],
)
def test_what_does_not_fit_is_reported_in_a_line(arguments, message, capsys):
    assert plan.main(arguments.split()) == 2
    told = capsys.readouterr().err
    assert message in told and told.startswith("error: ") and told.count("\n") == 1


@pytest.mark.parametrize(
    ("arguments", "added"),
    [
        ("--workers 2 --data.global_batch 2", "--mesh.data 2 --data.accumulate 1"),
        ("--workers 63", "--mesh.data 63 --data.global_batch 1071 --data.accumulate 17"),
        ("--workers 3 --data.global_batch 8", "--mesh.data 3 --data.global_batch 9 --data.accumulate 3"),
        ("--workers 48 --data.accumulate 4", "--mesh.data 48 --data.global_batch 1152"),
        ("--config gasloc134m --workers 4", "--mesh.worker 4"),
        (
            "--config llama134m --workers 4 --outer.name gasloc --run.steps 300",
            "--mesh.worker 4 --mesh.data 1",
        ),
        ("--config llama134m --device t4", "--model.dtype float32"),
        ("--config llama500m --device h100 --optimizer.implementation pallas", ""),
        (
            "--config llama500m --device a100 --optimizer.implementation pallas",
            "--optimizer.implementation auto",
        ),
    ],
)
def test_train_takes_the_planned_run_with_the_flags_that_are_named(arguments, added):
    options, config, flags = plan._parse(arguments.split())
    assert plan.as_flags(flags) == added
    of_train = re.sub(r"--(workers|device) \S+", "", f"--config llama1p8b {arguments} {added}")
    # What train picks when it sees the card.
    picks = {"optimizer.implementation": "xla"} if options.device == "t4" else {}
    picks |= {} if "--config" in arguments else {"model.remat": False}
    assert config == settings.update(pretrain.parse(of_train.split())[0], picks)


def test_device_is_found_by_name_or_memory():
    assert device_of("RTX 4090") == device_of("24GB")
    assert device_of("a100-80gb") == dataclasses.replace(device_of("a100"), memory_bytes=80e9)
    model = models.preset("llama134m")
    assert mfu_per_token(model, 64, "NVIDIA L4", 1) > mfu_per_token(model, 64, "NVIDIA A100-SXM4-40GB", 1)
    assert mfu_per_token(model, 64, "NVIDIA L40", 1) is None


@pytest.mark.long
@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("--config llama500m --device 16gb --tokens-per-sec 9000", "--model.remat True"),
        ("--config llama500m-compressed --device 20gb", "--optimizer.name onebit"),
        ("--config llama1p8b --device 32gb", "--optimizer.offload on"),
        ("--config llama1p8b --device 16gb", "--mesh.fsdp 4"),
        ("--config gasloc134m --device 16gb --mesh.workers_per_device 2", "--mesh.worker 2 --"),
        ("--config gasloc551m --device t4-24gb", "--model.dtype float32"),
    ],
)
def test_a_run_that_does_not_fit_does_with_the_advice(arguments, advice, capsys):
    arguments = [*arguments.split(), "--workers", "2", "--bandwidth", "1gbit"]
    assert plan.main(arguments) == 0
    (flags,) = re.findall(r"It does not fit on .* With (.*) it fits", capsys.readouterr().out)
    assert advice in flags and plan.main([*arguments, *flags.split()]) == 0
    assert "It fits on" in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("variable", ["XLA_CLIENT_MEM_FRACTION", "XLA_PYTHON_CLIENT_MEM_FRACTION"])
def test_plan_respects_the_jax_memory_fraction(variable, capsys, monkeypatch):
    arguments = "--config llama500m --bandwidth 1gbit --device 80gb".split()
    assert plan.main(arguments) == 0 and "It fits on 80gb, where JAX takes 72 GB" in capsys.readouterr().out
    monkeypatch.setenv(variable, "0.2")
    assert plan.main(arguments) == 0
    assert f"not fit on 80gb, where JAX takes 16 GB of 80 GB ({variable})" in capsys.readouterr().out


QUICK = ("llama500m", "SmolLM2-135M, T4, so float32", "Qwen3-0.6B, bits, masked documents, 40 GB")


@pytest.mark.parametrize(
    "run",
    [
        pytest.param(run, marks=() if compile_memory.name_of(run) in QUICK else pytest.mark.long)
        for run in compile_memory.RUNS
    ],
    ids=compile_memory.name_of,
)
def test_the_estimate_is_just_above_what_xla_planned(run):
    config = compile_memory.config_of(run[0], compile_memory.RUNS[run])
    planned = compile_memory.stored()[compile_memory.name_of(run)]
    assert planned["picked"] == compile_memory.picked(config), "run tests.gpu_compile.compile_memory again"
    assert 0 <= compile_memory.excess(config, planned) <= compile_memory.most_excess(run)


@pytest.mark.long
def test_memory_is_compiled_on_request(capsys, monkeypatch, tmp_path):
    """Without the compiler one line says how to get it; with it XLA's figures are shown."""
    monkeypatch.setattr(gpu_compiler, "is_installed", lambda: False)
    arguments = "--config demo --workers 2 --bandwidth 1gbit --compile --data.global_batch 8".split()
    with monkeypatch.context() as without:
        without.setenv("GPU_COMPILE_DIR", str(tmp_path))
        assert plan.main(arguments) == 2
        assert "make gpu-compile" in capsys.readouterr().err
    if gpu_compiler.missing():
        pytest.skip("the GPU compiler is not here: make gpu-compile")
    assert plan.main([*arguments, "--model.remat", "True", "--optimizer.name", "adamw"]) == 0
    assert any(line.startswith("Compiled: ") for line in lines(capsys))
