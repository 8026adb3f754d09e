"""The study of public scripts keeps its stored runs, and trains only what it is asked for."""

import json
import shutil

import pytest

from scripts.bench import public_scripts, update_docs


@pytest.fixture(autouse=True)
def unchanged_allocator(monkeypatch):
    monkeypatch.setattr("scape_jax.keep_heap", lambda: None)


def test_the_committed_table_matches_the_committed_runs(tmp_path):
    shutil.copy(update_docs.RESULTS / "public_scripts" / "runs.jsonl", tmp_path)
    public_scripts.main(public_scripts.Settings(out=tmp_path))
    assert json.loads((tmp_path / "tables.json").read_text()) == update_docs.read(
        "public_scripts/tables.json"
    )


def test_only_named_scripts_whose_folder_is_given_are_trained(tmp_path, monkeypatch):
    calls = []

    def train(folder, run):
        calls.append((folder, run.script))
        return {"loss": 1.0, "parameters": 1, "bytes": 1}

    monkeypatch.setattr(public_scripts, "train", train)
    (tmp_path / "manifest.json").write_text('{"parts": {}}')
    scripts = ("Haiku rnn", "KerasHub Mixtral")
    public_scripts.main(public_scripts.Settings(out=tmp_path / "out", text=tmp_path, scripts=scripts))
    assert calls == [(tmp_path, "KerasHub Mixtral")] * 6


def test_an_unknown_script_is_refused(tmp_path):
    with pytest.raises(ValueError, match=r"'Haiku rnn'.*got 'rnn'"):
        public_scripts.main(public_scripts.Settings(out=tmp_path, scripts=("rnn",)))
