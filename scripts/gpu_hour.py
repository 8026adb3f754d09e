"""Legacy: Runs scripts/gpu/hour.py, also where this folder is not installed."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from scripts import earlier_name

earlier_name(__name__, "scripts.gpu.hour")
