"""The tables of the scaling study, and those on what limits onebit."""

from collections.abc import Iterator
from dataclasses import replace

import numpy as np

from scripts.bench._ladder import plan
from scripts.bench._ladder.plan import METHODS, ONEBIT, SMALLEST, at_batch, ruled, times
from scripts.bench._ladder.results import NAMES, Results, cell, lowest, millions
from scripts.bench._ladder.run import Run
from scripts.bench._lib.english import CURVE, SHAPES
from scripts.bench._lib.study import Row


def _gaps_of(results: Results, dense: Run, methods: tuple[str, ...]) -> Row:
    """AdamW's loss, and the gap of each method on the same batches."""
    gaps = {NAMES[m]: cell(results.gaps(ruled(m, dense.size, dense.steps, dense.batch))) for m in methods}
    return {"AdamW's loss": cell(results.losses(results.dense(dense)), "")} | gaps


def gaps(results: Results) -> Iterator[Row]:
    for dense in plan.rungs("adamw"):
        if len(results.losses(dense)):
            yield {
                "parameters": f"{dense.size:g} M",
                "tokens": millions(dense.tokens),
                "tokens per parameter": f"{dense.tokens / dense.size / 1e6:.2g}",
                **_gaps_of(results, dense, tuple(METHODS)[1:]),
            }


def shapes(results: Results) -> Iterator[Row]:
    for size, (width, layers) in SHAPES.items():
        sent = {m: results.by_seed(ruled(m, size), "bytes").get(0) for m in METHODS}
        if (dense := sent.pop("adamw")) is not None:
            yield {
                "parameters": f"{size:g} M",
                "width x layers": f"{width} x {layers}",
                "AdamW, MB a step": f"{dense / 1e6:.3g}",
                **{NAMES[m]: "" if own is None else f"{dense / own:.0f}" for m, own in sent.items()},
            }


def rates(results: Results) -> Iterator[Row]:
    for method in METHODS:
        for run in (run for size in SHAPES for run in plan.checked(method, size)):
            half, twice = (results.gaps(times(run, factor), run)[:1] for factor in (0.5, 2))
            if len(half) or len(twice):
                yield {
                    "method": NAMES[method],
                    **_length(run),
                    "rate of the rule": f"{run.rate:g}",
                    "at half": cell(half),
                    "at twice": cell(twice),
                    "the best rate gains": "".join(
                        f"{abs(lowest((0.5, 1, 2), (a, 0, b))[1]):.3f}"
                        for a, b in zip(half, twice, strict=False)
                    ),
                }


def _length(run: Run) -> Row:
    return {"parameters": f"{run.size:g} M", "steps x batch": f"{run.steps} x {run.batch}"}


def tuning(results: Results) -> Iterator[Row]:
    for run, changes in plan.TUNING.items():
        for change in changes:
            if len(found := results.gaps(replace(run, **change), run)):
                yield {
                    "method": NAMES[run.method],
                    **_length(run),
                    "with": _settings(change),
                    "change in loss": cell(found),
                }


def _settings(change: dict[str, float]) -> str:
    return ", ".join(f"{name.replace('_', ' ')} = {value:g}" for name, value in change.items())


def batches(results: Results) -> Iterator[Row]:
    for batch in plan.BATCHES:
        if len(results.losses(dense := at_batch("adamw", batch))):
            yield {"tokens in a step": f"{batch:,}", "steps": dense.steps, **_gaps_of(results, dense, ONEBIT)}


def best_batches(results: Results) -> Iterator[Row]:
    for method in ("adamw", *ONEBIT):
        losses = [results.by_seed(at_batch(method, batch)) for batch in plan.BATCHES]
        if seeds := sorted(set.intersection(*map(set, losses))):
            best = [lowest(plan.BATCHES, [x[seed] for x in losses])[0] for seed in seeds]
            middle = at_batch(method, plan.BATCH)
            yield {
                "method": NAMES[method],
                "best batch with each seed": "; ".join(f"{round(x, -1):,.0f}" for x in best),
                **{
                    f"{batch:,} in place of {plan.BATCH:,}": cell(
                        results.gaps(at_batch(method, batch), middle)
                    )
                    for batch in (plan.BATCHES[0], plan.BATCHES[-1])
                },
            }


def workers(results: Results) -> Iterator[Row]:
    for count in plan.WORKERS:
        row = {NAMES[method]: cell(results.gaps(ruled(method, workers=count))) for method in ONEBIT}
        if any(row.values()):
            yield {"workers": count, **row}


def start(results: Results) -> Iterator[Row]:
    for (name, dense), ours in zip(
        plan.starts("adamw").items(), plan.starts("onebit_d1").values(), strict=True
    ):
        if len(found := results.gaps(ours, dense)):
            yield {"": name, "AdamW's loss": cell(results.losses(dense), ""), NAMES["onebit_d1"]: cell(found)}


def one_rate(results: Results) -> Iterator[Row]:
    for rate in plan.ONE_RATES:
        losses = {
            NAMES[m]: cell(results.losses(plan.at_one_rate(m, rate)), "") for m in ("adamw", "onebit_d1")
        }
        if any(losses.values()):
            yield {"rate": f"{rate:g}", **losses}


def first_steps(results: Results) -> Iterator[Row]:
    """The gap in the training loss, over parts of the short runs."""
    width = plan.SHORT // CURVE
    parts = ((0, 2), (2, 5), (5, 10), (10, 20), (20, CURVE))
    for size in SHAPES:
        if len(curves := results.gaps(ruled("onebit_d1", size), figure="curve")):
            yield {
                "parameters": f"{size:g} M",
                "seeds": len(curves),
                **{
                    f"steps {a * width + 1} to {b * width}": f"{curves[:, a:b].mean():+.2f}" for a, b in parts
                },
            }


def _by_frequency(results: Results, run: Run, other: Run | None = None) -> Row:
    columns = {"all tokens": "loss", "after a rare one": "after_rare", "rare ones": "at_rare"}
    return {name: cell(results.gaps(run, other, figure)) for name, figure in columns.items()}


def rare_tokens(results: Results) -> Iterator[Row]:
    for run in (at_batch("onebit_d1", plan.BATCHES[0]), *plan.rungs("onebit_d1")):
        if len(results.gaps(run)):
            yield _length(run) | _by_frequency(results, run)


def remedies(results: Results) -> Iterator[Row]:
    plain = ruled("onebit_d1")
    for name, change in plan.REMEDIES.items():
        if len(results.gaps(run := replace(plain, **change), plain)):
            yield {"change": name, **_by_frequency(results, run, plain)}


def agreement(results: Results) -> Iterator[Row]:
    for plain in plan.BY_AGREEMENT:
        if len(found := results.gaps(replace(plain, agreement=1.0), plain)):
            yield {
                "parameters": f"{plain.size:g} M",
                "tokens": millions(plain.tokens),
                "times a": cell(found),
            }


def equal_bytes(results: Results) -> Iterator[Row]:
    """Two ways to send a quarter of onebit's bytes for a token."""
    for run in plan.QUARTERS:
        if len(found := results.gaps(run, other := plan.fourfold(run))):
            yield {
                "tokens": millions(run.tokens),
                "steps x batch at d = 0.25": f"{run.steps} x {run.batch}",
                "at d = 1": f"{other.steps} x {other.batch}",
                "loss at d = 1": cell(results.losses(other), ""),
                "d = 0.25 above it": cell(found),
            }


def quarter(results: Results) -> Iterator[Row]:
    for run in plan.AS_DENSITY_1:
        if len(before := results.gaps(plan.as_density_1(run))):
            yield _length(run) | {"settings of density 1": cell(before), "its own": cell(results.gaps(run))}


def without(results: Results) -> Iterator[Row]:
    own = at_batch("onebit_d0.25", plan.BATCHES[0])
    for name, run in plan.without().items():
        if len(results.gaps(run, own)):
            yield {"with": name, **_by_frequency(results, run, own)}


def linger(results: Results) -> Iterator[Row]:
    for plain in plan.LINGERING:
        if len(results.gaps(run := replace(plain, linger=3), plain)):
            yield _length(run) | {
                "gap without": cell(results.gaps(plain)),
                "gap with it": cell(results.gaps(run)),
                "change": cell(results.gaps(run, plain)),
                "change after a rare token": cell(results.gaps(run, plain, "after_rare")),
            }


def memory(results: Results) -> Iterator[Row]:
    for count in plan.WORKERS:
        plain = ruled("onebit_d1", SMALLEST, workers=count)
        found = {_settings(x): results.gaps(replace(plain, **x), plain)[:1] for x in plan.MEMORIES if x}
        if all(map(np.size, found.values())):
            yield {"workers": count} | {name: cell(x) for name, x in found.items()}


SCALING = {
    table.__name__: table
    for table in (gaps, shapes, rates, tuning, batches, best_batches, equal_bytes, workers)
}
LIMITS = {
    table.__name__: table
    for table in (
        start,
        one_rate,
        first_steps,
        rare_tokens,
        linger,
        remedies,
        agreement,
        memory,
        quarter,
        without,
    )
}
