"""Legacy: runs scripts/bench/checkpoint.py under its earlier name."""

from scripts import earlier_name

earlier_name(__name__, "scripts.bench.checkpoint")
