"""The tables and the picture of race.py."""

from collections.abc import Iterator, Mapping

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from scripts.bench._lib.study import Study
from scripts.bench._lib.tables import Row
from scripts.bench._race.contestants import BASELINE, CONTESTANTS, PEERS
from scripts.bench._race.plan import EVEN, FREE, LINKS, LONGEST, OPTIMIZERS, UNEVEN
from scripts.bench._race.task import Run
from scripts.bench._race.timings import Field, Timings, secs_at

Fields = Mapping[str, Field]  # by optimizer
KEY = "Filled points are measured, and hollow ones\nare estimates. Dashed lines are rivals."


def variant(run: Run) -> str:
    return f", rank {run.rank}" if run.rank else f", rounds of {run.local_steps}" if run.local_steps else ""


def secs_cell(timings: Timings, run: Run, link: str) -> str:
    """The median and the range of the runs that ended, or else a counted time with a star."""
    secs, star = timings.secs(run, link), "" if timings.endings(run, link) else "*"
    spread = f" ({min(secs):,.0f} to {max(secs):,.0f})" if len(secs) > 1 else ""
    return f"{np.median(secs):,.0f}{star}{spread}" if secs else ""


def table(fields: Fields, study: Study[Run], timings: Timings) -> Iterator[Row]:
    """Each contestant's fastest variant on even links, and its seconds to the baseline's loss."""
    for optimizer, field in fields.items():
        dense = field[BASELINE][0].tuned
        even, uneven = (timings.fastest(field, link) for link in (EVEN, UNEVEN))
        for name in (x for x in field if x != BASELINE):
            row = {"optimizer": OPTIMIZERS[optimizer], "method": CONTESTANTS[name].label}
            if name not in even:
                steps = f"over {LONGEST * dense.steps:,}"
                yield row | {"bytes": "", "loss": "", "steps": steps} | dict.fromkeys(LINKS, "")
                continue
            (tuned, run), slow = even[name], uneven[name].shortest
            fewer = study.result(dense)["bytes"] / study.result(run)["bytes"]
            yield row | {
                "method": row["method"] + variant(run),
                "bytes": f"1/{round(fewer, 1 if fewer < 3 else 0):g}",
                "loss": study.cell(tuned, dense),
                "steps": f"{run.steps:,}",
                EVEN: secs_cell(timings, run, EVEN),
                UNEVEN: secs_cell(timings, slow, UNEVEN) + variant(slow) * (slow != run),
                FREE: secs_cell(timings, run, FREE),
            }


def _draw(axes: Axes, study: Study[Run], timings: Timings, run: Run, link: str, colour: str) -> Line2D:
    """Plots a run's validation loss over its median time. Its markers are hollow if that time is extrapolated."""
    steps, losses = np.array(study.result(run)["curve"]).T
    secs = np.median([secs_at(steps, run, x) for x in timings.clocks(run, link)], 0)
    style = "--o" if run.contestant in PEERS else "-o"
    fill = colour if timings.endings(run, link) else "white"
    label = CONTESTANTS[run.contestant].label.replace("`", "")
    return axes.plot(secs, losses, colour + style, markerfacecolor=fill, markersize=5, label=label)[0]


def picture(fields: Fields, study: Study[Run], timings: Timings) -> Figure:
    """The validation loss over the time of training, for each optimizer and link, up to four times the best time."""
    drawing = Figure(figsize=(11, 0.9 + 3 * len(fields)), layout="constrained")
    legend: dict[str, Line2D] = {}
    rows = drawing.subplots(len(fields), 2, sharey="row", squeeze=False)
    for panels, (optimizer, field) in zip(rows, fields.items(), strict=True):
        goal = study.result(field[BASELINE][0].tuned)["loss"]
        for axes, link in zip(panels, (EVEN, UNEVEN), strict=True):
            for name, (_, run) in timings.fastest(field, link).items():
                if timings.clocks(run, link):
                    line = _draw(axes, study, timings, run, link, f"C{[*legend, name].index(name)}")
                    legend[name] = Line2D(
                        [], [], color=line.get_color(), ls=line.get_linestyle(), label=line.get_label()
                    )
            ends = [np.max(line.get_xdata()) for line in axes.lines]
            axes.axhline(goal, color="grey", linewidth=0.8)
            axes.set(title=f"{OPTIMIZERS[optimizer]}, {link}", xlabel="seconds of training")
            axes.set(xlim=(0, 4 * min(ends, default=1)), ylim=(goal - 0.05, goal + 1))
        panels[0].set_ylabel("validation loss, nats per token")
    drawing.legend(handles=legend.values(), title=KEY, loc="outside lower center", ncols=4, frameon=False)
    return drawing
