"""What all commands share: paths as people type them, and output wherever it goes."""

import dataclasses
import io
import sys
from pathlib import Path

import pytest

from scape_gasloc.commands import _cli


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    out: Path = Path("here")
    folders: tuple[Path, ...] = ()
    name: str = ""


@pytest.mark.parametrize("encoding", ["cp1252", "ascii", "utf-8"])
def test_unencodable_output_is_replaced(encoding, monkeypatch):
    """It ended the command, in the middle of a text."""
    written = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(written, encoding=encoding))
    monkeypatch.setattr(sys, "argv", ["command"])
    _cli.run(lambda settings: print("a\ufffd日\udc80b", flush=True), Settings, None)
    assert written.getvalue().decode(encoding) == ("a\ufffd日?b\n" if encoding == "utf-8" else "a???b\n")


def test_tilde_is_expanded_in_paths(monkeypatch, tmp_path):
    """A shell leaves --out=~/here as it is."""
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(sys, "argv", ["command", "--out=~/here", "--folders", "~/a", "b", "--name", "~"])
    found = _cli.run(lambda settings: settings, Settings, None)
    assert found == Settings(out=tmp_path / "here", folders=(tmp_path / "a", Path("b")), name="~")


@pytest.mark.parametrize(
    "words", [["--out=wasbs://c/model"], ["--folders", "a", "b2://c"], ["--out", "s3://b/c"]]
)
def test_an_address_is_no_local_folder(words, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["command", "--name", "any://text", *words])
    with pytest.raises(SystemExit, match="2"):
        _cli.run(lambda settings: settings, Settings, None)
    assert words[-1].removeprefix("--out=") in capsys.readouterr().err
