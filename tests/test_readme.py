"""The scripts of README.md and of the pages on your own code run as pasted into a file, and lower the loss."""

import re
import runpy
from pathlib import Path

import pytest

from gasloc_jax.swarm._access import free_address
from tests.quick_compile import quickest_compile  # noqa: F401

ROOT = Path(__file__).resolve().parents[1]
PAGES = ("README.md", "docs/own-step.md", "docs/own-loop.md")


def scripts_of(page: str) -> dict[str, str]:
    """Name of its section, and number in it -> the code of each block."""
    found, section = {}, ""
    text = (ROOT / page).read_text(encoding="utf-8")
    for heading, code in re.findall(r"^## ([^\n]*)$|^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
        if heading:
            section, number = heading, 0
        else:
            number += 1
            found[f"{page}, {section} {number}"] = code
    return found


SCRIPTS = {name: code for page in PAGES for name, code in scripts_of(page).items()}
# It has a test of its own.
CHECKPOINTS = SCRIPTS.pop("docs/own-loop.md, Checkpoints 1")


def test_no_other_page_has_code_that_is_not_run():
    for page in (ROOT / "docs").glob("*.md"):
        if page.relative_to(ROOT).as_posix() not in PAGES:
            assert "```python" not in page.read_text(encoding="utf-8"), f"{page.name}: run its code here"


def losses_of(code: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> list[float]:
    """What a script prints, run in that folder."""
    path = folder / "pasted.py"
    # A swarm gets a port of its own, so that it cannot join one that trains on this machine, and does not sleep.
    code = code.replace('"127.0.0.1:7447", round_secs=0.5', f'"{free_address()}"')
    assert "Swarm(" not in code or 'Swarm("tcp/' in code
    path.write_text(code, encoding="utf-8")
    runpy.run_path(str(path), run_name="__main__")
    return [float(x) for x in re.findall(r"loss ([\d.]+)", capsys.readouterr().out)]


@pytest.mark.parametrize("name", [name for name in SCRIPTS if "README" not in name])
def test_script_trains(name, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    losses = losses_of(SCRIPTS[name], tmp_path, capsys)
    assert len(losses) > 1 and losses[-1] < 0.9 * losses[0]


def test_first_script_trains(tmp_path, monkeypatch, capsys):
    """That of the README, in every change on both JAX lines."""
    test_script_trains("README.md, In your own code 1", tmp_path, monkeypatch, capsys)


def test_a_script_goes_on_from_its_checkpoint(tmp_path, monkeypatch, capsys):
    """Twice 40 steps print what 80 do."""
    printed = []
    for folder, scripts in (
        ("twice", [CHECKPOINTS] * 2),
        ("once", [CHECKPOINTS.replace("start + 40", "start + 80")]),
    ):
        (tmp_path / folder).mkdir()
        monkeypatch.chdir(tmp_path / folder)
        printed.append([loss for script in scripts for loss in losses_of(script, tmp_path, capsys)])
    assert printed[0] == printed[1] and len(printed[0]) == 4 and printed[0][-1] < 0.9 * printed[0][0]
