"""Trains one Llama with each method and with PyTorch's rivals, and compares their losses, bytes and times on slow links.

    python scripts/bench/race.py --text data/ladder --peer-python .venv-torchft/bin/python --out runs/race
    python scripts/bench/race.py --out runs/race

Four workers start from the same weights and read the same batches. Each method's learning rate is doubled or halved until
neither lowers its loss, and its variants take that rate. Then each one's steps are timed, with every worker in a process
of its own behind a link of the given speed and 20 ms of round trip.

The first command needs iproute2, and skips the runs that its folder has. With an empty --speeds, several such commands can
share the training. The second only writes the table and the picture.
"""

import dataclasses
import functools
import pathlib
import subprocess
from collections.abc import Iterator

from scape_gasloc.commands import _cli
from scripts.bench._lib.common import require_among
from scripts.bench._lib.english import SHAPES, bind_to_text
from scripts.bench._lib.study import Study
from scripts.bench._lib.tables import Row, write_table
from scripts.bench._lib.workers import stop_on_signals
from scripts.bench._race import report
from scripts.bench._race.contestants import CONTESTANTS, DENSE, RATES, Run
from scripts.bench._race.track import Track

_FIRST_RATE = 0.004
_LONGEST_ROUND = 50


@dataclasses.dataclass(frozen=True)
class Settings:
    """The race."""

    out: pathlib.Path
    """Folder for the runs, the table and the picture."""
    text: pathlib.Path | None = None
    """Folder with the token files of docs/benchmarks/loss.md. Without it nothing is trained."""
    peer_python: pathlib.Path | None = None
    """Python of an environment that has the packages of scripts/bench/_race/torchft.txt."""
    speeds: tuple[float, ...] = (10, 100, 1000)
    """Rates in Mbit/s at which a worker can send and receive. The timings need an idle machine."""
    size: float = 1.0
    """Millions of parameters."""
    steps: int = 3000
    """Steps of each run."""


def _check(settings: Settings) -> None:
    require_among("size", [settings.size], SHAPES)
    if settings.steps < 1 or settings.steps % _LONGEST_ROUND:
        raise ValueError(f"steps must be a positive multiple of {_LONGEST_ROUND}, got {settings.steps}.")
    if min(settings.speeds, default=1) <= 0:
        raise ValueError(f"speeds must be above 0, got {settings.speeds}.")
    # The import fails with some versions of torchft's dependencies.
    check = [str(settings.peer_python), "-c", "import torchft"]
    if settings.text and (not settings.peer_python or subprocess.run(check, capture_output=True).returncode):
        raise ValueError(
            f"--peer-python must have torch and torchft, got {settings.peer_python}. Install "
            "scripts/bench/_race/torchft.txt into an environment of its own."
        )


def train_all(settings: Settings, study: Study[Run]) -> None:
    """Tunes each method's rate, and trains its variants at that rate."""

    def train(name: str, study: Study[Run]) -> Iterator[Row]:
        first = Run(CONTESTANTS[name].rate_of or name, settings.size, settings.steps, _FIRST_RATE)
        run = dataclasses.replace(study.tune(first, {"rate": RATES}), contestant=name)
        yield study.result(run)
        if name == DENSE:
            yield study.result(report.half_of(run))

    study.fill([functools.partial(train, name) for name in CONTESTANTS])


def main(settings: Settings) -> None:
    """Trains and times what the folder lacks, and writes the table and the picture."""
    _check(settings)
    study, timings = (Study[Run](settings.out / x) for x in ("runs.jsonl", "timings.jsonl"))
    if settings.text:
        bind_to_text(settings.out, settings.text)
        track = Track(settings.text.absolute(), settings.peer_python)
        train_all(settings, Study(study.journal, track.train))
        timings = Study(timings.journal, track.time)
    field = report.stored_runs(study, settings.size, settings.steps)
    if DENSE not in field:
        raise ValueError(f"{settings.out} lacks the runs of {DENSE}. Give --text to train them.")
    write_table(settings.out, "race", list(report.table(field, study, timings, settings.speeds)))
    report.picture(field, study).savefig(settings.out / "race.png", dpi=110)


if __name__ == "__main__":
    with stop_on_signals():
        _cli.run(main, Settings, __doc__)
