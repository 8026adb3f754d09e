"""Legacy: runs scripts/bench/update_docs.py under its earlier name."""

from scripts import earlier_name

earlier_name(__name__, "scripts.bench.update_docs")
