"""What the releases stored goes on to the losses that they reached themselves.

Each archive holds a prepared text, and runs of 12 steps as they were after step 6. Those with a commit in their name have
their commands in config.json. released.tar.xz is of commit c301b51, and has the configuration tiny with
--data.source data --model.vocab_size 257 --model.n_layers 1 --model.width 4 --model.n_heads 2 --model.n_kv_heads 1
--model.ff_width 16 --data.length 32 --data.global_batch 8 --run.steps 12 --checkpoint.every 6 --eval.batches 2
--eval.final_batches 2 --log.every 1 --mesh.data 2 --optimizer.block_size 64, and the optimizer that gives a run its name.
"""

import io
import json
import socket
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from scape_gasloc.checkpoint import runs
from scape_gasloc.report import metrics
from scape_gasloc.train import build, train
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import environment, pretrain


def unpacked(name, folder):
    with tarfile.open(Path(__file__).with_name(f"{name}.tar.xz")) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 added filters
        archive.extractall(folder)
    return folder


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    return unpacked("released", tmp_path_factory.mktemp("released"))


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["scape", "sharded", "onebit", "gasloc", "adamw"])
def test_a_stored_run_continues(name, stored, monkeypatch):
    monkeypatch.chdir(stored)
    folder, expected = Path("runs", name), json.loads(Path("expected.json").read_text())[name]
    setup = build(runs.load_config(folder))
    assert train(setup, folder, resume=True, out=io.StringIO()).exit_code == 0
    found = metrics.read(folder)
    assert [x["loss"] for x in found if "loss" in x] == pytest.approx(expected["losses"], rel=2e-5)
    assert found[-1]["validation_loss"] == pytest.approx(expected["validation_loss"], rel=2e-5)


LATER = {
    "5ab42f5": ("scape", "onebit", "lion", "spice", "diloco", "member"),
    "95c9835": ("whitened-onebit", "whitened-scape", "muon-gossip", "chat"),
    "ea194f9": ("compress-adamw", "compress-muon", "picked-diloco"),
    "0f28764": ("compress-overlap", "signs-diloco", "delayed-gossip"),
    "07b54008": ("aged-scape", "decayed-sharded", "four-bit-gossip"),
}
# Together they have every format: of onebit, whitening, chats, Muon, compress and overlap, and versioned settings.
OF_EACH_FORMAT = [
    ("5ab42f5", "onebit"),
    ("95c9835", "whitened-onebit"),
    ("95c9835", "chat"),
    ("ea194f9", "compress-muon"),
    ("0f28764", "compress-overlap"),
    ("07b54008", "four-bit-gossip"),
]


def assert_ends_as_it_did(folder, commit, name):
    expected = json.loads((folder / "expected.json").read_text())[name]
    summary = json.loads((folder / "runs" / name / "summary.json").read_text())
    changed_rule = 0.02 if commit == "ea194f9" and name.startswith("compress") else None
    assert {key: summary[key] for key in expected} == pytest.approx(expected, rel=2e-5, abs=changed_rule)


@pytest.mark.parametrize(("commit", "name"), OF_EACH_FORMAT)
def test_a_run_of_each_format_continues(commit, name, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked(f"released-{commit}", tmp_path))
    folder = Path("runs", name)
    assert train(build(runs.load_config(folder)), folder, resume=True, out=io.StringIO()).exit_code == 0
    assert_ends_as_it_did(tmp_path, commit, name)


@long
@pytest.mark.parametrize(("commit", "name"), [(commit, x) for commit in LATER for x in LATER[commit]])
def test_a_run_of_a_later_release_continues(commit, name, tmp_path):
    """By the command, since their workers shared one device, which only a new process can restore."""
    unpacked(f"released-{commit}", tmp_path)
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        listen = ["--swarm.listen", f"127.0.0.1:{free.getsockname()[1]}"] if name == "member" else []
    ended = pretrain("--resume", f"runs/{name}", *listen, cwd=tmp_path, timeout=400)
    assert ended.returncode == 0, ended.stderr
    assert_ends_as_it_did(tmp_path, commit, name)


@long
@pytest.mark.parametrize(("commit", "loss"), [("95c9835", 0.977935), ("ea194f9", 0.623337)])
def test_a_users_own_step_continues_from_its_stored_state(commit, loss, tmp_path):
    """The scripts use whitened SCAPE and `compress`, and restore by Flax's serialization, which goes by field names."""
    folder = unpacked(f"released-{commit}", tmp_path)
    command = [sys.executable, "own_step.py"]
    ended = subprocess.run(
        command, cwd=folder, env=environment(), capture_output=True, text=True, timeout=120
    )
    assert ended.returncode == 0, ended.stderr
    assert float(ended.stdout) == pytest.approx(loss, rel=2e-5, abs=0.02 if commit == "ea194f9" else None)
