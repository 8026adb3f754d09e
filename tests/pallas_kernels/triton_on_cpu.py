"""Triton for the tests that run its kernels by its interpreter: from the folder that `make gpu-compile` fills.

Import this before anything imports Triton, which reads TRITON_INTERPRET then, once for the whole process. Triton that is
installed goes first; the folder is appended, so that it hides nothing.
"""

import importlib.util
import os
import sys
from pathlib import Path

import jax
import pytest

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
