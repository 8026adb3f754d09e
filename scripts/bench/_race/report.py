"""The tables and the picture of race.py."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from scripts.bench._lib.study import Row
from scripts.bench._race.plan import BASELINE, CONTESTANTS, LONGEST
from scripts.bench._race.run import steady_from
from scripts.bench._race.task import UNSHAPED, Run

Finishers = Mapping[str, Run | None]  # the shortest run of each contestant


def secs_at(steps: Any, run: Run, clock: Sequence[Sequence[float]]) -> np.ndarray:
    """When a run has taken `steps`. Beyond its clock, it goes on at the mean pace of its steady steps."""
    logged, secs = np.array([(0, 0.0), *clock]).T
    start = min(steady_from(run), logged[-2])
    pace = (secs[-1] - np.interp(start, logged, secs)) / (logged[-1] - start)
    return np.interp(steps, logged, secs) + pace * np.maximum(np.subtract(steps, logged[-1]), 0)


def _turns(timings: Sequence[Row], run: Run | None, mbit: float) -> list[Row]:
    return [x for x in timings if Run(**x["run"]) == run and x["mbit"] == mbit]


def _secs(timings: Sequence[Row], run: Run | None, mbit: float) -> list[float]:
    return [float(secs_at(run.steps, run, x["clock"])) for x in _turns(timings, run, mbit) if run]


def _star(timings: Sequence[Row], run: Run | None, mbit: float) -> str:
    """Marks a time of which no turn ran to the end."""
    return "" if any(x["loss"] is not None for x in _turns(timings, run, mbit)) else "*"


def _label(name: str) -> str:
    """Says what only our contestants do, since a part of their lead comes from it."""
    contestant = CONTESTANTS[name]
    if not contestant.is_ours:
        return f"{name} (plain AdamW)"
    return f"{name} (ours, whitened{', int8' * ('int8' in contestant.form)})"


def _link(mbit: float) -> str:
    return f"{mbit / 1000:g} Gbit/s" if mbit >= 1000 else f"{mbit:g} Mbit/s"


def table(finishers: Finishers, timings: Sequence[Row], speeds: Sequence[float]) -> Iterator[Row]:
    """Seconds to the baseline's loss: the median and the range of the turns, with a star if no turn ran to the end."""

    baseline = finishers[BASELINE]
    assert baseline is not None
    for name, run in finishers.items():
        row = {"method": name, "steps": f"{run.steps:,}" if run else f"over {LONGEST * baseline.steps:,}"}
        for mbit in speeds:
            own, base = _secs(timings, run, mbit), _secs(timings, baseline, mbit)
            star = _star(timings, run, mbit)
            spread = f" ({min(own):,.0f} to {max(own):,.0f})" if len(own) > 1 else ""
            row[f"seconds at {_link(mbit)}"] = f"{np.median(own):,.0f}{star}{spread}" if own else ""
            row[f"of {BASELINE}'s at {_link(mbit)}"] = (
                f"{np.median(own) / np.median(base):.2f}" if own and base else ""
            )
        yield row | {
            "seconds without a slow link": "".join(f"{x:,.0f}*" for x in _secs(timings, run, UNSHAPED))
        }


def steps(finishers: Finishers, timings: Sequence[Row], speeds: Sequence[float]) -> Iterator[Row]:
    """The mean time of a step without a slow link, and what each link adds to it."""
    for name, run in finishers.items():
        secs = {mbit: _secs(timings, run, mbit) for mbit in (UNSHAPED, *speeds)}
        if run and all(secs.values()):
            ms = {mbit: 1e3 * np.median(x) / run.steps for mbit, x in secs.items()}
            added = {f"ms more at {_link(mbit)}": f"{ms[mbit] - ms[UNSHAPED]:.0f}" for mbit in speeds}
            yield {"method": name, "ms per step without a slow link": f"{ms[UNSHAPED]:.0f}"} | added


def picture(
    finishers: Finishers, results: Mapping[Run, Row], timings: Sequence[Row], speeds: Sequence[float]
) -> Figure:
    """The validation loss over the time of training, for each link."""
    drawing = Figure(figsize=(5.5 * len(speeds), 4), layout="constrained")
    panels = drawing.subplots(1, len(speeds), sharey=True, squeeze=False)[0]
    for axes, mbit in zip(panels, speeds, strict=True):
        for name, run in finishers.items():
            if run is None or not (turns := _turns(timings, run, mbit)):
                continue
            steps, losses = np.array(results[run]["curve"]).T
            secs = np.median([secs_at(steps, run, x["clock"]) for x in turns], 0)
            style = "-" if CONTESTANTS[name].is_ours else "--"
            label = _label(name) + _star(timings, run, mbit)
            color = f"C{list(reversed(CONTESTANTS)).index(name)}"
            axes.plot(secs, losses, style, color=color, marker="o", markevery=[-1], label=label)
            if name == BASELINE:
                axes.axhline(losses[-1], color="grey", linewidth=0.8)
        axes.set(title=_link(mbit), xlabel="seconds of training", xlim=(0, None))
        axes.grid(alpha=0.3)
        axes.legend(fontsize=8, title="* timed in part; the rest is counted, not run", title_fontsize=8)
    panels[0].set_ylabel("validation loss, nats per token")
    return drawing
