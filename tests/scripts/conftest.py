"""Every module here compiles quickly."""

import pytest

from tests.quick_compile import quick_compile  # noqa: F401
from tests.scape_gasloc.runs_for_tests import environment


@pytest.fixture
def quick_processes(monkeypatch):
    """So do the processes that a bench starts, with as many devices as they choose."""
    for name in ("XLA_FLAGS", "JAX_NUM_CPU_DEVICES"):
        monkeypatch.delenv(name, raising=False)
    for name, value in environment().items():
        monkeypatch.setenv(name, value)
