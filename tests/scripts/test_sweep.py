"""scripts/bench/sweep.py with the tiniest sizes: grid, going on after an interruption, table and heat-map."""

import json

import pytest

from scripts.bench import sweep
from scripts.bench._lib import journal
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import write_corpus

TINY = dict(
    steps=4, length=16, global_batch=4, width=32, n_layers=1, evaluations=1, eval_batches=1, final_batches=1
)


@pytest.fixture(scope="module")
def source(tmp_path_factory):
    return str(write_corpus(tmp_path_factory.mktemp("corpus"), tokens=5000))


def settings(source, out, **changes):
    grid = dict(
        local_steps=(2,), outer_learning_rates=(0.7,), momenta=(0.0, 0.9), topologies=("ring",), workers=(2,)
    )
    return sweep.Settings(
        **(TINY | grid | {"source": source, "out": out, "rows": "topology", "columns": "momentum"} | changes)
    )


@long
def test_sweep_continues_and_grows(source, tmp_path, capsys):
    """A finished point is never run again, a line that was cut short is, and a grown grid keeps what there is."""
    sweep.main(settings(source, tmp_path))
    path = tmp_path / "sweep.jsonl"
    first, second = path.read_text().splitlines()
    path.write_text(f"{first}\n{second[:50]}")
    capsys.readouterr()
    sweep.main(settings(source, tmp_path, topologies=("ring", "complete"), momenta=(0.9, 0.0)))
    assert capsys.readouterr().out.count("done before") == 1
    lines = journal.read(path)
    assert lines[0] == json.loads(first) and len(lines) == 4
    again = next(line for line in lines[1:] if line["point"] == json.loads(second)["point"])
    assert again["loss"] == json.loads(second)["loss"]
    assert {line["point"]["topology"] for line in lines} == {"ring", "complete"}
    assert lines[0]["loss"] != again["loss"]  # the momentum reaches the outer step

    table = (tmp_path / "sweep.md").read_text()
    rows = [line for line in table.splitlines() if line.startswith("| 2 |")]
    losses = [float(row.split("|")[6]) for row in rows]
    assert len(rows) == 4 and losses == sorted(losses)
    assert (tmp_path / "sweep.png").stat().st_size > 5_000
