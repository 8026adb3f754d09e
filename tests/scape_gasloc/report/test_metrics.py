"""metrics.jsonl and TensorBoard: append-safe, each step once, any number readable."""

import json
import math

import numpy as np
import pytest

from scape_gasloc.report import metrics, trackers
from scape_gasloc.report.metrics import MetricsWriter


def write(folder, steps, start_step=0, **values):
    with MetricsWriter(folder, start_step=start_step, tensorboard=False) as writer:
        for step in steps:
            writer.write({"step": step, "loss": float(step), **values})


def test_round_trip_of_numbers(tmp_path):
    with MetricsWriter(tmp_path, tensorboard=False) as writer:
        writer.write({"step": np.int64(1), "loss": np.float32(0.1), "skipped": np.int32(3), "norm": math.nan})
        writer.write({"step": 2, "norm": -math.inf})
    first, second = metrics.read(tmp_path)
    assert first["loss"] == np.float32(0.1) and first["skipped"] == 3 and math.isnan(first["norm"])
    assert second["norm"] == -math.inf
    for line in (tmp_path / "metrics.jsonl").read_text().splitlines():
        json.loads(line, parse_constant=pytest.fail)  # NaN and Infinity are not JSON


def test_a_line_is_on_disk_at_once_with_the_time_of_the_whole_run(tmp_path):
    write(tmp_path, [5])  # of an earlier run, which a new one replaces
    with MetricsWriter(tmp_path, tensorboard=False, secs=100.0) as writer:
        writer.write({"step": 1})
        (record,) = metrics.read(tmp_path)
    assert record["step"] == 1 and 100 <= record["secs"] < 160


def test_resume_drops_the_steps_that_are_done_again(tmp_path):
    write(tmp_path, [5, 10, 15, 20])
    write(tmp_path, [15, 20, 25], start_step=10, again=1)
    records = metrics.read(tmp_path)
    assert [r["step"] for r in records] == [5, 10, 15, 20, 25]
    assert [r.get("again", 0) for r in records] == [0, 0, 1, 1, 1]


def test_resume_after_a_line_cut_short(tmp_path):
    write(tmp_path, [5, 10])
    with (tmp_path / "metrics.jsonl").open("a") as file:
        file.write('{"step": 15, "lo')
    assert [r["step"] for r in metrics.read(tmp_path)] == [5, 10]
    write(tmp_path, [15], start_step=10)
    assert [r["step"] for r in metrics.read(tmp_path)] == [5, 10, 15]


def test_damaged_line_is_named(tmp_path):
    (tmp_path / "metrics.jsonl").write_text('{"step": 1}\nnonsense\n{"step": 3}\n')
    with pytest.raises(ValueError, match=r"metrics.jsonl line 2 is not valid JSON"):
        metrics.read(tmp_path)


def test_tensorboard_holds_the_same_scalars(tmp_path):
    from tensorboardX.proto.event_pb2 import Event

    with MetricsWriter(tmp_path) as writer:
        writer.write({"step": 7, "loss": 1.5})
    (file,) = (tmp_path / "tensorboard").iterdir()
    found, data = [], file.read_bytes()
    while data:  # TFRecord: length (8), its CRC (4), payload, CRC (4)
        size = int.from_bytes(data[:8], "little")
        event = Event.FromString(data[12 : 12 + size])
        found += [(event.step, value.tag, value.simple_value) for value in event.summary.value]
        data = data[16 + size :]
    assert found == [(7, "loss", 1.5)]


def test_custom_tracker_is_loaded_by_name(tmp_path, monkeypatch):
    """Named as on the command line, found from the working folder."""
    (tmp_path / "mine_to_track.py").write_text(
        "class Tracker:\n"
        "    def __init__(self): self.seen = []\n"
        "    def write(self, step, figures): self.seen.append((step, dict(figures)))\n"
        "    def close(self): self.seen.append('closed')\n"
        "def start(folder, settings): return Tracker()\n"
    )
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend("")
    names = ("mine_to_track:start",)
    assert trackers.missing(names) is None
    assert "MODULE:FUNCTION" in trackers.missing(["mine_to_track:stop"])
    (tracker,) = trackers.start(names, tmp_path, {})
    with MetricsWriter(tmp_path, tensorboard=False, trackers=[tracker]) as writer:
        writer.write({"step": 7, "loss": 1.5, "local_steps": [1, 2]})
    assert tracker.seen == [(7, {"loss": 1.5}), "closed"]


def test_event_files_stay_small_and_sort_by_step(tmp_path, monkeypatch):
    monkeypatch.setattr(trackers, "_SCALARS_PER_FILE", 2)
    with MetricsWriter(tmp_path) as writer:
        for step in range(7, 13):
            writer.write({"step": step, f"tag{step}": 1.0})
    files = [path.read_bytes() for path in sorted((tmp_path / "tensorboard").iterdir())]
    assert [[n for n in range(7, 13) if b"tag%d" % n in x] for x in files] == [[7, 8], [9, 10], [11, 12]]
