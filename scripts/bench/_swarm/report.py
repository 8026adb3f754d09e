"""Tables of swarm.py."""

import statistics
from collections.abc import Callable, Iterator

import numpy as np

from scripts.bench._lib import study as _study
from scripts.bench._lib.common import commands
from scripts.bench._swarm import figures
from scripts.bench._swarm.picture import picture
from scripts.bench._swarm.task import Row

__all__ = ["line", "markdown", "picture", "tables"]

Runs = dict[str, Row]
WORDS = {"kill": "is killed", "stop": "is stopped", "continue": "continues", "join": "joins"}
NOISE = 2.0  # standard deviations over the seeds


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
