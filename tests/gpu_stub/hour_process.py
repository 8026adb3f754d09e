"""Runs scripts/gpu/hour.py with one tiny trial of each given method, after the check of one kernel."""

import sys
from pathlib import Path

from scripts.gpu import hour

run_until = hour.run_until


def run_briefly(arguments, *others):
    if "scripts.gpu.check" in arguments:
        arguments += "--ops inverse_cholesky --parameters 1 --seconds 45".split()
    return run_until(arguments, *others)


hour.run_until = run_briefly
hour.trials = lambda sizes, methods, runs: [hour.Trial(hour.Size(1, 64, 8, 4, 10, 4e-3), x) for x in methods]
for settings in hour.METHODS.values():
    settings |= {"model.attention": "xla", "eval.every": 10, "eval.batches": 1, "eval.final_batches": 1}
sys.exit(hour.main(hour.Settings(out=Path("hour"), methods=tuple(sys.argv[1:]))))
