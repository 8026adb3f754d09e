"""Tables of swarm.py."""

import json
import statistics
from collections.abc import Callable, Iterator

import numpy as np

from scripts.bench._lib import study as _study
from scripts.bench._lib.common import commands
from scripts.bench._lib.processes import ROOT
from scripts.bench._links import straggler_report as straggler
from scripts.bench._swarm import figures
from scripts.bench._swarm.picture import picture
from scripts.bench._swarm.task import Row

__all__ = ["line", "markdown", "picture", "tables"]

Runs = dict[str, Row]
STRAGGLER = ROOT / "docs" / "results" / "straggler" / "straggler.json"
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
    for run in figures.named(runs, "faults").values():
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
    for run in figures.named(runs, "faults").values():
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


def slow_link(runs: Runs) -> Iterator[Row]:
    """The stored runs of straggler.py are shown if they have the same task."""
    stored = json.loads(STRAGGLER.read_text()) if STRAGGLER.exists() else {"runs": [], "settings": {}}
    ours, others = [], [run for run in stored["runs"] if run["share"] == 0.1]
    for name, run in figures.named(runs, "slow link").items():
        plan, stretch = run["plan"], run["plan"]["stretch"]
        task = plan["task"] | {
            "step_ms": plan["task"]["step_ms"] / stretch,
            "mbit": plan["links"][0] * stretch,
        }
        shared = ("local_steps", "rows", "step_ms", "learning_rate", "mbit")
        if not np.allclose([task[key] for key in shared], [stored["settings"].get(key, 0) for key in shared]):
            others = []
        ours.append(
            {
                "method": name.replace("slow link", "swarm"),
                "share": 0.1,
                "curve": [[point["at"] / stretch, point["loss"]] for point in run["curve"]],
                "idle": [figures.idle(rows) for rows in run["members"]],
                "mean_steps": [statistics.fmean(row["steps"] for row in rows) for rows in run["members"]],
            }
        )
    for run in others + ours if ours else ():
        (secs, part), fast = straggler.to_base(run, others), straggler.fast_idle(run)
        yield {
            "method": run["method"],
            "s to DiLoCo's loss": f"{secs:.0f}"
            if secs
            else f"over {run['curve'][-1][0]:.0f}"
            if others
            else "",
            "of its time": "" if part is None else f"{part:.2f}",
            "idle, fast": f"{fast:.0%}",
            "idle, slow": f"{run['idle'][-1]:.0%}",
            "steps, fast": f"{statistics.fmean(run['mean_steps'][:-1]):.1f}",
            "steps, slow": f"{run['mean_steps'][-1]:.1f}",
        }


def lateness(runs: Runs) -> Iterator[Row]:
    """Each run is compared with the undisturbed one of its seed, which the synchronous swarm reproduces."""
    for name, run in figures.named(runs, "one slow", "two slow").items():
        last, seed = run["curve"][-1], run["plan"]["task"]["seed"]
        same = [other for other in figures.references(runs, run) if other["plan"]["task"]["seed"] == seed]
        row = {
            "run": name,
            "on time": f"{figures.share(run, 'on_time'):.0%}",
            "late": f"{figures.share(run, 'late'):.0%}",
            "models taken over": sum(not row["kept"] for rows in run["members"] for row in rows),
            "s": f"{last['at']:.0f}",
            "loss": f"{last['loss']:.3f}",
            "above GASLoC": "",
        }
        for other in same:
            row["above GASLoC"] = f"{last['loss'] - figures.loss_at(other, 'round', last['round']):+.3f}"
        yield row


def overhead(runs: Runs) -> Iterator[Row]:
    """An exchange lasts from the later member's last step until both have taken the outer step."""
    for name, run in figures.named(runs, "overhead").items():
        first, second = ({row["round"]: row for row in rows} for rows in run["members"])
        wire_bytes = first[1]["wire_bytes"]
        counted = sum(run["sent_bytes"][:2]) / (len(first) + len(second))  # with connecting and statuses
        for phase in figures.phases(run):
            numbers = [row["round"] for row in phase.of(run["members"][0]) if row["start"] > phase.begin]
            if phase.event is None or not numbers:
                continue
            pairs = [(first[number], second[number]) for number in numbers]
            secs = statistics.median(
                max(a["end"], b["end"]) - max(a["stepped"], b["stepped"]) for a, b in pairs
            )
            ideal = wire_bytes * 8 / (phase.event["mbit"] * 1e6)
            yield {
                "payload": name.partition(", ")[2],
                "Mbit/s": f"{phase.event['mbit']:g}",
                "closed form, KB": f"{wire_bytes / 1e3:,.0f}",
                "counted / closed form": f"{counted / wire_bytes:.3f}",
                "link, ms": f"{ideal * 1e3:,.0f}",
                "exchange, ms": f"{secs * 1e3:,.0f}",
                "exchange / link": f"{secs / ideal:.2f}",
            }


def beside(runs: Runs) -> Iterator[Row]:
    """A fault costs what the next three rounds lose beyond the usual, as a mean over the other members."""
    for name, run in figures.named(runs, "beside").items():
        calm, *faulty = figures.phases(run)
        members, last = figures.bystanders(run), run["curve"][-1]
        usual = statistics.fmean(
            figures.lost_secs(run, row) for rows in members for row in calm.of(rows) or rows[:1]
        )
        costs = [
            statistics.fmean(
                sum(figures.lost_secs(run, row) - usual for row in phase.of(rows)[:3]) for rows in members
            )
            for phase in faulty
        ]
        joined = [row["end"] - faulty[-1].begin for row in run["members"][-1] if not row["kept"]]
        yield {
            "trainer": name.partition(", ")[2],
            "s": f"{figures.secs(run):.1f}",
            "lost in a calm round, s": f"{usual:.2f}",
            "lost to the kill, s": f"{costs[0]:.2f}",
            "lost to the join, s": f"{costs[1]:.2f}",
            "joiner has the model after, s": f"{joined[0]:.1f}" if joined else "",
            "MB sent by all": f"{sum(run['sent_bytes']) / 1e6:.1f}",
            "steps of all": f"{last['steps']:,}",
            "loss": f"{last['loss']:.3f}",
        }


def pace(runs: Runs) -> Iterator[Row]:
    """Whether the machine kept up."""
    for name, run in sorted(runs.items()):
        if run["plan"]["system"] in ("swarm", "torchft"):
            yield {"run": name, "steps over their pace": f"{figures.overrun(run):.1%}"}


TABLES: tuple[Callable[[Runs], Iterator[Row]], ...] = (
    faults,
    faults_loss,
    slow_link,
    lateness,
    overhead,
    beside,
)


def tables(result: Row) -> dict[str, list[Row]]:
    """The rows of each table for which there are runs."""
    return {table.__name__: rows for table in TABLES if (rows := list(table(result["runs"])))}


def markdown(result: Row) -> str:
    runs = list(result["runs"].values())
    versions = {f"{name} {version}" for run in runs for name, version in run["versions"].items()}
    machines = {f"Linux {run['kernel']}, Python {run['python']}, cores: {run['cores']}" for run in runs}
    found = tables(result) | {"pace": list(pace(result["runs"]))}
    parts = [f"## {name}\n\n{_study.markdown(rows)}\n" for name, rows in found.items() if rows]
    return "\n".join(
        [f"{'; '.join(sorted(machines))}; {', '.join(sorted(versions))}.\n", commands(runs), *parts]
    )
