"""A run's folder makes `--resume` import nothing and connect nowhere, unless this user has asked for that."""

import shlex
import shutil
import sys

import pytest

from _scape_common.hosts.group import Flags
from scape_gasloc.checkpoint import runs
from scape_gasloc.commands import _consent, pretrain
from scape_gasloc.config import preset, update
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import options, tiny

TRACKER = """
import pathlib, types
pathlib.Path("imported").touch()
start = lambda folder, settings: types.SimpleNamespace(write=lambda *_: None, close=lambda: None)
"""
SWARM = {"mesh.worker": 1, "swarm.join": "127.0.0.1:9"}


@pytest.fixture(autouse=True)
def new_user(monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)


def prepare(*words):
    """Does all that `train` does before it imports a tracker or connects."""
    return pretrain._prepare_start(pretrain._read_arguments(["--resume", *words]), Flags())


def stored(changes):
    config = update(preset("gasloc-demo"), {"run.folder": "run", **changes})
    return config, runs.new_folder(config)


@pytest.mark.parametrize(
    "changes",
    [
        {"log.trackers": ("wandb", "run.extra:start")},
        SWARM,
        {"mesh.worker": 1, "swarm.listen": "0.0.0.0:9", "swarm.password_file": "run/their password"},
        {"data.source": "s3://theirs/tokens"},
        {"checkpoint.parameters_from": "theirs/model"},
    ],
    ids=lambda changes: list(changes)[-1],
)
def test_stored_settings_are_refused_until_they_are_confirmed_for_that_folder(changes):
    config, folder = stored(changes)
    with pytest.raises(ValueError, match="you have not asked for") as refusal:
        prepare("run")
    confirm, without = (shlex.split(x.partition(": ")[2]) for x in str(refusal.value).splitlines())
    assert {x[2:] for x in confirm if x.startswith("--")} == changes.keys() - {"mesh.worker"}
    assert pretrain.parse(["--resume", "run", *confirm])[0] == config
    prepare("run", *confirm)
    if not changes.keys() & {"data.source", "checkpoint.parameters_from"}:
        prepare("run", *without)
    _consent.note_consent(config, folder)
    prepare("run")
    shutil.copytree("run", "received")
    with pytest.raises(ValueError, match="you have not asked for"):
        prepare("received")


def test_consent_covers_only_the_values_that_were_given():
    config, folder = stored(SWARM)
    _consent.note_consent(update(config, {"swarm.join": "127.0.0.1:8"}), folder)
    with pytest.raises(ValueError, match=r"--swarm\.join 127\.0\.0\.1:9"):
        prepare("run")


@long
def test_a_tracker_runs_in_the_users_own_run_and_its_branch_but_not_in_a_copy(
    corpus, tmp_path, monkeypatch, capsys
):
    (tmp_path / "their_tracker.py").write_text(TRACKER)
    monkeypatch.syspath_prepend(tmp_path)

    def train(*words):
        (tmp_path / "imported").unlink(missing_ok=True)
        sys.modules.pop("their_tracker", None)
        return pretrain.main(list(words)), (tmp_path / "imported").exists()

    config = tiny(corpus, optimizer__name="adams", run__steps=2, run__folder="own")
    assert train(*options(config), "--log.trackers", "their_tracker:start") == (0, True)
    assert train("--resume", "own", "--run.steps", "3", "--run.folder", "branch") == (0, True)
    assert train("--resume", "branch", "--run.steps", "4") == (0, True)
    shutil.copytree("own", "received")
    assert train("--resume", "received", "--run.steps", "3") == (2, False)
    assert "--log.trackers their_tracker:start" in capsys.readouterr().err
    assert train("--resume", "received", "--run.steps", "3", "--log.trackers") == (0, False)
