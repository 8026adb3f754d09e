"""Measures the time to dense AdamW's final loss over slow links, beside PyTorch's DDP, its hooks and torchft's DiLoCo.

    python scripts/bench/race.py --text data/ladder --peer-python .venv-torchft/bin/python --out runs/race
    python scripts/bench/race.py --out runs/race

Four processes train the same Llama from the same weights on the same batches, ours by `scape-gasloc train`. Every contestant
is first tuned, and gets the shortest run that reaches the loss. These runs are then timed in turns, with each process behind
a link of its own and 20 ms of round trip. Compilation and evaluation do not count. A run that takes too long is cut short,
and its other steps are counted at the measured pace.

The second command only writes the tables and the picture. The first resumes where it was stopped, and needs Linux
with iproute2.
"""

import dataclasses
import functools
import pathlib
import subprocess

from scape_gasloc.commands import _command
from scape_gasloc.launch.workers import stopped_by_hand
from scripts.bench._lib import journal
from scripts.bench._lib.english import SHAPES
from scripts.bench._lib.study import Missing, Study, finished, write_table
from scripts.bench._race import plan, report
from scripts.bench._race.run import Track
from scripts.bench._race.task import ROUND, UNSHAPED, Run


@dataclasses.dataclass(frozen=True)
class Settings:
    """The race."""

    out: pathlib.Path
    """Folder for the runs, the tables and the picture."""
    text: pathlib.Path | None = None
    """Folder with the token files of docs/benchmarks/loss.md. Without it nothing is trained."""
    peer_python: pathlib.Path | None = None
    """Python of an environment that has the packages of scripts/bench/_race/torchft.txt."""
    contestants: tuple[str, ...] = tuple(plan.CONTESTANTS)
    """Those to train and time, beside DDP."""
    speeds: tuple[float, ...] = (100, 1000)
    """Rates in Mbit/s at which a worker can send and receive."""
    size: float = Run.size
    """Millions of parameters."""
    rows: int = Run.rows
    """Sequences of 64 tokens in a worker's step."""
    steps: int = Run.steps
    """Steps of DDP, whose final loss is the goal."""
    turns: int = 3
    """Timings of each contestant on each link. With 0 the contestants are only tuned, which needs no idle machine."""
    most_secs: tuple[float, float] = (300.0, 30.0)
    """When a run is cut short, in the first turn and in the others."""
    compiled: bool = True
    """Whether the peers use torch.compile, which needs a C++ compiler."""


def _check(settings: Settings) -> None:
    if unknown := [name for name in settings.contestants if name not in plan.CONTESTANTS]:
        raise ValueError(
            f"contestants must be among {', '.join(map(repr, plan.CONTESTANTS))}, got {unknown[0]!r}."
        )
    if settings.size not in SHAPES:
        raise ValueError(f"size must be among {', '.join(map(str, SHAPES))}, got {settings.size}.")
    if settings.steps < 2 * ROUND or settings.steps % ROUND:
        raise ValueError(f"steps must be a multiple of {ROUND} from {2 * ROUND} on, got {settings.steps}.")
    if min(settings.speeds, default=0) <= 0 or settings.rows < 1:
        raise ValueError(f"speeds and rows must be above 0, got {settings.speeds} and {settings.rows}.")
    # The import fails with some versions of torchft's dependencies.
    python, code = settings.peer_python, "import torchft"
    if settings.text and (not python or subprocess.run([python, "-c", code], capture_output=True).returncode):
        raise ValueError(
            f"--peer-python must have torch and torchft, got {python}. Install scripts/bench/_race/torchft.txt into an "
            "environment of its own."
        )


def _time(settings: Settings, track: Track, runs: list[Run], timings: pathlib.Path) -> None:
    for turn in range(settings.turns):
        for mbit in (*settings.speeds, *([] if turn else [UNSHAPED])):
            for run in runs:
                key = {"run": dataclasses.asdict(run), "mbit": mbit, "turn": turn}
                if not any(key.items() <= done.items() for done in journal.read(timings)):
                    most_secs = settings.most_secs[turn > 0 or mbit == UNSHAPED]
                    timed = journal.add(timings, key | track.time(run, mbit, most_secs))
                    step, secs = timed["clock"][-1]
                    print(f"{run.contestant} at {mbit:g} Mbit/s: {step} steps in {secs:.0f} s", flush=True)


def main(settings: Settings) -> None:
    """Trains and times what the folder lacks, and writes the tables and the picture."""
    _check(settings)
    runs, timings = settings.out / "runs.jsonl", settings.out / "timings.jsonl"
    base = Run(plan.BASELINE, settings.size, settings.rows, settings.steps)
    if settings.text:
        track = Track(settings.text.absolute(), settings.peer_python, settings.compiled)
        shortest = functools.partial(plan.shortest, Study(runs, track.train), base)
        chosen = map(shortest, dict.fromkeys((plan.BASELINE, *settings.contestants)))
        _time(settings, track, [run for run in chosen if run], timings)
    finishers = {}
    for name in plan.CONTESTANTS:
        try:
            finishers[name] = plan.shortest(Study(runs), base, name)
        except Missing:
            if name == plan.BASELINE:
                raise ValueError(f"{settings.out} lacks runs of {name}. Give --text to train them.") from None
    timed = journal.read(timings)
    write_table(settings.out, "race", list(report.table(finishers, timed, settings.speeds)))
    if steps := list(report.steps(finishers, timed, settings.speeds)):
        write_table(settings.out, "steps", steps)
    if timed:
        drawing = report.picture(finishers, finished(runs, Run), timed, settings.speeds)
        drawing.savefig(settings.out / "race.png", dpi=110)


if __name__ == "__main__":
    with stopped_by_hand():
        _command.run(main, Settings, __doc__)
