"""Selects the ptxas with which jaxlib assembles the kernels in Triton and Mosaic GPU.

Unlike XLA, their launchers take the first ptxas on PATH, then that of a system's CUDA toolkit, and only then the wheel's.
"""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

MIN_VERSION = (13, 0)  # reads the PTX 9.0 that the kernels are compiled to


def find() -> str | None:
    """Returns the path of the ptxas that `jax[cuda13]` installs, or else of the first one on PATH."""
    wheels = os.pathsep.join(os.path.abspath(Path(folder, "nvidia/cu13/bin")) for folder in sys.path)
    return shutil.which("ptxas", path=wheels) or shutil.which("ptxas")


def version() -> tuple[int, ...] | None:
    """Returns the version of that ptxas, or None if there is none that tells it."""
    try:
        result = subprocess.run([find() or "ptxas", "--version"], capture_output=True, text=True, timeout=60)
    except OSError, subprocess.TimeoutExpired:
        return None
    match = re.search(r"V(\d+)\.(\d+)\.(\d+)", result.stdout)
    return tuple(map(int, match.groups())) if match else None


def check_version() -> None:
    """Raises NotImplementedError if that ptxas is too old for the Triton kernels."""
    path, found = find(), version()
    if found and found < MIN_VERSION:
        raise NotImplementedError(
            f"the Triton kernels need the ptxas of CUDA {MIN_VERSION[0]}, and {path} is from CUDA {found[0]}.{found[1]}. "
            'To use them, install "jax[cuda13]".'
        )


def prefer_wheel() -> None:
    """Makes the wheel's ptxas the first on PATH, if there is one."""
    if (path := find()) and path != shutil.which("ptxas"):
        os.environ["PATH"] = os.pathsep.join([os.path.dirname(path), *os.get_exec_path()])
