"""The picture of the ladder: gaps to AdamW over size, tokens and batch."""

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, NullFormatter

from scripts.bench._ladder import plan
from scripts.bench._ladder.results import NAMES, Results
from scripts.bench._ladder.run import Run


def picture(results: Results) -> Figure:
    drawing = Figure(figsize=(13, 4.4), layout="constrained")
    by_size, by_tokens, by_batch = drawing.subplots(1, 3, sharey=True)
    for number, method in enumerate(tuple(plan.METHODS)[1:]):
        sizes = [plan.ruled(method, size) for size in plan.SIZES]
        tokens = sorted(
            (run for run in plan.rungs(method) if run.size == plan.SMALLEST), key=lambda run: run.tokens
        )
        batches = [plan.at_batch(method, batch) for batch in plan.BATCHES]
        style = {"color": f"C{number}"}
        _draw(
            by_size,
            results,
            sizes,
            lambda run: run.size * 1e6,
            label=NAMES[method],
            **style,
        )
        _draw(by_tokens, results, tokens, lambda run: run.tokens, **style)
        _draw(by_batch, results, batches, lambda run: run.batch, **style)
    by_size.set(title="1 M tokens", xlabel="parameters", ylabel="validation loss above AdamW, nats a token")
    by_tokens.set(title="0.1 M parameters", xlabel="tokens")
    by_batch.set(title="0.1 M parameters, 1 M tokens", xlabel="tokens in a step")
    for axes in (by_size, by_tokens, by_batch):
        axes.set_xscale("log", base=10 if axes is by_size else 2)
        axes.xaxis.set(major_formatter=EngFormatter(places=0), minor_formatter=NullFormatter())
        axes.axhline(0, color="black", linewidth=0.8)
        axes.grid(alpha=0.3)
    title = "Bars are standard errors; hollow points have one seed."
    drawing.legend(loc="outside lower center", ncols=5, title=title, frameon=False)
    return drawing


def _draw(
    axes: Any,
    results: Results,
    runs: Sequence[Run],
    x_of: Callable[[Run], float],
    **style: Any,
) -> None:
    if measured := [(x_of(run), gaps) for run in runs if len(gaps := results.gaps(run))]:
        errors = [gaps.std(ddof=1) / len(gaps) ** 0.5 if len(gaps) > 1 else 0 for _, gaps in measured]
        axes.errorbar(*np.transpose([(x, gaps.mean()) for x, gaps in measured]), errors, marker="o", **style)
        for x, gaps in measured:
            if len(gaps) == 1:
                axes.plot(x, gaps, marker="o", markerfacecolor="white", color=style["color"], zorder=3)
