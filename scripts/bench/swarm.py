"""Measures a swarm under faults, with a slow link, and with late proposals.

    python scripts/bench/swarm.py --out runs/swarm
    python scripts/bench/swarm.py --out runs/swarm --cases slow_link lateness

Every member is a process behind a link of a known speed, which needs Linux with iproute2. The cases are:

    faults      of four members one is killed and one is stopped for a minute, and a fifth joins
    slow_link   one of four links has a tenth of the speed, as in straggler.py
    lateness    proposals are mixed late, or waited for

A command resumes where it was stopped.
"""

import contextlib
import dataclasses
import itertools
import math
import pathlib
import statistics
from collections.abc import Iterator
from dataclasses import replace
from typing import Literal

import numpy as np
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from scape_gasloc.commands import _cli
from scape_gasloc.launch.workers import stop_on_signals
from scripts.bench._lib.study import Missing, Study, Table
from scripts.bench._lib.tables import Row
from scripts.bench._swarm.run import carry_out, idle_share
from scripts.bench._swarm.task import Event, Plan

# The member that is killed is the one through which the others have joined.
FAULTS = Plan(events=(Event(15, "kill", 0), Event(30, "stop", 2, 60.0), Event(50, "join", 4)))
SLOW_LINK = Plan(links=(30.0, 30.0, 30.0, 3.0), rounds=70, rows=4, step_ms=40.0)
LATENESS = {
    "one slow of four": Plan(links=SLOW_LINK.links, rounds=40, adapt=False),
    "two slow": Plan(links=(3.0, 3.0), rounds=40, adapt=False),
}
_COMPILING_ROUNDS = 2  # the small programs of an exchange are compiled in the first ones
_COLOURS = {
    "local steps": "C0",
    "exchange and waiting": "C3",
    "steps given up for another's model": "C1",
    "stopped": "0.8",
}


def faults(study: Study[Plan]) -> Iterator[Row]:
    """Yields what each fault does to the members that it does not strike, until the next one."""
    run = study.result(FAULTS)
    struck = {event["member"] for event in run["events"]}
    bystanders = [rows[_COMPILING_ROUNDS:] for n, rows in enumerate(run["members"]) if n not in struck]
    events = [{"kind": "nothing", "at": 0.0}, *run["events"], {"at": math.inf}]
    usual_rate = None
    for event, following in itertools.pairwise(events):
        members = [[x for x in rows if event["at"] < x["end"] <= following["at"]] for rows in bystanders]
        if rates := [
            sum(x["steps"] for x in own) / sum(x["end"] - x["start"] for x in own) for own in members if own
        ]:
            usual_rate = usual_rate or statistics.fmean(rates)
            yield {
                "from (s)": f"{event['at']:.0f}",
                "event": event["kind"],
                "speed of the slowest other member": f"{min(rates) / usual_rate:.0%}",
                "longest exchange (s)": f"{max(x['end'] - x['stepped'] for own in members for x in own):.2f}",
            }


def _undisturbed_loss(study: Study[Plan], plan: Plan, steps: int) -> float:
    """Returns the loss after so many local steps of all members, if the plan has no faults and no slow link."""
    curve = study.result(replace(plan, system="undisturbed", events=()))["curve"]
    return float(np.interp(steps, [x["steps"] for x in curve], [x["loss"] for x in curve]))


def faults_loss(study: Study[Plan]) -> Iterator[Row]:
    last = study.result(FAULTS)["curve"][-1]
    losses = [_undisturbed_loss(study, replace(FAULTS, seed=seed), last["steps"]) for seed in study.seeds]
    yield {
        "with faults": f"{last['loss']:.3f}",
        "undisturbed at as many tokens": ", ".join(f"{x:.3f}" for x in losses),
    }


def slow_link(study: Study[Plan]) -> Iterator[Row]:
    for payload in ("float32", "int8"):
        *fast, slow = map(idle_share, study.result(replace(SLOW_LINK, payload=payload))["members"])
        yield {"payload": payload, "idle, fast": f"{statistics.fmean(fast):.0%}", "idle, slow": f"{slow:.0%}"}


def lateness(study: Study[Plan]) -> Iterator[Row]:
    """Compares late mixing with the undisturbed run, whose loss a swarm that waits reproduces."""
    for (name, plan), seed in itertools.product(LATENESS.items(), study.seeds):
        late = replace(plan, seed=seed)
        last, waiting = (study.result(x)["curve"][-1] for x in (late, replace(plan, waits=True)))
        yield {
            "links": name,
            "seed": seed,
            "share of the time with waiting": f"{last['at'] / waiting['at']:.2f}",
            "loss gap": f"{last['loss'] - _undisturbed_loss(study, late, last['steps']):+.3f}",
        }


def timeline(run: Row) -> Figure:
    """Draws a row for each member, and a line at each event."""
    figure = Figure(figsize=(12, 2.2), layout="constrained")
    axes, (steps, waiting, given_up, stopped) = figure.subplots(), _COLOURS.values()
    for number, rows in enumerate(run["members"]):
        place, colours = (number - 0.4, 0.8), [steps if row["kept"] else given_up for row in rows]
        axes.broken_barh([(x["start"], x["stepped"] - x["start"]) for x in rows], place, facecolors=colours)
        axes.broken_barh([(x["stepped"], x["end"] - x["stepped"]) for x in rows], place, facecolors=waiting)
    for event in run["events"]:
        if event["kind"] == "stop":
            until = next(x["at"] for x in run["events"] if x["kind"] == "continue")
            axes.broken_barh(
                [(event["at"], until - event["at"])], (event["member"] - 0.4, 0.8), facecolors=stopped
            )
        axes.axvline(event["at"], color="black", linewidth=0.8)
        axes.text(event["at"], 1.02, event["kind"], ha="center", transform=axes.get_xaxis_transform())
    axes.set(yticks=range(len(run["members"])), ylabel="member", xlabel="seconds", xlim=0)
    axes.invert_yaxis()
    keys = [Patch(color=colour, label=label) for label, colour in _COLOURS.items()]
    figure.legend(handles=keys, loc="outside upper right", ncols=len(keys), frameon=False)
    return figure


CASES: dict[str, list[Table]] = {
    "faults": [faults, faults_loss],
    "slow_link": [slow_link],
    "lateness": [lateness],
}


@dataclasses.dataclass(frozen=True)
class Settings:
    """Cases of the swarm."""

    out: pathlib.Path
    """Folder for the runs, their tables and swarm.png."""
    cases: tuple[Literal["faults", "slow_link", "lateness"], ...] = ("faults",)
    """Cases to run."""


def main(settings: Settings) -> None:
    study = Study(settings.out / "runs.jsonl", carry_out)
    study.fill([table for case in settings.cases for table in CASES[case]])
    study.write({table.__name__: table for tables in CASES.values() for table in tables})
    with contextlib.suppress(Missing):
        timeline(Study[Plan](study.journal).result(FAULTS)).savefig(settings.out / "swarm.png", dpi=110)


if __name__ == "__main__":
    with stop_on_signals():
        _cli.run(main, Settings, __doc__)
