"""The site builds without a warning and is complete, and the commands of the quickstart work in their order."""

import re
import shlex
import subprocess
import sys

import pytest

import gasloc_jax
import scape_jax
from scape_gasloc import models
from scape_gasloc._shell_commands import NAMES
from scape_gasloc.config import Config, dotted
from tests.helpers import long
from tests.test_project import ROOT, commands_of


@long
def test_the_site_is_complete(tmp_path):
    if not (ROOT / ".venv-docs" / ".installed-docs").exists():
        pytest.skip("Sphinx is not installed: make sphinx")
    done = subprocess.run(["make", "docs", f"SITE={tmp_path}"], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr[-4000:]
    pages = {page.stem: page.read_text(encoding="utf-8") for page in tmp_path.glob("docs/reference/*.html")}

    for package in (scape_jax, gasloc_jax, models):
        page = pages[package.__name__.split(".")[-1]]
        assert not [name for name in package.__all__ if f'id="{package.__name__}.{name}"' not in page]
    assert not [name for name in dotted(Config()) if f">--{name}<" not in pages["settings"]]
    assert not [name for name in NAMES.values() if f"scape-gasloc {name}" not in pages["commands"]]

    for page in tmp_path.rglob("*.html"):
        if "_static" not in page.parts:
            text = page.read_text(encoding="utf-8")
            assert not re.search(r'<(script|link|img)\b[^>]*="https?:', text), f"{page.name} needs a network"
            assert str(ROOT) not in text, page.name


@long
def test_the_quickstart_works(tmp_path):
    """With four steps in each run."""
    (tmp_path / "docs").symlink_to(ROOT / "docs")
    short = "--run.steps 4 --eval.final_batches 1 --data.cache data".split()
    commands = [shlex.split(command) for command in commands_of(ROOT / "docs" / "quickstart.md")]
    assert len(commands) > 3
    for program, name, *flags in commands:
        assert program == "scape-gasloc"
        command = [sys.executable, "-m", "scape_gasloc", name, *flags, *(short if name == "train" else [])]
        done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=600)
        assert done.returncode == 0, f"{name} {flags}: {done.stderr[-4000:]}"
