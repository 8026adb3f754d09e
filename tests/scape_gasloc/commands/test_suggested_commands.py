"""A run that cannot start here ends with commands that can be pasted."""

import itertools
import json
import shlex
import subprocess

import pytest

from scape_gasloc.commands import pretrain
from scape_gasloc.config.presets import PRESETS, preset
from scape_gasloc.prepare._prepare import PRESETS as SOURCES
from scape_gasloc.train import _memory, _suggestions, preflight
from tests.helpers import long
from tests.scape_gasloc import runs_for_tests

LARGE = [name for name in PRESETS if preset(name).data.source != "stdlib"]


@pytest.mark.sampled
@pytest.mark.parametrize(("name", "gigabytes"), list(zip(LARGE, itertools.cycle([12, 24]))))
def test_both_commands_are_valid(name, gigabytes, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(_memory, "available_bytes", lambda: gigabytes * 10**9)
    config = preset(name)
    lines = _suggestions.commands(config, ["--config", name]).splitlines()
    words = shlex.split(lines[1])
    known = {*SOURCES, *(dataset for dataset, _, _ in SOURCES.values())}
    assert words[words.index("--source") + 1] in known and words[-2:] == ["--out", config.data.source]
    pages = "".join((runs_for_tests.ROOT / f"docs/{x}.md").read_text() for x in ("reproduce", "two-sites"))
    assert " ".join(words[words.index("--source") :]) in " ".join(pages.replace("\\", "").split())
    words = shlex.split(lines[3])
    trial, _ = pretrain.parse(words[words.index("--config") :])
    preflight.check(trial)
    assert trial.run.steps < 10 and trial.model.build().width == config.model.build().width


def test_the_trial_keeps_the_users_settings_but_not_the_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    arguments = shlex.split(
        "--config tiny --data.source a 'b c' --data.weights 1 2 --run.folder mine --run.seed 7"
    )
    (line,) = _suggestions.commands(pretrain.parse(arguments)[0], arguments).splitlines()[1:]
    words = shlex.split(line)
    trial, _ = pretrain.parse(words[words.index("--config") :])
    assert (trial.data.sources, trial.run.seed, trial.run.folder) == (("stdlib",), 7, "")


@long
def test_the_trial_trains_when_it_is_pasted(tmp_path):
    ended = runs_for_tests.pretrain("--config", "gasloc134m", "--model.n_layers", "1", cwd=tmp_path)
    assert ended.returncode == 2 and "prepare --source fineweb-10bt" in ended.stderr.splitlines()[-3]
    subprocess.run(
        ["sh", "-c", ended.stderr.splitlines()[-1]],
        cwd=tmp_path,
        env=runs_for_tests.environment(),
        check=True,
    )
    assert json.loads((tmp_path / "runs/gasloc134m-1/summary.json").read_text())["steps"] == 4
