"""What commands print and write: users' text as it is, strict JSON, exit codes, units, and silence at a closed pipe."""

import contextlib
import io
import json
import math
import os
import subprocess
import sys
import types

import pytest

from scape_gasloc import _json, report
from scape_gasloc import config as settings
from scape_gasloc._terminal import console_on
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.report import compare, metrics
from scape_gasloc.swarm import command as swarm
from scape_gasloc.train import _train
from scripts.bench._lib import common, journal
from tests.scape_gasloc.report.test_report import SUMMARY, make_run
from tests.scape_gasloc.runs_for_tests import command, environment, options, tiny, write_corpus


def strict(path):
    return json.loads(path.read_text(), parse_constant=pytest.fail)


def test_brackets_are_text():
    file, text = io.StringIO(), "lr[high]/a[/x] :smile:"
    console_on(file).print(text)
    assert file.getvalue() == f"{text}\n"


def test_the_address_of_a_swarm_is_text(monkeypatch, capsys):
    nobody = contextlib.nullcontext(types.SimpleNamespace(members=list))
    monkeypatch.setattr(swarm.gasloc_jax, "Onlooker", lambda *unused, **options: nobody)
    monkeypatch.setattr(swarm.jax.config, "update", lambda *unused: None)
    swarm.main(swarm.Settings(address="[fd00:100::1]:7447", once=True))
    assert "no member answers at [fd00:100::1]:7447" in capsys.readouterr().out


def test_numbers_that_are_not_finite_are_strict_json_and_come_back(tmp_path):
    record = {"step": 1, "local_secs": [math.inf], "swarm": [{"name": "nan", "loss": -math.inf}]}
    with metrics.MetricsWriter(tmp_path, tensorboard=False) as writer:
        writer.write(record)
    journal.add(tmp_path / "runs.jsonl", record)
    common.save(tmp_path / "bench.json", record)
    assert all(map(strict, tmp_path.iterdir()))
    assert journal.read(tmp_path / "runs.jsonl") == [record]
    assert metrics.read(tmp_path)[0].items() >= record.items()
    assert math.isnan(_json.loads('{"loss": NaN}')["loss"])  # as earlier versions wrote it


def test_a_run_that_diverged_fails_and_ranks_last(tmp_path, monkeypatch):
    folder = make_run(tmp_path / "a", finished=False)
    monkeypatch.setattr(_train, "summarise", lambda *unused: SUMMARY | {"validation_loss": math.nan})
    monkeypatch.setattr(report, "write_report", lambda folder: None)
    stub = types.SimpleNamespace
    run = stub(
        folder=folder, setup=None, locked=stub(files=folder, disks=Disks(), publish=lambda final: None)
    )
    outcome = _train._write_results(run, (stub(step=40), stub(loss=math.nan)))
    assert outcome.exit_code == 1 and "diverged" in outcome.failure
    assert strict(folder / "summary.json")["validation_loss"] == "nan"
    rows = compare.table([report.read_run(folder), report.read_run(make_run(tmp_path / "b"))])
    assert [row[5] for row in rows] == ["2.1300", "nan"]


PRINTS = """
from scape_gasloc.commands import _cli
import dataclasses
_cli.run(lambda settings: print("word " * 10**5), dataclasses.make_dataclass("Settings", []), None)
"""


@pytest.mark.parametrize(
    "arguments",
    [
        ["-m", "scape_gasloc", "--help"],
        pytest.param(["-c", PRINTS], marks=pytest.mark.long, id="print"),
        pytest.param(
            "-m scape_gasloc plan --config tiny --workers 2 --bandwidth 1gbit".split(),
            marks=pytest.mark.long,
            id="rich",
        ),
    ],
)
def test_a_closed_pipe_ends_a_command_silently(arguments):
    reader, writer = os.pipe()
    os.close(reader)
    buffered = environment() | {"PYTHONUNBUFFERED": ""}
    with open(writer) as pipe:
        done = subprocess.run(
            [sys.executable, *arguments], stdout=pipe, stderr=subprocess.PIPE, env=buffered, timeout=200
        )
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.long
def test_a_run_is_saved_when_its_pipe_closes(tmp_path):
    changes = {"run.steps": 10**6, "mesh.data": 1, "optimizer.name": "adamw"}
    config = settings.update(tiny(write_corpus(tmp_path)), changes | {"run.folder": "a[/x]"})
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command(*options(config)), cwd=tmp_path, env=environment(), **pipes) as process:
        try:
            said = ""
            while "mean loss" not in said and (line := process.stdout.readline()):
                said += line
            process.stdout.close()
            assert (process.wait(200), process.stderr.read()) == (141, "")
        finally:
            process.kill()
    assert "a[/x]" in said
    assert any((tmp_path / "a[/x]/checkpoints").iterdir())
