"""A trial: a whole run of the race's onebit at 100 Mbit/s, one step late. Takes TEXT STEPS."""

import os
import pathlib
import sys

from scripts.bench._race import plan
from scripts.bench._race.run import Track
from scripts.bench._race.task import Run

os.environ |= {"SCAPE_LATE_TRIAL": "1", "JAX_CPU_ENABLE_ASYNC_DISPATCH": "0"}
run = plan.of_length(Run("onebit", **plan.CONTESTANTS["onebit"].start | {"rate": 0.002}), int(sys.argv[2]))
timed = Track(pathlib.Path(sys.argv[1]), None, False).time(run, 100, 1e9)
print(timed["clock"][-1], timed["loss"])
