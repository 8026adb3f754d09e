"""Runs `make docs`, which generates the reference of the API from the docstrings."""

import subprocess
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.exit(subprocess.call(["make", "docs"], cwd=Path(__file__).resolve().parents[1]))
