"""scripts/bench/sweep.py with the tiniest sizes: grid, going on after an interruption, table and heat-map."""

import json

from scripts.bench import sweep
from scripts.bench._lib import journal
from tests.helpers import long
from tests.scripts.benches import TINY


def settings(text, out, momenta=(0.0, 0.9), topologies=("ring",)):
    grid = dict(
        local_steps=(2,), outer_learning_rates=(0.7,), momenta=momenta, topologies=topologies, workers=(2,)
    )
    return sweep.Settings(
        **TINY, **grid, source=str(text), out=out, evaluations=1, rows="topology", columns="momentum"
    )


@long
def test_sweep_continues_and_grows(text, tmp_path, capsys):
    """A finished point is never run again, a line that was cut short is, and a grown grid keeps what there is."""
    sweep.main(settings(text, tmp_path))
    path = tmp_path / "sweep.jsonl"
    first, second = path.read_text().splitlines()
    path.write_text(f"{first}\n{second[:50]}")
    capsys.readouterr()
    sweep.main(settings(text, tmp_path, topologies=("ring", "complete"), momenta=(0.9, 0.0)))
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
