"""The tables and the picture of race.py."""

import contextlib
import itertools
import math
from collections.abc import Iterator, Mapping
from dataclasses import replace

import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from scape_gasloc import models
from scape_gasloc.config import preset
from scape_gasloc.train._hardware import DEVICES, UTILISATION, flops_per_token
from scripts.bench._lib.study import Missing, Row, Study, with_error
from scripts.bench._race.contestants import BASELINE, BFLOAT16, COMPRESS, CONTESTANTS, PEERS
from scripts.bench._race.plan import EVEN, FREE, LINKS, LONGEST, OPTIMIZERS, SEEDS, UNEVEN
from scripts.bench._race.task import WORKERS, Run
from scripts.bench._race.timings import Field, Timings, secs_at

Fields = Mapping[str, Field]  # by optimizer
PLOTTED = (BFLOAT16, "torchft's DiLoCo", COMPRESS, "SCAPE", "GASLoC")  # in the headline picture
KEY = "Filled points are measured, and hollow ones\nare estimates. Dashed lines are rivals."


def variant(run: Run) -> str:
    return f", rank {run.rank}" if run.rank else f", rounds of {run.local_steps}" if run.local_steps else ""


def secs_cell(timings: Timings, run: Run, link: str) -> str:
    """The median and the range of the runs that ended, or else a counted time with a star."""
    secs, star = timings.secs(run, link), "" if timings.endings(run, link) else "*"
    spread = f" ({min(secs):,.0f} to {max(secs):,.0f})" if len(secs) > 1 else ""
    return f"{np.median(secs):,.0f}{star}{spread}" if secs else ""


def _loss(study: Study[Run], run: Run, dense: Run) -> str:
    """At the baseline's length, minus its loss on the same batches."""
    gaps = []
    with contextlib.suppress(Missing):
        for seed in SEEDS:
            own, other = (study.result(replace(x, seed=seed))["loss"] for x in (run, dense))
            gaps.append(own - other)
    return with_error(np.array(gaps), "+")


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
                "loss": _loss(study, tuned, dense),
                "steps": f"{run.steps:,}",
                EVEN: secs_cell(timings, run, EVEN),
                UNEVEN: secs_cell(timings, slow, UNEVEN) + variant(slow) * (slow != run),
                FREE: secs_cell(timings, run, FREE),
            }


def ratios(fields: Fields, timings: Timings) -> Iterator[Row]:
    """Our times over the best peer's with the same optimizer, and what the links stand for."""
    for (optimizer, field), link in itertools.product(fields.items(), (EVEN, UNEVEN)):
        runs = {name: x.shortest for name, x in timings.fastest(field, link).items()}
        secs = {name: timings.median(x, link) for name, x in runs.items() if x.optimizer == optimizer}
        peer, ours = (
            min((x for x in secs if (x in PEERS) == is_peer), key=secs.__getitem__, default="")
            for is_peer in (True, False)
        )
        pairs = {
            "our best": (ours, peer),
            "GASLoC": ("GASLoC", peer),
            "`compress` over bfloat16": (COMPRESS, BFLOAT16),
        }
        row = {"optimizer": OPTIMIZERS[optimizer], "links": link, "best peer": peer, "best of ours": ours}
        for name, pair in pairs.items():
            own, other = (secs.get(x, math.inf) for x in pair)
            row[name] = f"{own / other:.2f}" if math.isfinite(own + other) else ""
        cells = ("", "", "")
        if BFLOAT16 in secs and (free := timings.median(runs[BFLOAT16], FREE)) < secs[BFLOAT16] < math.inf:
            cells = _on_h100s(secs[BFLOAT16] / free - 1, free / runs[BFLOAT16].steps)
        names = "exchange over computation", "Gbit/s for H100s", "times as long a step on H100s"
        yield row | dict(zip(names, cells, strict=True))


def _on_h100s(share: float, step_secs: float) -> tuple[str, str, str]:
    """The link on which the gradients of llama500m in bfloat16 take `share` of the time that an H100 needs for them.

    That link has no latency. To weigh as much as here, a round trip would have to grow as the step does.
    """
    config = preset("llama500m")
    model, tokens = config.model.build(), config.tokens_per_step / config.mesh.data
    secs = tokens * flops_per_token(model, config.data.length) / (UTILISATION * DEVICES["h100"].flops)
    gbit = 16 * models.num_params(model) * 2 * (WORKERS - 1) / WORKERS / (share * secs) / 1e9
    return f"{share:.1f}", f"{gbit:.1f}", f"{secs / step_secs:.0f}"


def _draw(axes: Axes, study: Study[Run], timings: Timings, run: Run, link: str, colour: str) -> Line2D:
    """Plots a run's validation loss over its median time. Its markers are hollow if that time is extrapolated."""
    steps, losses = np.array(study.result(run)["curve"]).T
    secs = np.median([secs_at(steps, run, x) for x in timings.clocks(run, link)], 0)
    style = "--o" if run.contestant in PEERS else "-o"
    fill = colour if timings.endings(run, link) else "white"
    label = CONTESTANTS[run.contestant].label.replace("`", "")
    return axes.plot(secs, losses, colour + style, markerfacecolor=fill, markersize=5, label=label)[0]


def headline_picture(field: Field, study: Study[Run], timings: Timings) -> Figure:
    """Plots the validation loss over time for our three methods and two rivals, on even links."""
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    axes, goal = figure.subplots(), study.result(field[BASELINE][0].tuned)["loss"]
    for name, (_, run) in timings.fastest(field, EVEN).items():
        if name in PLOTTED and timings.clocks(run, EVEN):
            _draw(axes, study, timings, run, EVEN, f"C{PLOTTED.index(name)}")
    axes.legend(handles=list(axes.lines), title=KEY, frameon=False)
    axes.axhline(goal, color="grey", linewidth=0.8)
    axes.text(1, goal - 0.08, "final loss of the dense run", color="grey")
    axes.set(xlabel="training time (s)", ylabel="validation loss (nats per token)")
    axes.set(xlim=0, ylim=(goal - 0.1, goal + 1))
    return figure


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
