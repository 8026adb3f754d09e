"""What the tests of several benchmarks share."""

import subprocess
import sys

import pytest

from scape_gasloc.launch import Cluster
from tests.scape_gasloc.runs_for_tests import ROOT, environment


def need_links():
    with Cluster(2) as cluster:
        if not cluster.shaped:
            pytest.skip(cluster.note)


def run_bench(name, out, *options, code=0, secs=600):
    """Runs a script of scripts/bench as a user does, and returns what it printed."""
    command = [sys.executable, f"scripts/bench/{name}.py", "--out", out, *options]
    done = subprocess.run(command, cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=secs)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr
