"""Other people's trainers with our optimizer: the examples, and the page that quotes them."""

import itertools
import re
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[1]
EXAMPLE, PAGE = ROOT / "examples" / "tunix_trainer.py", ROOT / "docs" / "trainers.md"
TUNIX = ROOT / ".venv-tunix"


def test_the_example_is_short():
    assert len(EXAMPLE.read_text(encoding="utf-8").splitlines()) <= 41


def test_the_page_shows_lines_that_are_run():
    files = (EXAMPLE, ROOT / "examples" / "maxtext.patch")
    source = "".join(file.read_text(encoding="utf-8") for file in files)
    blocks = re.findall(r"^```diff\n(.*?)^```", PAGE.read_text(encoding="utf-8"), re.DOTALL | re.MULTILINE)
    added = re.findall(r"^\+ *(.+)", "".join(blocks), re.MULTILINE)
    assert added and not [line for line in added if line not in source]


@pytest.mark.weekly
def test_tunix_trains_with_compress_and_sends_fewer_bytes():
    if not (TUNIX / ".complete").exists():
        pytest.skip("Tunix is not installed: make tunix")
    done = subprocess.run([TUNIX / "bin" / "python", EXAMPLE], capture_output=True, text=True, timeout=900)
    assert done.returncode == 0, done.stderr[-4000:]
    runs = re.findall(r"^(\w+) loss.*: (.*)", done.stdout, re.MULTILINE)
    assert [name for name, _ in runs] == ["adamw", "compress"]
    for _, line in runs:
        losses = list(map(float, line.split()))
        assert all(a > b for a, b in itertools.pairwise(losses[::2])), line
        assert losses[-1] < 3.0, "knowing only how frequent each byte is gives more"
    before, after = (int(n.replace(",", "")) for n in re.findall(r"steady step +([\d,]+)", done.stdout))
    assert before > 10 * after > 0
    # The text, and so the losses, differ between versions of Python; the bytes do not.
    assert all(f"{n:,}" in PAGE.read_text(encoding="utf-8") for n in (before, after))
