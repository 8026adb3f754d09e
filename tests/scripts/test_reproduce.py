"""Which rows of a paper's table are started, and with what. test_launchers.py submits them to a real Slurm."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from scape_gasloc.commands import pretrain
from scape_gasloc.config import update
from scape_gasloc.report import metrics
from scripts import reproduce
from tests.helpers import long
from tests.scape_gasloc.distributed.cluster import until
from tests.scape_gasloc.runs_for_tests import ROOT, environment, write_corpus
from tests.scripts.test_slurm import told

TINY = (
    "--model.preset tiny --model.vocab_size 61 --model.n_layers 1 --data.source text --data.global_batch 8 "
    "--data.length 16 --eval.every 0 --eval.final_batches 1 --mesh.platform cpu --log.tensorboard False"
).split()
SBATCH = 'case "$*" in *--job-name=adams-lr*) exit 1;; esac; (IFS="|"; echo "$*") >> submitted; echo 7'


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    """A working folder with a text, and a Slurm that records jobs and refuses those of adams with a rate."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    for name, line in {"sbatch": SBATCH, "squeue": "cat queue"}.items():
        Path(name).write_text(f"#!/bin/sh\n{line}\n")
        Path(name).chmod(0o755)
    Path("queue").touch()
    Path("text").mkdir()
    write_corpus(tmp_path / "text", tokens=4000)


def submit(flags, code=0):
    """The arguments of sbatch, by the name of the row."""
    Path("submitted").write_text("")
    assert reproduce._main(["--slurm", "--data.source", "text", *flags.split()]) == code
    jobs = [line.split("|") for line in Path("submitted").read_text().splitlines()]
    return {Path(words[-1]).name: words for words in jobs}


@pytest.mark.parametrize("option", ["--nodes=2", "-N2", "--ntasks=8"])
def test_options_that_contradict_a_row_queue_nothing(option, capsys):
    assert not submit(f"--config llama500m --workers 32 --slurm={option}", code=2)
    assert "needs 32 for its 32 GPUs" in capsys.readouterr().err


def trained_by(job, recipe):
    """The settings and the run to resume, as the batch script hands them to the trainer."""
    at = next(at for at, word in enumerate(job) if word.endswith(".sbatch"))
    return pretrain.parse(told(job[at], Path.cwd(), *job[at + 1 :], CONFIG=recipe)[1])


@long
@pytest.mark.parametrize("recipe", reproduce._TABLES)
def test_the_jobs_train_the_documented_rows(recipe):
    section = (ROOT / "docs/reproduce.md").read_text().split("\n## GASLoC")["gasloc" in recipe]
    documented = dict(re.findall(r"\| `([\w.-]+)` \| (?:none|`(--[^`]+)`) \|", section))
    jobs = submit(f"--config {recipe}")
    assert list(jobs) == list(documented)
    for name, flags in documented.items():
        config, expected = (
            trained_by(jobs[name], recipe)[0],
            pretrain.parse(["--config", recipe, *flags.split()])[0],
        )
        added = {
            "run.folder": os.path.abspath(f"runs/{recipe}/{name}"),
            "data.source": os.path.abspath("text"),
        }
        added |= {"mesh.platform": "gpu", "log.every": config.log.every}
        if expected.outer.name == "gasloc":
            added["outer.topology"] = expected.outer.topology or "random_pairs"
        assert config == update(expected, added) and "--nodes=8" in jobs[name]


@long
def test_a_repeated_command_submits_only_what_is_left(capsys):
    jobs = submit("--config gpt345m")
    for name in ("adamw", "adams"):
        Path("runs/gpt345m", name).mkdir(parents=True)
        trained_by(jobs[name], "gpt345m")[0].save(f"runs/gpt345m/{name}/config.json")
    summary = Path("runs/gpt345m/adamw/summary.json")
    summary.write_text(json.dumps({"steps": 100_000, "validation_loss": 2.5}))
    Path("runs/gpt345m-logs/adams/5").mkdir()
    Path("queue").write_text(
        re.search(r"--job-name=(\S+)", " ".join(jobs["scape-d0.1"]))[1] + "|job 7 is PENDING\n"
    )
    again = submit("--config gpt345m --checkpoint.every 50")
    assert list(again) == ["adams", "scape-d0.01"] and "job 5 FAILED" in capsys.readouterr().out
    config, resumed = trained_by(again["adams"], "gpt345m")
    assert resumed.name == "adams" and config.checkpoint.every == 50
    assert not submit("--config gpt345m --dry-run", code=1)
    assert not submit("--config gpt345m --run.steps 500", code=2)
    assert "other settings: --run.steps 100000" in capsys.readouterr().err
    assert len(submit("--config gpt345m --run.steps 500 --out other")) == 4
    summary.write_text(json.dumps({"steps": 100_000, "validation_loss": "nan"}))
    assert not submit("--config gpt345m --rows adamw", code=1)
    Path("queue").unlink()  # squeue fails
    assert not submit("--config gpt345m", code=2)


def test_a_row_that_slurm_refuses_does_not_stop_the_others(capsys):
    jobs = submit("--config gpt345m --rows adams adamw --workers 32 8 --learning-rates 1e-3", code=1)
    assert list(jobs) == ["adams-w32-lr0.001", "adamw-w32-lr0.001", "adamw-lr0.001"]
    assert re.search(r"adams-lr0.001 +FAILED", capsys.readouterr().out)
    config = trained_by(job := jobs["adamw-w32-lr0.001"], "gpt345m")[0]
    assert (config.mesh.data, config.schedule.learning_rate) == (32, 1e-3) and "--nodes=32" in job


@long
@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--rows scape", "Its --rows are gasloc-1peer"),
        ("--learning-rates 1e-3 -1", "schedule.learning_rate"),
        ("--learning-rates 1e-3 --schedule.learning_rate 1e-3", "only one"),
        ("--workers 8 0", "mesh.worker"),
        ("--mesh.worker 32", "Use --workers"),
        ("--outer.name noloco", "none of these rows"),
        ("--rows gasloc-2peer --outer.peers 4", "none of these rows"),
        ("--outer.delay 2", "row gasloc-h1"),
        ("--data.source absent", "no train.tokens"),
    ],
)
def test_nothing_is_submitted_if_any_row_is_wrong(flags, message, capsys):
    assert not submit(f"--config gasloc134m {flags}", code=2)
    assert message in capsys.readouterr().err and not Path("runs").exists()


def test_the_settings_of_spice_leave_dense_gossip_alone():
    jobs = submit(
        "--config gasloc134m --rows gasloc-2peer spice --outer.peers 6 --outer.payload_density 0.03"
    )
    assert {"6", "0.03"} <= set(jobs["spice"]) and not {"6", "0.03"} & set(jobs["gasloc-2peer"])


@long
def test_local_rows_go_on_after_a_failure_and_resume_after_ctrl_c():
    flags = "--config gasloc134m --rows diloco adamw --workers 2 --run.steps 1500 --checkpoint.every 0 --out table"
    command, run = [sys.executable, reproduce.__file__, *flags.split(), *TINY], Path("table/adamw-w2")
    Path("table").mkdir()
    Path("table/diloco-w2").touch()  # the trainer cannot make its folder
    with subprocess.Popen(command, env=environment(), start_new_session=True) as process:
        try:
            until(lambda: metrics.read(run) or process.poll() is not None, str)
        finally:
            os.killpg(process.pid, signal.SIGINT)
    assert process.returncode == 130 and any(run.glob("checkpoints/[0-9]*"))
    first = metrics.read(run)[0]
    done = subprocess.run(command, env=environment(), capture_output=True, text=True, timeout=300)
    assert done.returncode == 1 and metrics.read(run)[0] == first
    assert re.search(r"diloco-w2 +FAILED with exit code 2\nadamw-w2 +finished", done.stdout)
