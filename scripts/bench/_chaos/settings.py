"""The flags of chaos.py."""

import dataclasses
import itertools
import math
import pathlib
import time
from collections.abc import Iterator
from typing import Literal

START_SECS = 300.0  # in which a run must start and reach the step of its fault
END_SECS = 120.0  # in which all processes must end after a fault


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """Faults in a run."""

    out: pathlib.Path
    """Folder for chaos.json. The runs use a folder below it, which is removed if all promises were kept."""
    faults: int = 10
    """Number of faults, one after the other."""
    minutes: float = math.inf
    """Start no further fault after this time. A swarm trains so long; by default 18 s for each fault, and a minute."""
    method: Literal["rounds", "scape", "swarm", "two-machines"] = "rounds"
    """Train in rounds over random pairs, with SCAPE at density 0.1, as a swarm, which also takes kinds and seed, or as
    docs/cluster.md does, which takes neither kinds nor processes."""
    processes: int = 4
    """Number of processes, each with one worker."""
    kinds: tuple[str, ...] = ()
    """Kinds of faults to draw from; by default all."""
    steps_between: int = 10
    """Mean number of steps between two faults."""
    checkpoint_every: int = 4
    """Steps between checkpoints."""
    seed: int = 0
    """Seed of the faults and of the run."""
    arguments: tuple[str, ...] = ()
    """Further arguments for scripts/pretrain.py. A swarm's members get them, but its undisturbed runs do not."""

    @property
    def work(self) -> pathlib.Path:
        return self.out.absolute() / "work"

    def fault_numbers(self) -> Iterator[int]:
        """Counts the faults until the time is up."""
        until = time.monotonic() + 60 * self.minutes
        return itertools.takewhile(lambda _: time.monotonic() <= until, range(self.faults))
