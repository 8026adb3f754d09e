"""What the members of swarm.py share with the bench: their task, and the files by which they talk. No JAX, no torch.

A run has a folder. Member N makes `N.ready` when it has loaded, and begins when the bench has made `N.go`. It adds a line to
`N.jsonl` for each round, with times on the clock that all processes of a machine share, and saves its parameters beside it:
the model is evaluated after the run, not during it. At the end it makes `N.done`, and stays for those that are behind.
"""

import dataclasses
import json
import pathlib
import signal
import sys
import time
from collections.abc import Sequence
from typing import Any

import numpy as np

B2, WEIGHT_DECAY, WARM_UP_STEPS = 0.95, 0.1, 100  # of the inner AdamW, as in straggler.py
POLL_SECS = 0.02
Row = dict[str, Any]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Task:
    """What the members of a run train, and how fast."""

    rounds: int
    local_steps: int  # H; with adapted steps the maximum
    rows: int  # sequences of 128 bytes in a member's step
    step_ms: float  # a faster member sleeps, so that all compute equally fast, as separate machines would
    learning_rate: float  # of the inner AdamW, constant after the warm-up
    seed: int  # of the parameters, the data and the random pairs

    @property
    def round_secs(self) -> float:
        return self.local_steps * self.step_ms * 1e-3


@dataclasses.dataclass(frozen=True, kw_only=True)
class Member:
    """One process of a run, and its side of the run's folder."""

    task: Task
    folder: pathlib.Path
    number: int
    address: str
    join: str | None  # the address of a member, or of torchft's lighthouse
    wait_for: int  # members of the first round; 1 for one that joins later
    options: dict[str, Any]

    def argument(self) -> str:
        return json.dumps(dataclasses.asdict(self), default=str)

    @classmethod
    def of_process(cls) -> "Member":
        given = json.loads(sys.argv[1])
        return cls(**given | {"task": Task(**given["task"]), "folder": pathlib.Path(given["folder"])})

    def file(self, ending: str) -> pathlib.Path:
        return self.folder / f"{self.number}.{ending}"

    def wait_for_start(self) -> None:
        self.file("ready").touch()
        while not self.file("go").exists():
            time.sleep(POLL_SECS)

    def wait_for_end(self) -> None:
        self.file("done").touch()
        signal.pause()

    def weights(self) -> dict[str, np.ndarray]:
        """The initial parameters by their paths, in the order of the leaves."""
        return dict(np.load(self.folder / "weights.npz"))

    def batches(self, round: int) -> np.ndarray:
        """The text of a round, int32 (H, rows, length + 1)."""
        text = np.load(self.file("tokens.npy"), mmap_mode="r")
        return text[round % len(text)].astype(np.int32)

    def record(self, row: Row, leaves: Sequence[np.ndarray] = ()) -> None:
        """Adds a round: `round` (those done after it), `steps`, and the times `start`, `stepped` and `end`."""
        if leaves:
            np.save(self.file(f"{row['round']}.npy"), np.concatenate([np.ravel(x) for x in leaves]))
        with self.file("jsonl").open("a") as file:
            file.write(json.dumps(row) + "\n")

    def rows(self) -> list[Row]:
        path = self.file("jsonl")
        lines = path.read_text().split("\n") if path.exists() else [""]
        return [json.loads(line) for line in lines[:-1]]  # the last one is empty, or not yet whole

    def params(self, round: int) -> np.ndarray:
        """All parameters after a round, as one vector."""
        return np.load(self.file(f"{round}.npy"))
