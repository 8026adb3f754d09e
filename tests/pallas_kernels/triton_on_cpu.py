"""Triton for the tests that run its kernels by its interpreter: from the folder that `make gpu-compile` fills.

Import this before anything imports Triton, which reads TRITON_INTERPRET then, once for the whole process. Triton that is
installed goes first; the folder is appended, so that it hides nothing.
"""

import importlib
import importlib.util
import os
import sys
from pathlib import Path

import jax
import pytest

from pallas_kernels import _triton

# As in scape_gasloc/simulate/gpu_compiler.py, which the tests of the libraries alone cannot import.
FOLDER = Path(
    os.environ.get("GPU_COMPILE_DIR") or Path(__file__).parents[2] / ".gpu-compile",
    f"{jax.__version__}-triton",
)

os.environ["TRITON_INTERPRET"] = "1"
if FOLDER.is_dir():
    sys.path.append(str(FOLDER))

AVAILABLE = importlib.util.find_spec("triton") is not None
needs_triton = pytest.mark.skipif(
    not AVAILABLE,
    reason=f"Triton is not installed and not in {FOLDER}: make gpu-compile",
)
needs_pallas = pytest.mark.skipif(jax.__version_info__ >= (0, 12, 2), reason="Pallas has no Triton backend")


def both_kernels(op: str, function: str) -> pytest.MarkDecorator:
    """Runs a test with `kernel`: the function of an operation's pallas.py, and that of its triton.py."""
    pallas = getattr(importlib.import_module(f"pallas_kernels.{op}.pallas"), function)
    triton = pytest.param(_triton.lazy_kernel(op, function), marks=[needs_triton, pytest.mark.long])
    return pytest.mark.parametrize("kernel", [pallas, triton], ids=["pallas", "triton"])
