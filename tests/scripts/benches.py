"""What the tests of several benchmarks share."""

import subprocess
import sys

import pytest

from scape_gasloc.launch import Cluster
from scripts.bench._lib import loop
from tests.scape_gasloc.runs_for_tests import ROOT, environment

TINY = dict(steps=4, length=16, global_batch=4, width=32, n_layers=1, eval_batches=1, final_batches=1)


def need_links():
    with Cluster(2, bandwidth="1gbit") as cluster:
        if not cluster.shaped:
            pytest.skip(cluster.note)


def run_bench(name, out, *options, code=0, secs=600):
    """Runs a script of scripts/bench as a user does, and returns what it printed."""
    command = [sys.executable, f"scripts/bench/{name}.py", "--out", out, *options]
    done = subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=secs)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def check_stopped_run(module, run, text, folder, monkeypatch, stops):
    """Stops a study's run after each of its first saves. Returns its result, which must be that of an undisturbed run."""
    whole, store, stored = module.train(text, folder, run), loop._store, []

    def stop_after(path, state, losses):
        store(path, state, losses)
        stored.append(len(losses))
        raise KeyboardInterrupt

    monkeypatch.setattr(loop, "PAUSE_SECS", 0)
    monkeypatch.setattr(loop, "_store", stop_after)
    for _ in range(stops):
        with pytest.raises(KeyboardInterrupt):
            module.train(text, folder, run)
    module._trainer.cache_clear()  # as in a new process
    assert module.train(text, folder, run) == whole
    assert stored == list(range(1, stops + 1)) and not any(folder.iterdir())
    return whole
