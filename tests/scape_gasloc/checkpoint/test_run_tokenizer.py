"""A run's model is used from any working folder, and after its token files are gone."""

import hashlib
import json
import shutil

import pytest

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import _run_tokenizer, runs
from scape_gasloc.data import _fast_tokenizer
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import get_tokenizer
from tests.scape_gasloc.runs_for_tests import write_corpus


@pytest.fixture
def project(tmp_path, monkeypatch):
    """The working folder, with token files in data/mine as scripts/prepare_data.py leaves them."""
    monkeypatch.chdir(tmp_path)
    data = write_corpus(tmp_path / "data" / "mine", tokens=20)
    tokenizer = _fast_tokenizer.train(["a text to learn from"], 260)
    tokenizer.save(data)
    digests = {
        name: hashlib.blake2b((data / name).read_bytes(), digest_size=16).hexdigest()
        for name in ("tokenizer.json", "tokenizer_config.json")
    }
    told = {"name": tokenizer.name, "vocab_size": tokenizer.vocab_size, "blake2b": digests}
    (data / "manifest.json").write_text(json.dumps({"tokenizer": told}))
    return tmp_path


def new_run(source="data/mine", folder=""):
    config = settings.update(settings.preset("tiny"), {"data.source": source, "run.folder": folder})
    return config, runs.new_folder(config)


def test_a_run_keeps_its_tokenizer(project):
    config, folder = new_run()
    _run_tokenizer.keep(config, folder, pytest.fail)
    name = get_tokenizer("data/mine").name
    shutil.rmtree("data")
    assert _run_tokenizer.of_run(config, folder).name == get_tokenizer(folder).name == name
    _run_tokenizer.keep(config, folder, pytest.fail)  # a run that goes on has it already


def test_an_origin_that_cannot_be_read_is_not_ignored(project):
    (config, folder), notes = new_run(), []
    (project / "model").mkdir()
    (project / "model" / "tokenizer.json").write_text("{")
    _run_tokenizer.keep(config, folder, notes.append, project / "model")
    assert "does not record how its model is prompted" in notes[0]
    assert _run_tokenizer.of_run(config, folder).name == get_tokenizer("data/mine").name


def test_run_without_stored_tokenizer_finds_it_from_its_folder(project, monkeypatch):
    """As the released version left them: its config.json names the token files from the working folder."""
    _, folder = new_run()
    typed = (folder / "config.json").read_bytes()
    (project / "elsewhere").mkdir()
    monkeypatch.chdir(project / "elsewhere")
    found = runs.load_config("../runs/tiny-1")
    assert found.data.source == str(project / "data" / "mine")
    runs.save_config(found, project / folder)
    assert (project / folder / "config.json").read_bytes() == typed  # the project can still be moved
    assert _run_tokenizer.of_run(found, project / folder).vocab_size == 260
    write_corpus(project / "runs" / "data" / "mine", tokens=30)
    assert runs.load_config("../runs/tiny-1").data.source == "data/mine"  # one of two: not guessed
    write_corpus(project / "elsewhere" / "data" / "mine", tokens=40)
    told = {"data": {"checksum": open_tokens(project / "data" / "mine" / "train.tokens").header.checksum}}
    meta = project / folder / "checkpoints" / "5" / "meta" / "metadata"
    meta.parent.mkdir(parents=True)
    meta.write_text(json.dumps({"data": told}))
    assert runs.load_config("../runs/tiny-1").data.source == str(project / "data" / "mine")  # but known


def test_lost_tokenizer_error_gives_advice(project):
    config, folder = new_run()
    shutil.rmtree("data")
    with pytest.raises(ValueError, match=r"has no tokenizer, and its token files .* Give .* by --tokenizer"):
        _run_tokenizer.of_run(config, folder)


@pytest.mark.parametrize(
    ("spoil", "reason"),
    [
        (
            lambda data: (data / "tokenizer.json").write_text("{}"),
            "tokenizer.json is not the one that made the tokens",
        ),
        (lambda data: (data / "tokenizer.json").unlink(), "tokenizer.json cannot be read"),
        (lambda data: (data / "manifest.json").unlink(), "names its tokenizer 'test' and does not hold it"),
    ],
)
def test_a_run_trains_without_a_tokenizer(project, spoil, reason):
    config, folder = new_run()
    spoil(project / "data" / "mine")
    told = []
    _run_tokenizer.keep(config, folder, told.append)
    assert reason in told[0] and sorted(path.name for path in folder.iterdir()) == ["config.json"]
