"""The trainer, in which process 1 holds its third round back until another process has begun the fourth."""

import itertools
import os
import pathlib
import sys
import time

import gasloc_jax
from scape_gasloc.__main__ import main

LATE_ROUND = 3
local, numbers = gasloc_jax.Round.local, itertools.count(1)


def late_local(*arguments):
    pathlib.Path(f"began-{(number := next(numbers))}").touch()
    if (os.environ["JAX_PROCESS_ID"], number) == ("1", LATE_ROUND):
        end = time.monotonic() + 60
        while not pathlib.Path(f"began-{LATE_ROUND + 1}").exists():
            assert time.monotonic() < end, "all wait for the late process"
            time.sleep(0.05)
    return local(*arguments)


if __name__ == "__main__":
    gasloc_jax.Round.local = late_local
    sys.exit(main())
