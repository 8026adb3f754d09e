"""The tables of the scaling study: the gaps to AdamW, and how good the rule's learning rates are."""

from collections.abc import Iterator

from scripts.bench._ladder import plan
from scripts.bench._ladder.plan import METHODS, ruled, times
from scripts.bench._ladder.results import NAMES, Results, cell, lowest, millions
from scripts.bench._lib.english import SHAPES
from scripts.bench._lib.study import Row


def gaps(results: Results) -> Iterator[Row]:
    for dense in plan.rungs("adamw"):
        if len(results.losses(dense)):
            yield {
                "parameters": f"{dense.size:g} M",
                "tokens": millions(dense.tokens),
                "AdamW's loss": cell(results.losses(results.dense(dense)), ""),
                **{
                    NAMES[method]: cell(results.gaps(ruled(method, dense.size, dense.steps, dense.batch)))
                    for method in tuple(METHODS)[1:]
                },
            }


def rates(results: Results) -> Iterator[Row]:
    for method in METHODS:
        for run in (run for size in SHAPES for run in plan.checked(method, size)):
            half, twice = (results.gaps(times(run, factor), run)[:1] for factor in (0.5, 2))
            if len(half) or len(twice):
                yield {
                    "method": NAMES[method],
                    "parameters": f"{run.size:g} M",
                    "steps x batch": f"{run.steps} x {run.batch}",
                    "rate of the rule": f"{run.rate:g}",
                    "at half": cell(half),
                    "at twice": cell(twice),
                    "the best rate gains": "".join(
                        f"{abs(lowest((0.5, 1, 2), (a, 0, b))[1]):.3f}"
                        for a, b in zip(half, twice, strict=False)
                    ),
                }


TABLES = {table.__name__: table for table in (gaps, rates)}
