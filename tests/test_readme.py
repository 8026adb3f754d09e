"""The Python of every page runs as pasted into a file, and that of the guides lowers the loss."""

import re
import runpy
from pathlib import Path

import pytest

from gasloc_jax.swarm._access import free_address
from tests.helpers import long

ROOT = Path(__file__).resolve().parents[1]
PAGES = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    ROOT / "CHANGELOG.md",
    *sorted(set(ROOT.glob("docs/**/*.md")) - set(ROOT.glob("docs/results/**/*.md"))),
]
# Their scripts train, and also run over several hosts.
GUIDES = ("README.md", "docs/own-step.md", "docs/own-loop.md", "docs/gossip.md")


def scripts_of(page: Path) -> dict[str, str]:
    """Page, section and number in it -> the code of each block, after that of the page's section Setup."""
    found, section, number, setup = {}, "", 0, ""
    text = page.read_text(encoding="utf-8")
    for heading, code in re.findall(r"^## ([^\n]*)$|^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE):
        if heading:
            section, number = heading, 0
        elif section == "Setup":
            setup += code
        else:
            number += 1
            found[f"{page.relative_to(ROOT).as_posix()}, {section} {number}"] = setup + code
    return found


# test_torch_hook.py runs the recipes for PyTorch, which need several ranks.
SCRIPTS = {name: code for page in PAGES if page.stem != "pytorch" for name, code in scripts_of(page).items()}
FIRST = next(iter(SCRIPTS))
# It has a test of its own.
CHECKPOINTS = SCRIPTS.pop("docs/own-loop.md, Checkpoints 1")


def losses_of(code: str, folder: Path, capsys: pytest.CaptureFixture[str]) -> list[float]:
    """What a script prints, run in that folder."""
    path = folder / "pasted.py"
    # A swarm gets a port of its own, so that it cannot join one that trains on this machine, and does not sleep.
    code = code.replace('"127.0.0.1:7447", round_secs=0.5', f'"{free_address()}"')
    assert "Swarm(" not in code or ":7447" not in code
    path.write_text(code, encoding="utf-8")
    runpy.run_path(str(path), run_name="__main__")
    return [float(x) for x in re.findall(r"loss (\d[\d.]*|nan)", capsys.readouterr().out)]


def is_quoted(code: str) -> bool:
    """Whether a block quotes lines of the packages, which their own tests run. "..." stands for what it leaves out."""
    files = [
        file for name in ("scape_jax", "gasloc_jax", "scape_gasloc") for file in (ROOT / name).rglob("*.py")
    ]
    source = {line.strip() for file in files for line in file.read_text(encoding="utf-8").splitlines()}
    return {line.strip() for line in code.splitlines()} <= source | {"..."}


@pytest.mark.parametrize(
    "name",
    [pytest.param(name, marks=() if "quickstart" in name else long) for name in SCRIPTS if name != FIRST],
)
def test_script_runs(name, tmp_path, monkeypatch, capsys):
    if not name.startswith(GUIDES) and is_quoted(SCRIPTS[name]):
        return
    monkeypatch.chdir(tmp_path)
    losses = losses_of(SCRIPTS[name], tmp_path, capsys)
    if name.startswith(GUIDES) or len(losses) > 1:
        assert len(losses) > 1 and losses[-1] < 0.9 * losses[0]


def test_first_script_trains(tmp_path, monkeypatch, capsys):
    """That of the README, in every change."""
    assert FIRST.startswith("README.md")
    test_script_runs(FIRST, tmp_path, monkeypatch, capsys)


@long
def test_a_script_continues_from_its_checkpoint(tmp_path, monkeypatch, capsys):
    """Twice 40 steps print what 80 do."""
    printed = []
    for folder, scripts in (
        ("twice", [CHECKPOINTS] * 2),
        ("once", [CHECKPOINTS.replace("start + 40", "start + 80")]),
    ):
        (tmp_path / folder).mkdir()
        monkeypatch.chdir(tmp_path / folder)
        printed.append([loss for script in scripts for loss in losses_of(script, tmp_path, capsys)])
    assert printed[0] == printed[1] and len(printed[0]) == 80 and printed[0][-1] < 0.9 * printed[0][0]
