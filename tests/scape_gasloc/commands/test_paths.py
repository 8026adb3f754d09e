"""Paths as users type them."""

import json
import shlex
import shutil
import sys
from pathlib import Path

import jax.numpy as jnp
import pytest

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import place
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.checkpoint._integrity import seal
from scape_gasloc.config import Config
from tests import helpers
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import ROOT, python

ODD = "[red] [2026] a*b?c%20#d:e:smile: $x^{$ 'é\" 日本 Ελ"


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("~", "/home/me"),
        ("~/a b/c", "/home/me/a b/c"),
        *(
            (name, name)
            for name in ("", "stdlib", "openwebtext", "owner/name", "data/~x", "/abs", "~nobody-here/a")
        ),
    ],
)
def test_the_home_folder_is_expanded_and_names_are_kept(typed, meant, monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", "/home/me")
    monkeypatch.chdir(tmp_path)
    assert place(typed) == Path(meant)


@pytest.mark.parametrize(
    ("typed", "meant"),
    [
        ("s3://b/a b/c/", BucketPath("s3", "b", "a b/c")),
        ("S3://b", BucketPath("s3", "b")),
        (Path("gs://b/run"), BucketPath("gs", "b", "run")),
        *((name, Path(name)) for name in ("s3", "c:/d", "notes:/run", "runs/gs://b", "./s3:/b", "12:30")),
    ],
)
def test_buckets_are_distinguished_from_folders(typed, meant):
    assert place(typed) == meant


@pytest.mark.parametrize("typed", ["az://b/run", Path("hf://a/b"), "other://b", "s3://", "gs://b/../c"])
def test_other_addresses_are_refused(typed):
    with pytest.raises(ValueError, match="://BUCKET/NAME"):
        place(typed)


def saved(folder):
    state = {"a": jnp.arange(3000.0)}, {"b": jnp.ones((), jnp.int32)}
    with Checkpoints(folder) as checkpoints:
        checkpoints.save(1, *state, config=Config(), data_state={}, totals={})
    return state


def restored(folder, like):
    with Checkpoints(folder) as checkpoints:
        found = checkpoints.restore(*like, Config(), checkpoints.newest_whole(print))
    return found.params, found.opt_state


@pytest.mark.parametrize(
    "name", [ODD, *(["back\\slash", "latin\udce9"] if sys.platform == "linux" else [])], ids=ascii
)
def test_checkpoint_saves_under_any_folder_name(name, tmp_path):
    state = saved(tmp_path / name)
    assert (tmp_path / name / "checkpoints" / "1" / "params" / "manifest.ocdbt").is_file()
    helpers.assert_bit_equal(restored(tmp_path / name, state), state)


def test_a_checkpoint_without_its_index_opens_if_its_arrays_are_there(tmp_path):
    """As earlier versions wrote one below a folder with brackets."""
    state, folder = saved(tmp_path / ODD), tmp_path / ODD / "checkpoints" / "1"
    for item in ("params", "opt_state"):
        (folder / item / "manifest.ocdbt").unlink()
        shutil.rmtree(folder / item / "d")
    seal(folder)
    helpers.assert_bit_equal(restored(tmp_path / ODD, state), state)
    shutil.rmtree(folder / "params" / "ocdbt.process_0")
    seal(folder)
    with pytest.raises(ValueError, match="nothing was loaded"):
        restored(tmp_path / ODD, state)


def scape_gasloc(folder, *arguments):
    ended = python("-m", "scape_gasloc", *arguments, cwd=folder, timeout=None)
    return ended.returncode, ended.stdout + ended.stderr


@long
def test_every_command_accepts_odd_paths(tmp_path):
    """In the working folder and in each argument. A command that is printed can be pasted."""
    folder = tmp_path / f"{ODD} [" / "b]"
    (folder / f"{ODD} text").mkdir(parents=True)
    shutil.copy(ROOT / "LICENSE", folder / f"{ODD} text" / "[a]*.txt")
    tokens, run, model = f"{ODD} tokens", f"_{ODD} run", f"{ODD} model"
    small = ["--config", "tiny", "--mesh.data", "1", "--optimizer.name", "adamw", "--data.source", tokens]

    def told(*arguments):
        code, text = scape_gasloc(folder, *arguments)
        assert code == 0 and "Warning" not in text, text
        return text

    split = r"--separator \n --validation-fraction 0.5".split()
    text = told("prepare", "--source", f"{ODD} text", *split, "--out", tokens)
    assert tokens in shlex.split(text.splitlines()[-1])
    assert f"report: {run}/report.html" in told("train", *small, "--run.steps", "2", "--run.folder", run)
    assert "resuming from step 2" in told("train", "--resume", run, "--run.steps", "3")
    assert shlex.quote(run) in scape_gasloc(folder, "train", *small, "--run.folder", run)[1]
    told("export", run, "--out", model)
    assert model in shlex.split(told("import", model).splitlines()[-1])
    told("generate", model, "--tokens", "2")
    told("evaluate", run, "--tokens", f"{tokens}/validation.tokens", "--out", f"{ODD}.json")
    assert list(json.loads((folder / f"{ODD}.json").read_text())["models"]) == [run]
    told("compare", run, "--out", f"{ODD}.png")
    assert f": {ODD}" in told(
        "plan", "--config", "tiny", "--workers", "2", "--bandwidth", "1gbit", "--curve", "--out", ODD
    )


@long
@pytest.mark.parametrize(
    "arguments",
    [
        "train --config tiny --data.cache s3://b/x",
        "prepare --source stdlib --out gs://b/x",
        "prepare --source s3://b/x --out here",
        "plan --config tiny --out s3://b/x",
        "compare run --out gs://b/x.png",
    ],
)
def test_no_address_becomes_a_local_folder(arguments, tmp_path):
    code, text = scape_gasloc(tmp_path, *arguments.split())
    assert code and "cannot be in a bucket" in text and "Traceback" not in text
    assert not list(tmp_path.glob("*:"))
