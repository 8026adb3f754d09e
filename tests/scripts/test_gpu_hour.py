"""scripts/gpu/hour.py: which runs it makes, who has the card when, and the whole command in small."""

import json
import math
import sys
import time

import psutil
import pytest

from scape_gasloc import models
from scape_gasloc.config import preset, update
from scripts.gpu import _hour_report, hour
from scripts.gpu._hour_plan import METHODS, SIZES, SPEED_RUNS, Trial, speed_settings, trials
from scripts.gpu._jobs import Job, run_jobs
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import ROOT, python


@pytest.mark.parametrize("method", METHODS)
def test_a_gpu_trains_17_million_parameters_and_scape_keeps_its_warm_up(method):
    config = update(preset("llama134m"), Trial(SIZES["gpu"], method).settings())
    assert config.mesh.workers == 8 and round(models.num_params(config.model.build()) / 1e6) == 17
    assert not config.optimizer._is_compensated or config._density_warmup_steps == 800


@pytest.mark.parametrize("name", SPEED_RUNS)
def test_a_timed_worker_has_the_model_and_micro_batch_of_its_configuration(name):
    whole = preset(SPEED_RUNS[name][0])
    one = update(whole, speed_settings(name, None))
    rows = [x.data.global_batch // (x.mesh.workers * x.data.accumulate) for x in (whole, one)]
    assert rows[0] == rows[1] and one.mesh.workers == 1 and one.data.accumulate <= whole.data.accumulate
    assert (one.model, one.data.length, one.optimizer.name) == (
        whole.model,
        whole.data.length,
        whole.optimizer.name,
    )


def test_each_method_gets_the_best_rate_of_its_dense_twin():
    size, runs = SIZES["gpu"], {}
    best = {"adamw": 4 * size.rate, "adams": size.rate}
    while due := [
        x for x in trials(size, ["adamw", "adams", "scape", "compress"], runs) if x.name not in runs
    ]:
        for trial in due:
            loss = 1 + abs(math.log2(trial.size.rate / best[trial.method])) if trial.method in best else 1.25
            runs[trial.name] = {
                "method": trial.method,
                "rate": trial.size.rate,
                "loss": loss,
                "bytes_sent_total": 1,
            }
    assert len(runs) == 5 + 3 + 2
    text = " ".join(_hour_report.text(runs).split())
    assert "scape 0.002 1.250 +0.250 to adams" in text and "compress 0.008 1.250 +0.250 to adamw" in text


def job(name, code):
    start = "import os, time; from scripts.gpu._jobs import *; now = time.time; "
    return Job(name, [sys.executable, "-c", start + code], {"PYTHONPATH": str(ROOT)})


def test_jobs_prepare_side_by_side_and_are_timed_alone_in_their_order(tmp_path):
    timed = "a = now(); time.sleep({}); wait_for_card(); b = now(); time.sleep(0.2); report(dict(t=[a, b, now()]))"
    jobs = [
        job("slow", timed.format(1)),
        job("fast", timed.format(0)),
        job("untimed", "time.sleep(1.5); report(dict(t=[now()]))"),
        job("broken", "wait_for_card(); 1 / 0"),
        job("late", timed.format(0)),
    ]
    found = {job.name: result for job, result in run_jobs(jobs, tmp_path, 4, math.inf)}
    assert list(found) == ["untimed", "slow", "fast", "broken", "late"]
    assert "ZeroDivisionError" in found.pop("broken")["error"]
    (untimed,), slow, fast, late = (x["t"] for x in found.values())
    assert max(slow[0], fast[0]) < untimed < slow[1] < slow[2] < fast[1] < fast[2] < late[0]


def test_a_job_and_its_children_end_when_the_time_is_over(tmp_path):
    code = "import subprocess; print(subprocess.Popen(['sleep', '60']).pid, flush=True); time.sleep(60)"
    assert not list(run_jobs([job("long", code)], tmp_path, 1, time.monotonic() + 2))
    pid = int((tmp_path / "long.log").read_text())
    time.sleep(0.2)
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE


@pytest.mark.parametrize("content", ['{"task": {"device": "A100"}, "jobs": {}}', "[]", "{"])
def test_other_results_are_not_overwritten(content, tmp_path):
    (tmp_path / "hour.json").write_text(content)
    with pytest.raises(ValueError, match="Use another --out"):
        hour.load_results(tmp_path / "hour.json", {"device": "H100"})


@long
def test_it_measures_every_kind_in_small_and_goes_on_where_it_was(tmp_path):
    def measure(*names):
        ended = python(ROOT / "scripts/gpu/hour.py", "--out", tmp_path, "--only", *names, timeout=900)
        assert ended.returncode == 0, ended.stdout + ended.stderr
        return ended.stdout

    assert (
        measure("speed-llama500m", "speed-gasloc134m", "update-adamw", "update-scape").count(" left: ") == 4
    )
    assert "left: speed" not in measure(
        "speed-llama500m", "kernels", "*-scape", "loss-adams-*", "loss-scape-0.008"
    )
    jobs = json.loads((tmp_path / "gpu_hour.json").read_text())["jobs"]
    assert jobs["kernels"]["checks"]["pallas equal"] == 2 and jobs["speed-gasloc134m"]["tokens_per_sec"] > 0
    assert jobs["pair-scape"]["loss"] == pytest.approx(jobs["solo-scape"]["loss"], abs=0.02)
    tables = [list(rows(jobs)) for rows in _hour_report.TABLES.values()]
    assert [len(rows) for rows in tables] == [2, 2, 1, 2] and (tmp_path / "gpu_hour.png").exists()
    assert float(tables[-1][-1]["validation loss"]) < math.log(320) - 1
    assert not list(tmp_path.rglob("checkpoints/*"))
