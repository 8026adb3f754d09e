"""Tables of swarm.py, and its picture: who trained when in the run with faults."""

import statistics
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.patches import Patch

from scripts.bench._lib import study as _study
from scripts.bench._lib.common import commands
from scripts.bench._swarm import figures
from scripts.bench._swarm.task import Row

Runs = dict[str, Row]
WORDS = {"kill": "is killed", "stop": "is stopped", "continue": "continues", "join": "joins"}
NOISE = 2.0  # standard deviations over the seeds
COLOURS = {
    "local steps": "C0",
    "exchange and waiting": "C3",
    "steps given up for another's model": "C1",
    "stopped": "0.8",
}


def line(run: Row) -> str:
    """Describes one run."""
    parts = [f"loss {point['loss']:.4f} after {point['round']} rounds" for point in run["curve"][-1:]]
    if "members" in run:
        parts += [f"{figures.secs(run):.0f} s", f"steps {figures.overrun(run):.1%} over their pace"]
    return f"{run['plan']['name']}: {', '.join(parts)}"


def faults(runs: Runs) -> Iterator[Row]:
    """What each fault does to the members that it does not strike."""
    if run := runs.get("faults"):
        first = None
        for phase in figures.phases(run):
            members = [found for rows in figures.bystanders(run) if (found := phase.of(rows))]
            if not members:
                continue
            rates, rows = [figures.step_rate(x) for x in members], [row for x in members for row in x]
            first, event = first or statistics.fmean(rates), phase.event
            longest = max(row["end"] - row["stepped"] for row in rows)
            yield {
                "from s": f"{phase.begin:.0f}",
                "what happens": f"member {event['member']} {WORDS[event['kind']]}" if event else "nothing",
                "steps a second of the slowest other member": f"{min(rates):.1f}",
                "relative to before": f"{min(rates) / first:.0%}",
                "longest exchange, s": f"{longest:.2f}",
                "fewest steps in a round": min(row["steps"] for row in rows),
                "proposals missed": sum(row["missed"] for row in rows),
            }


def faults_loss(runs: Runs) -> Iterator[Row]:
    if run := runs.get("faults"):
        last, others = run["curve"][-1], figures.references(runs, run)
        for name, words in (("steps", "tokens"), ("round", "rounds")) if others else ():
            losses = np.array([figures.loss_at(other, name, last[name]) for other in others])
            gap, noise = last["loss"] - losses.mean(), NOISE * losses.std(ddof=len(losses) > 1)
            yield {
                "at as many": words,
                "loss with faults": f"{last['loss']:.3f}",
                "undisturbed, by seed": ", ".join(f"{loss:.3f}" for loss in losses),
                "above their mean": f"{gap:+.3f}",
                "noise": f"{noise:.3f}",
            }


TABLES: tuple[Callable[[Runs], Iterator[Row]], ...] = (faults, faults_loss)


def tables(result: Row) -> dict[str, list[Row]]:
    """The rows of each table for which there are runs."""
    return {table.__name__: rows for table in TABLES if (rows := list(table(result["runs"])))}


def markdown(result: Row) -> str:
    runs = list(result["runs"].values())
    versions = {f"{name} {version}" for run in runs for name, version in run["versions"].items()}
    machines = {f"Linux {run['kernel']}, Python {run['python']}, cores: {run['cores']}" for run in runs}
    parts = [f"## {name}\n\n{_study.markdown(rows)}\n" for name, rows in tables(result).items()]
    parts += [f"- {line(run)}\n" for run in runs]
    return "\n".join(
        [f"{'; '.join(sorted(machines))}; {', '.join(sorted(versions))}.\n", commands(runs), *parts]
    )


def picture(result: Row) -> Figure:
    """Draws the timeline; it is empty until that run is there."""
    drawing = Figure(figsize=(12.0, 2.4), layout="constrained")
    if run := result["runs"].get("faults"):
        _timeline(drawing.subplots(), run)
        keys = [Patch(color=colour, label=label) for label, colour in COLOURS.items()]
        drawing.legend(handles=keys, loc="outside upper right", ncols=len(keys), fontsize=8)
    return drawing


def _timeline(axes: Any, run: Row) -> None:
    """Draws a row for each member, and a line at each event."""
    steps, waiting, given_up, stopped = COLOURS.values()
    for number, rows in enumerate(run["members"]):
        place, colours = (number - 0.4, 0.8), [steps if row["kept"] else given_up for row in rows]
        axes.broken_barh([(r["start"], r["stepped"] - r["start"]) for r in rows], place, facecolors=colours)
        axes.broken_barh([(r["stepped"], r["end"] - r["stepped"]) for r in rows], place, facecolors=waiting)
    for event in run["events"]:
        number, at = event["member"], event["at"]
        if event["kind"] == "stop":
            until = next((x["at"] for x in run["events"] if x["kind"] == "continue"), figures.secs(run))
            axes.broken_barh([(at, until - at)], (number - 0.4, 0.8), facecolors=stopped)
        axes.axvline(at, color="black", linewidth=0.8)
        axes.text(at, 1.02, event["kind"], fontsize=8, ha="center", transform=axes.get_xaxis_transform())
    axes.set(yticks=range(len(run["members"])), ylabel="member", xlim=(0, figures.secs(run)))
    axes.invert_yaxis()
    axes.set_title(f"{run['plan']['name']}, over seconds", fontsize=9, loc="left", pad=12)
    axes.tick_params(labelsize=8)
