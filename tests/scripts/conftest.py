"""Provides the environment of the processes that a bench starts."""

import pytest

from tests.scape_gasloc.runs_for_tests import environment


@pytest.fixture
def quick_processes(monkeypatch):
    """Lets them compile quickly, with as many devices as they choose."""
    for name in ("XLA_FLAGS", "JAX_NUM_CPU_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment().items():
        monkeypatch.setenv(name, value)
