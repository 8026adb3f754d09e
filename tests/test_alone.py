"""The two libraries import and train with JAX and optax alone; `make test-oldest` shows it in a real environment."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests import alone
from tests.helpers import long

ROOT = Path(__file__).resolve().parents[1]


@pytest.mark.parametrize(
    "names", [("adams", "with_gossip"), pytest.param(alone.ALL, marks=long)], ids=["two", "all"]
)
def test_libraries_need_only_jax_and_optax(names):
    command = [sys.executable, "-m", "tests.alone", "--hide", *names]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr[-4000:]
    assert [line.split()[0] for line in done.stdout.splitlines()] == list(names)
