"""Legacy: `python scripts/gpu/check.py` under its earlier name; it runs without being installed."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from scripts import earlier_name

earlier_name(__name__, "scripts.gpu.check")
