"""The tables and the picture of scripts/gpu/hour.py, from the results of its jobs by their names."""

from collections.abc import Iterator, Mapping
from pathlib import Path

from matplotlib.figure import Figure

from scape_gasloc._units import amount
from scripts.gpu._hour_plan import DENSE, METHODS, SPEED_RUNS, best_run, dense_twin
from scripts.gpu._jobs import Result
from scripts.gpu._report import table

Results = Mapping[str, Result]
Row = dict[str, str]


def line(name: str, found: Result) -> str:
    """Describes a job's result by its main figure."""
    key = next(x for x in ("error", "checks", "tokens", "tokens_per_sec", "ms", "loss") if x in found)
    return f"{name}: {key} {found[key]}"


def _figure(jobs: Results, name: str, key: str) -> float | None:
    return jobs.get(name, {}).get(key)


def speed_rows(jobs: Results) -> Iterator[Row]:
    for name in SPEED_RUNS:
        ours, rival = (_figure(jobs, f"{x}-{name}", "tokens_per_sec") for x in ("speed", "torch"))
        if ours:
            yield {
                "configuration": name,
                "tokens/s": f"{ours:,}",
                "compiled PyTorch": f"{rival:,}" if rival else "",
                "ratio": f"{ours / rival:.2f}" if rival else "",
                "peak memory": amount(jobs[f"speed-{name}"]["memory_bytes"]),
            }


def update_rows(jobs: Results) -> Iterator[Row]:
    base = _figure(jobs, "update-adamw", "ms")
    for method in METHODS:
        if ms := _figure(jobs, f"update-{method}", "ms"):
            yield {
                "method": method,
                "ms": f"{ms:.2f}",
                "over clipped AdamW": f"{ms / base:.2f}" if base else "",
            }


def pair_rows(jobs: Results) -> Iterator[Row]:
    for method in METHODS:
        pair, solo = (_figure(jobs, f"{x}-{method}", "loss") for x in ("pair", "solo"))
        if pair and solo:
            yield {
                "method": method,
                "two processes": f"{pair:.4f}",
                "one process": f"{solo:.4f}",
                "difference": f"{pair - solo:+.4f}",
            }


def loss_rows(jobs: Results) -> Iterator[Row]:
    for method in METHODS:
        run, twin = best_run(method, jobs), best_run(dense_twin(method), jobs)
        if run and run.get("loss"):
            has_gap = method not in DENSE and twin and twin.get("loss")
            yield {
                "method": method,
                "rate": f"{run['rate']:g}",
                "validation loss": f"{run['loss']:.3f}",
                "gap": f"{run['loss'] - twin['loss']:+.3f} to {twin['method']}" if has_gap else "",
                "sent": "" if method in DENSE else amount(run["bytes_sent_total"]),
            }


TABLES = {
    "Training as one worker": speed_rows,
    "An update as one of eight workers, without the link": update_rows,
    "Validation loss of two workers": pair_rows,
    "Eight workers, at the dense method's best learning rate": loss_rows,
}


def text(jobs: Results) -> str:
    """Returns the tables that have rows, the kernels' verdict, and what failed."""
    tables = {title: list(rows(jobs)) for title, rows in TABLES.items()}
    parts = [
        table(title, list(rows[0]), [list(x.values()) for x in rows])
        for title, rows in tables.items()
        if rows
    ]
    others = [line(name, found) for name, found in jobs.items() if "checks" in found or "error" in found]
    return "\n".join([*parts, "", *others])


def draw(jobs: Results, path: Path) -> None:
    """Plots each method's validation loss over the steps, if any run has ended."""
    curves = {x: run["curve"] for x in METHODS if (run := best_run(x, jobs)) and "curve" in run}
    if curves:
        figure = Figure(figsize=(8, 5), layout="constrained")
        axes = figure.subplots()
        for method, curve in curves.items():
            axes.plot(list(map(int, curve)), list(curve.values()), marker=".", label=method)
        axes.set(xlabel="step", ylabel="validation loss, nats per token")
        axes.grid(alpha=0.3)
        axes.legend()
        figure.savefig(path, dpi=100)
