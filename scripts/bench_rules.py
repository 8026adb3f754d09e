"""Legacy: runs scripts/bench/rules.py under its earlier name."""

from scripts import earlier_name

earlier_name(__name__, "scripts.bench.rules")
