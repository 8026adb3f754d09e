"""What the releases stored goes on to the losses that they reached themselves.

Each archive holds a prepared text, and runs of 12 steps as they were after step 6. Those with a commit in their name have
their commands in config.json. released.tar.xz is of commit c301b51, and has the configuration tiny with
--data.source data --model.vocab_size 257 --model.n_layers 1 --model.width 4 --model.n_heads 2 --model.n_kv_heads 1
--model.ff_width 16 --data.length 32 --data.global_batch 8 --run.steps 12 --checkpoint.every 6 --eval.batches 2
--eval.final_batches 2 --log.every 1 --mesh.data 2 --optimizer.block_size 64, and the optimizer that gives a run its name.
"""

import io
import json
import tarfile
from pathlib import Path

import numpy as np
import pytest

from scape_gasloc.checkpoint import Checkpoints, runs
from scape_gasloc.checkpoint._leaves import by_path
from scape_gasloc.config import dotted
from scape_gasloc.report import metrics
from scape_gasloc.train import build, restore, train
from tests.helpers import assert_bit_equal, long
from tests.scape_gasloc.runs_for_tests import free_port, pretrain, python, stored_arrays


def unpacked(name, folder):
    with tarfile.open(Path(__file__).with_name(f"{name}.tar.xz")) as archive:
        archive.extraction_filter = tarfile.data_filter
        archive.extractall(folder)
    return folder


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    return unpacked("released", tmp_path_factory.mktemp("released"))


def test_the_first_onebit_opens_whole_and_says_that_its_rule_changes(tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked("released", tmp_path))
    with Checkpoints(folder := Path("runs", "onebit")) as checkpoints:
        state = restore(build(runs.load_config(folder)), checkpoints)
    state.loader.close()
    assert state.step == 6 and "onebit goes on with today's rule" in state.resume_note
    assert_bit_equal(
        by_path({"params": state.params, "opt_state": state.opt_state}), stored_arrays(folder, 6)
    )


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["scape", "sharded", "onebit", "gasloc", "adamw"])
def test_a_stored_run_continues(name, stored, monkeypatch):
    monkeypatch.chdir(stored)
    folder, expected = Path("runs", name), json.loads(Path("expected.json").read_text())[name]
    setup = build(runs.load_config(folder))
    assert train(setup, folder, resume=True, out=io.StringIO()).exit_code == 0
    has_another_rule = name in ("onebit", "sharded")  # which had replay_adam
    found, tolerance = metrics.read(folder), 0.05 if has_another_rule else None
    assert [x["loss"] for x in found if "loss" in x] == pytest.approx(
        expected["losses"], rel=2e-5, abs=tolerance
    )
    assert found[-1]["validation_loss"] == pytest.approx(expected["validation_loss"], rel=2e-5, abs=tolerance)


LATER = {
    "5ab42f5": ("scape", "onebit", "lion", "spice", "diloco", "member"),
    "95c9835": ("whitened-onebit", "whitened-scape", "muon-gossip", "chat"),
    "ea194f9": ("compress-adamw", "compress-muon", "picked-diloco"),
    "0f28764": ("compress-overlap", "signs-diloco", "delayed-gossip"),
    "07b54008": ("aged-scape", "decayed-sharded", "four-bit-gossip"),
    "57085153": ("compensated", "compensated-sharded", "replay", "slow-masks"),
    "07ad5462": ("windows", "windows-sharded", "groups", "stacked-compress", "gpt"),
}
STORED = [(commit, name) for commit in LATER for name in LATER[commit]]
OF_REMOVED_LAYOUTS = (
    "compensated-sharded",
    "replay",
    "aged-scape",
    "scape",
)  # The last two had staleness_power.
OF_REPLACED_RULES = (*OF_REMOVED_LAYOUTS, "compensated", "slow-masks")
# Together they have every format: of onebit, a swarm, whitening, chats, Muon, compress, overlap, four-bit gossip and
# the compensated rule.
OF_EACH_FORMAT = (
    "onebit",
    "member",
    "whitened-scape",
    "chat",
    "compress-muon",
    "compress-overlap",
    "four-bit-gossip",
    "compensated",
)


@pytest.mark.parametrize(("commit", "name"), [x for x in STORED if x[1] in OF_EACH_FORMAT])
def test_a_run_of_each_format_opens_whole(commit, name, tmp_path, monkeypatch):
    """Every setting and every array is as stored. No step is compiled, which would take ten times as long."""
    monkeypatch.chdir(unpacked(f"released-{commit}", tmp_path))
    folder = Path("runs", name)
    config, stored = runs.load_config(folder), json.loads((folder / "config.json").read_text())
    loaded = json.loads(json.dumps(dotted(config)))
    settings = {
        f"{section}.{key}": x for section in stored.keys() - {"about"} for key, x in stored[section].items()
    }
    for removed in ("revision", "mask_every", "staleness_power"):
        del settings[f"optimizer.{removed}"]
    same_meaning = {"run.folder": str(folder), "optimizer.payload_dtype": "auto"}
    if config.optimizer.name != "scape":
        same_meaning["optimizer.rule"] = "compensated"
    if config.optimizer.name == "onebit":  # whose limit was each worker's
        same_meaning["optimizer.clip_norm"] = 1 / config.mesh.data**0.5
    assert {key: loaded[key] for key in settings} == settings | same_meaning
    with Checkpoints(folder) as checkpoints:
        state = restore(build(config), checkpoints)
    assert (state.step, state.loader.get_state()["step"], bool(state.resume_note)) == (
        6,
        6,
        name == "compensated",
    )
    state.loader.close()
    arrays = by_path({"params": state.params, "opt_state": state.opt_state})
    assert_bit_equal(arrays, stored_arrays(folder, 6))


@pytest.mark.sampled
@pytest.mark.parametrize(("commit", "name"), [x for x in STORED if x[1] in OF_REMOVED_LAYOUTS])
def test_a_run_of_a_removed_layout_keeps_its_moments_residuals_and_ages(commit, name, tmp_path, monkeypatch):
    monkeypatch.chdir(unpacked(f"released-{commit}", tmp_path))
    with Checkpoints(folder := Path("runs", name)) as checkpoints:
        state = restore(build(runs.load_config(folder)), checkpoints)
    state.loader.close()
    assert state.step == 6 and "SCAPE goes on with today's compensated rule" in state.resume_note
    stored = stored_arrays(folder, 6)
    for path, x in by_path({"params": state.params, "opt_state": state.opt_state}).items():
        wanted = stored.get(path, 0)  # Only the rotation may be new.
        if "/h/" in path and (moment := stored.get(path.replace("/h/", "/moment/"))) is not None:
            wanted = wanted + moment.reshape(-1)[: x[0].size].reshape(x[:1].shape)
        elif "/age/" in path:
            wanted = wanted.reshape(-1)[: x.size].reshape(x.shape)
        np.testing.assert_array_equal(x, 0 if path.endswith("rotation") else wanted, path)


@pytest.mark.long
def test_a_run_on_separate_disks_continues_from_one_of_them(tmp_path, monkeypatch):
    """Two hosts of commit 0f28764 wrote the disks a and b, with top-k. It restarted both residuals, and we keep b's."""
    monkeypatch.chdir(unpacked("separate-disks-0f28764", tmp_path) / "b")
    folder = Path("runs", "disks")
    assert train(build(runs.load_config(folder)), folder, resume=True, out=io.StringIO()).exit_code == 0
    expected = json.loads((tmp_path / "expected.json").read_text())
    assert metrics.read(folder)[-1]["validation_loss"] == pytest.approx(expected["validation_loss"], abs=1e-3)
    assert metrics.read(folder)[-1]["validation_loss"] == pytest.approx(5.463015, rel=2e-5)


@long
@pytest.mark.parametrize(("commit", "name"), STORED)
def test_a_run_of_a_later_release_continues(commit, name, tmp_path):
    """By the command, since their workers shared one device, which only a new process can restore."""
    unpacked(f"released-{commit}", tmp_path)
    listen = ["--swarm.listen", f"127.0.0.1:{free_port()}"] if name == "member" else []
    ended = pretrain("--resume", f"runs/{name}", *listen, cwd=tmp_path, timeout=400)
    assert ended.returncode == 0, ended.stderr
    expected = json.loads((tmp_path / "expected.json").read_text())[name]
    summary = json.loads((tmp_path / "runs" / name / "summary.json").read_text())
    changed_rule = 0.02 if commit == "ea194f9" and name.startswith("compress") else None
    if name == "decayed-sharded":  # its bfloat16 copy is rounded once more when the decay moves into it
        changed_rule = 1e-3
    if name in ("windows", "windows-sharded"):  # they go on under today's compensated rule
        changed_rule = 0.03
    if name in OF_REPLACED_RULES:
        changed_rule = 0.1
        assert "SCAPE goes on with" in ended.stdout + ended.stderr
    assert {key: summary[key] for key in expected} == pytest.approx(expected, rel=2e-5, abs=changed_rule)


@long
@pytest.mark.parametrize(
    ("commit", "arguments", "loss", "tolerance"),
    [
        ("95c9835", [], 0.977935, None),
        ("ea194f9", [], 0.623337, 0.02),
        ("57085153", ["default", "paper"], 0.8300, 1e-4),
        ("57085153", ["compensated"], 0.2568, 0.05),
    ],
)
def test_a_users_own_step_continues_from_its_stored_state(commit, arguments, loss, tolerance, tmp_path):
    """The scripts use SCAPE and `compress`, and restore by Flax's serialization, which goes by field names."""
    script = unpacked(f"released-{commit}", tmp_path) / "own_step.py"
    if commit == "95c9835":  # It relied on the default rule, and takes the changelog's upgrade step.
        script.write_text(script.read_text().replace("density=0.1,", "density=0.1, rule='paper',"))
    ended = python("own_step.py", *arguments, cwd=tmp_path)
    assert ended.returncode == 0, ended.stderr
    assert float(ended.stdout) == pytest.approx(loss, rel=2e-5, abs=tolerance)
