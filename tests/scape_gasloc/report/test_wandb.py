"""The real wandb, offline or with a server on loopback that is not there."""

import json
import os
import socket
import struct

import pytest

from scape_gasloc.report import trackers
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import pretrain

pytestmark = long


@pytest.fixture(autouse=True)
def wandb(tmp_path, monkeypatch):
    """Without the user's keys and settings."""
    for name in [name for name in os.environ if name.startswith("WANDB_")]:
        monkeypatch.delenv(name)
    for name in ("NETRC", "WANDB_CONFIG_DIR", "WANDB_CACHE_DIR", "WANDB_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / name))
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    with socket.socket() as closed:  # takes the port, and does not listen
        closed.bind(("127.0.0.1", 0))
        monkeypatch.setenv("WANDB_BASE_URL", f"http://127.0.0.1:{closed.getsockname()[1]}")
        module = pytest.importorskip("wandb", reason="not here: make ecosystem")
        yield module
        module.teardown()


def records(file):
    """Of an offline run: a log in LevelDB's format, whose records may come in parts."""
    from wandb.proto.wandb_internal_pb2 import Record

    data, at, parts = file.read_bytes(), 7, b""
    assert len(data) < 2**15, "a second block would begin with padding"
    while at < len(data):
        _, size, kind = struct.unpack_from("<IHB", data, at)
        parts, at = parts + data[at + 7 : at + 7 + size], at + 7 + size
        if kind in (1, 4):  # whole, or the last part
            yield Record.FromString(parts)
            parts = b""


def test_steps_that_are_taken_again_are_kept_in_the_same_run(tmp_path, monkeypatch):
    """Offline, wandb does not know how far the run had come, so the steps go back within one start."""
    monkeypatch.setenv("WANDB_MODE", "offline")
    assert trackers.missing(["wandb"]) is None
    written = [(1, 3.5), (2, 9.5), (3, 9.5), (2, 2.5)]
    for _ in range(2):
        (tracker,) = trackers.start(["wandb"], tmp_path, {"run.steps": 2})
        for step, loss in written:
            tracker.write(step, {"loss": loss})
        tracker.close()
    name = (tmp_path / "wandb" / "id").read_text()
    files = list((tmp_path / "wandb").glob(f"offline-run-*/run-{name}.wandb"))
    assert len(files) == 2
    found = list(records(files[0]))
    rows = [{x.key or x.nested_key[0]: json.loads(x.value_json) for x in r.history.item} for r in found]
    assert [(row.get("step"), row["loss"]) for row in rows if row] == written
    assert ("*", "step") in [(r.metric.glob_name, r.metric.step_metric) for r in found]


@pytest.mark.parametrize("key", ["", "0" * 40], ids=["no key", "no server"])
def test_a_run_that_cannot_log_does_not_begin(key, tmp_path, monkeypatch):
    if key:
        monkeypatch.setenv("WANDB_API_KEY", key)
    ended = pretrain("--config", "tiny", "--log.trackers", "wandb", cwd=tmp_path)
    assert ended.returncode == 2 and not ended.stdout and not (tmp_path / "runs").exists()
    _, line = ended.stderr.splitlines()
    assert "wandb login" in line and "WANDB_MODE=offline" in line


def test_a_refusal_of_the_run_itself_is_no_traceback(wandb, tmp_path, monkeypatch):
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_PROJECT", "no/name")
    with pytest.raises(ValueError, match=r"wandb cannot start .*no/name"):
        trackers.start(["wandb"], tmp_path, {})
