"""Provides a machine with stub GPUs, or skips the test if `make gpu-compile` has not run."""

import pytest

from tests.gpu_stub import stub


@pytest.fixture
def machine(tmp_path):
    if parts := stub.missing():
        pytest.skip(f"the stub GPU needs a C++ compiler and make gpu-compile (no {', '.join(parts)})")
    return stub.Machine(tmp_path)
