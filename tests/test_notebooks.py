"""Every notebook is committed as it ran, with its pictures. `make test-notebooks` runs them."""

import json

import pytest

from scripts.bench import update_docs
from scripts.bench._lib import revisions
from tests.scape_gasloc.runs_for_tests import ROOT


@pytest.mark.parametrize("file", sorted(ROOT.glob("notebooks/*.ipynb")), ids=lambda file: file.stem)
def test_notebook_is_committed_with_its_outputs(file):
    assert file.stat().st_size < 300_000
    first, *cells = json.loads(file.read_text(encoding="utf-8"))["cells"]
    introduction = " ".join("".join(first["source"]).split())
    assert "Needs: " in introduction and "Takes about" in introduction
    code = [cell for cell in cells if cell["cell_type"] == "code"]
    assert [cell["execution_count"] for cell in code] == list(range(1, len(code) + 1))
    outputs = [output for cell in code for output in cell["outputs"]]
    assert not [x for x in outputs if x["output_type"] == "error" or x.get("name") == "stderr"]
    assert sum("image/png" in output.get("data", {}) for output in outputs) >= 2


def test_outputs_are_outdated_once_one_of_their_methods_changes(monkeypatch):
    assert not list(update_docs._stale_notebooks())
    monkeypatch.setitem(revisions.CURRENT, "compensated", 99)
    assert [file.stem for file in update_docs._stale_notebooks()] == ["multi_host", "scape_from_scratch"]
