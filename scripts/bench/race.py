"""Measures the time to the final loss of dense AdamW and Muon over slow links, beside PyTorch's hooks and torchft's DiLoCo.

    python scripts/bench/race.py --text data/ladder --peer-python .venv-torchft/bin/python --out runs/race
    python scripts/bench/race.py --out runs/race

Four processes train the same Llama from the same weights on the same batches, ours by `scape-gasloc train`. Every
contestant is first tuned, and gets the shortest run that reaches the loss. These runs are then timed, with each process
behind a link of 100 Mbit/s and 20 ms of round trip, and again with one link ten times slower. Compilation and evaluation do
not count. Whoever needs more than twice the best time is cut short, and its other steps are counted at the measured pace.

gloo's ring costs DDP six round trips for each all-reduce, of which PowerSGD takes three in a step. The rivals' Muon is not
compiled, and torchft can send fewer bits only from GPUs. `plan` takes its steps for rounds from docs/results/race_rounds.

The second command only writes the tables and the picture. The first resumes where it was stopped, and needs iproute2.
"""

import contextlib
import dataclasses
import math
import pathlib
import subprocess

from scape_gasloc.commands import _cli
from scripts.bench._lib.common import require_among
from scripts.bench._lib.english import SHAPES, bind_to_text
from scripts.bench._lib.study import Missing, Study
from scripts.bench._lib.tables import write_table
from scripts.bench._lib.workers import stop_on_signals
from scripts.bench._race import curves, long, plan, report
from scripts.bench._race.contestants import BASELINE, CHOICES, DEFAULT_CONTESTANTS
from scripts.bench._race.run import Track
from scripts.bench._race.task import LINE, Run
from scripts.bench._race.timings import Field, Timings


@dataclasses.dataclass(frozen=True)
class Settings:
    """The race."""

    out: pathlib.Path
    """Folder for the runs, the tables and the picture."""
    text: pathlib.Path | None = None
    """Folder with the token files of docs/benchmarks/loss.md. Without it nothing is trained."""
    peer_python: pathlib.Path | None = None
    """Python of an environment that has the packages of scripts/bench/_race/torchft.txt."""
    contestants: tuple[str, ...] = dataclasses.field(
        default=DEFAULT_CONTESTANTS, metadata={"choices": CHOICES}
    )
    """Methods to train and time, beside DDP. The last four choices are not among the defaults."""
    optimizers: tuple[str, ...] = tuple(plan.OPTIMIZERS)
    """Optimizers that the contestants use. Each one's dense loss is the goal."""
    speeds: tuple[float, ...] = (100,)
    """Rates in Mbit/s at which a worker can send and receive. The picture and tables.json show the last."""
    size: float = Run.size
    """Millions of parameters."""
    rows: int = Run.rows
    """Sequences of 64 tokens in a worker's step."""
    steps: int = Run.steps
    """Steps of DDP, whose final loss is the goal."""
    turns: int = 2
    """Whole runs of the fast contestants on each link. With 0 all are only tuned, which needs no idle machine."""
    most_secs: tuple[float, float] = (15.0, 15.0)
    """Time limits in seconds for runs that only measure a step's time: one for slow links, one for unlimited ones."""
    compiled: bool = True
    """Whether the peers use torch.compile, which needs a C++ compiler."""
    curves: bool = False
    """Race only two workers, with AdamW and 1 ms of round trip, and plot their times against all speeds."""
    long: bool = False
    """Estimate the times to the loss of 8,010 steps of dense AdamS at the last speed. Contestants and model are fixed."""


def _check(settings: Settings) -> None:
    require_among("contestants", settings.contestants, CHOICES)
    require_among("optimizers", settings.optimizers, plan.OPTIMIZERS)
    require_among("size", [settings.size], SHAPES)
    if settings.curves and settings.long:
        raise ValueError("curves and long are different races. Give one of them.")
    if settings.steps < 2 * LINE or settings.steps % LINE:
        raise ValueError(f"steps must be a multiple of {LINE} from {2 * LINE} on, got {settings.steps}.")
    if min(settings.speeds, default=0) <= 0 or settings.rows < 1:
        raise ValueError(f"speeds and rows must be above 0, got {settings.speeds} and {settings.rows}.")
    # The import fails with some versions of torchft's dependencies.
    check = [str(settings.peer_python), "-c", "import torchft"]
    if settings.text and (not settings.peer_python or subprocess.run(check, capture_output=True).returncode):
        raise ValueError(
            f"--peer-python must have torch and torchft, got {settings.peer_python}. Install "
            "scripts/bench/_race/torchft.txt into an environment of its own."
        )


def _field(study: Study[Run], base: Run, names: tuple[str, ...]) -> Field:
    """The contestants whose runs are there, or can be trained."""
    field = {}
    for name in (BASELINE, *names):
        with contextlib.suppress(Missing):
            field[name] = plan.entries(study, base, name)
    return field


def _race(settings: Settings, track: Track, study: Study[Run], timings: Timings, base: Run) -> None:
    field = _field(study, base, settings.contestants)
    if not settings.turns:
        return
    for run, link, is_whole in timings.pending_timings(field, settings.turns):
        most_secs = math.inf if is_whole else settings.most_secs[link == plan.FREE]
        timings.add(run, link, track.time(run, [timings.mbit * x for x in plan.LINKS[link]], most_secs))
        print(
            f"{run.contestant}, {link}: {timings.secs(run, link)[-1]:.0f} s for {run.steps} steps", flush=True
        )
    for entry in (*field[BASELINE], *timings.fastest(field, plan.EVEN).values()):
        for seed in study.seeds:
            study.result(dataclasses.replace(entry.tuned, seed=seed))


def _at_speed(settings: Settings, timings: Timings, track: Track | None) -> None:
    """Races four workers at one speed if there is a track, and writes the table and the picture."""
    study = Study[Run](settings.out / "runs.jsonl")
    bases = {x: Run(BASELINE, x, settings.size, settings.rows, settings.steps) for x in plan.OPTIMIZERS}
    if track:
        for optimizer in settings.optimizers:
            _race(settings, track, Study(study.journal, track.train), timings, bases[optimizer])
    found = {optimizer: _field(study, base, CHOICES) for optimizer, base in bases.items()}
    if not (fields := {x: field for x, field in found.items() if BASELINE in field}):
        raise ValueError(f"{settings.out} lacks runs of {BASELINE}. Give --text to train them.")
    fields = {x: field for x, field in fields.items() if timings.has_any(x)} or fields
    for optimizer, field in fields.items():
        if lacking := "; ".join(x for x in settings.contestants if x not in field):
            print(
                f"With {optimizer}, these lack runs and are left out: {lacking}. Give --text to train them."
            )
    write_table(settings.out, "race", list(report.table(fields, study, timings)))
    if timings.path.exists():
        report.picture(fields, study, timings).savefig(settings.out / "race.png", dpi=110)


def _over_speeds(settings: Settings, track: Track | None) -> None:
    """Races two workers at all speeds if there is a track, and writes the table and the picture."""
    study = Study(settings.out / "runs.jsonl", track.train if track else None)
    base = Run(BASELINE, "adamw", settings.size, settings.rows, settings.steps)
    try:
        field = curves.field_of(study, base, settings.contestants)
    except Missing:
        raise ValueError(f"{settings.out} lacks runs. Give --text to train them.") from None
    path = settings.out / "timings.jsonl"
    if track and settings.turns:
        curves.time_all(track, field, path, settings.speeds, settings.most_secs[0], settings.turns)
    write_table(settings.out, "curves", list(curves.table(field, path, settings.speeds)))
    if path.exists():
        curves.picture(field, path, settings.speeds).savefig(settings.out / "curves.png", dpi=110)


def _long(settings: Settings, track: Track | None) -> None:
    """Trains and times the runs of the long race if there is a track, and writes the table."""
    mbit, most_secs = settings.speeds[-1], settings.most_secs[0]
    time = (lambda run: track.time(run, [mbit] * run.workers, most_secs)) if track else None
    timed = Study[Run](settings.out / f"timings_{mbit:g}.jsonl", time)
    study = Study(settings.out / "runs.jsonl", track.train if track else None)
    try:
        write_table(settings.out, "long", list(long.table(study, timed, mbit)))
    except Missing:
        raise ValueError(f"{settings.out} lacks runs. Give --text to train them.") from None


def main(settings: Settings) -> None:
    """Trains and times what the folder lacks, and writes the tables and the picture."""
    _check(settings)
    track = None
    if settings.text:
        bind_to_text(settings.out, settings.text)
        round_trip_secs = curves.ROUND_TRIP_SECS if settings.curves else Track.round_trip_secs
        track = Track(settings.text.absolute(), settings.peer_python, settings.compiled, round_trip_secs)
    if settings.curves or settings.long:
        (_long if settings.long else _over_speeds)(settings, track)
        return
    for mbit in settings.speeds:
        _at_speed(settings, Timings(settings.out / "timings.jsonl", mbit), track)


if __name__ == "__main__":
    with stop_on_signals():
        _cli.run(main, Settings, __doc__)
