"""What users type is understood, or named: values of flags, words that match nothing, aliases, and mistyped paths."""

import dataclasses
import json
import sys

import pytest

from scape_gasloc import config as settings
from scape_gasloc.commands import _cli, generate, plan, pretrain
from scape_gasloc.config._unmatched_patterns import unmatched_word_warnings
from scape_gasloc.data import _fast_tokenizer, _hub
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.evaluate import trained
from scape_gasloc.prepare import _source
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def test_flags_take_what_a_file_takes(tmp_path):
    values = {
        "checkpoint.every": "1e3", "run.steps": "20.0", "run.seed": "0x10", "model.remat": "yes", "log.telemetry": "off",
        "mesh.together": "null", "model.dtype": "~", "optimizer.offload": "false", "optimizer.no_decay": "[norm, embed]",
        "optimizer.dense": "[]", "model.width": "6.4e1", "run.name": "1e3",
    }  # fmt: skip
    (tmp_path / "a.yaml").write_text("".join(f"{key}: {value}\n" for key, value in values.items()))
    wanted, _ = pretrain.parse(["--config", "tiny", "--config-file", "a.yaml"])
    for words in (
        [f"--{k}={v}" for k, v in values.items()],
        [x for k, v in values.items() for x in (f"--{k}", *v.split())],
    ):
        assert pretrain.parse(["--config", "tiny", *words])[0] == wanted
    with pytest.raises(SystemExit):
        pretrain.parse(["--config", "tiny", "--run.steps", "1.5"])


def test_other_commands_accept_the_same_flag_values(monkeypatch):
    monkeypatch.setattr(sys, "argv", ["generate", "--tokens", "1e3", "--prompt", "null", "--chat", "1"])
    found = _cli.run(lambda found: found, generate.Settings, None)
    assert (found.tokens, found.prompt, found.chat, str(found.folder)) == (1000, "null", True, "1")
    options, _ = plan.parse(["--config", "tiny", "--workers", "1e2", "--curve-workers", "4", "1e3"])
    assert (options.workers, options.curve_workers) == (100, (4, 1000))


@pytest.mark.parametrize(
    ("key", "words", "said"),
    [
        (
            "no_decay",
            ["norm,bias"],
            "'norm,bias', which matches no parameter. Did you mean --optimizer.no_decay norm?",
        ),
        ("dense", ["norm", "Embed*"], "Did you mean --optimizer.dense norm embed?"),
        ("dense", ["nrom"], "The paths of this model consist of attention"),
        ("no_decay", [""], "matches every parameter"),
        ("no_decay", ["norm", "bias", "scale", "embed"], None),
    ],
)
def test_patterns_that_match_no_parameter_warn(key, words, said):
    found = unmatched_word_warnings(settings.update(settings.preset("tiny"), {f"optimizer.{key}": words}))
    assert [said in warning for warning in found] == ([True] if said else [])


def test_unused_prepare_settings_warn(tmp_path):
    (tmp_path / "notes").mkdir()
    for i in range(9):
        (tmp_path / f"notes/{i}.txt").write_text(f"Note {i}.")
    asked = {"column": "body", "separator": "<end>", "split": "test", "train_text_mb": float("inf")}
    asked = Settings(source="notes", out=tmp_path / "out", workers=1, validation_fraction=0.5, **asked)
    with pytest.raises(ValueError, match=r"--split test has no effect.* --column body has no effect"):
        prepare(asked)
    asked = dataclasses.replace(asked, column=Settings.column, split=Settings.split)
    (remark,) = prepare(asked)["remarks"]
    assert remark.startswith("--separator '<end>' has no effect")
    manifest = tmp_path / "out/manifest.json"
    json.loads(manifest.read_text(), parse_constant=pytest.fail)
    stored = manifest.read_text().replace('"inf"', "Infinity").replace('"format": 2', '"format": 1')
    manifest.write_text(stored.replace('"encoding": "",', ""))  # as version 0.1 wrote it
    assert prepare(asked)


@pytest.mark.parametrize(
    "repeat", ["[{0}, {0}, {0}]", "{{x: {0}, y: {0}, z: {0}}}", "{{<<: [{0}, {0}, {0}]}}"]
)
def test_aliases_that_multiply_are_refused(tmp_path, repeat):
    lines = ["a0: &a0 {b: c}", *(f"a{i + 1}: &a{i + 1} {repeat.format(f'*a{i}')}" for i in range(11))]
    for text, message in (
        ("\n".join(lines), "more than 16 aliases"),
        ("run: &a {name: *a}", "not valid YAML"),
    ):
        (tmp_path / "a.yaml").write_text(text)
        with pytest.raises(ValueError, match=message):
            settings.read_settings("a.yaml")
    (tmp_path / "a.yaml").write_text("optimizer: {dense: &words [norm], no_decay: *words}")
    assert settings.read_settings("a.yaml").values == {
        "optimizer.dense": ["norm"],
        "optimizer.no_decay": ["norm"],
    }


def test_a_mistyped_path_is_not_sent_to_the_hub(tmp_path, monkeypatch):
    asked = []
    monkeypatch.setattr(_fast_tokenizer, "from_hub", asked.append)
    monkeypatch.setattr(_source, "HubSource", lambda name, *unused: asked.append(name))
    (tmp_path / "corpus/notes").mkdir(parents=True)
    for name in (
        "corpus/ntoes",
        "corpsu/notes",
        "data/notes",
        "elsewhere/tokenizer.json",
        "corpsu",
        "my notes",
    ):
        with pytest.raises(ValueError, match="Check the path"):
            get_tokenizer(name)
        with pytest.raises(ValueError, match="there is no file or folder"):
            _source.open_source(Settings(source=name, out=tmp_path / "out"), None)
    assert not asked
    get_tokenizer("owner/model")
    for name, revision in (("owner/set", ""), ("wikitext", ""), ("corpus/other", "main")):
        _source.open_source(Settings(source=name, out=tmp_path / "out", revision=revision), None)
    assert asked == ["owner/model", "owner/set", "wikitext", "corpus/other"]


@pytest.mark.parametrize("name", ["./models/best", "saved/model.safetensors"])
def test_the_path_of_a_missing_model_is_not_sent_to_the_hub(monkeypatch, name):
    monkeypatch.setattr(_hub, "fetch", lambda name, weights: pytest.fail(f"asked for {name}"))
    monkeypatch.setattr(sys, "argv", ["generate", name])
    for given in (name, _cli.run(lambda found: found.folder, generate.Settings, None)):
        with pytest.raises(ValueError, match="there is no folder"):
            trained.load(given)
    assert not trained.is_hf(name), "which the trainer asks"
