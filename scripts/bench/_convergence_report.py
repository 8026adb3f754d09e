"""Table and picture of convergence.py."""

import dataclasses
import pathlib
import platform
import re
import sys
from collections.abc import Sequence
from typing import Any

import jax
import numpy as np
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

from scape_gasloc.report import log_ticks
from scripts.bench._lib.common import save

BASE = "adams"


def best(runs: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Selects the learning rate with the lowest mean validation loss among one method's runs.

    Rates that were tried with fewer seeds than others are left out.
    """
    by_rate: dict[float, list[dict[str, Any]]] = {}
    for run in runs:
        by_rate.setdefault(run["learning_rate"], []).append(run)
    seeds = max(len(same) for same in by_rate.values())
    rated = [same for same in by_rate.values() if len(same) == seeds]
    chosen = min(rated, key=lambda same: np.mean([run["validation_loss"] for run in same]))
    losses = [run["validation_loss"] for run in chosen]
    return {
        "learning_rate": chosen[0]["learning_rate"],
        "learning_rates": sorted(by_rate),
        "validation_loss": float(np.mean(losses)),
        "spread": float(np.max(losses) - np.min(losses)),
        "runs": chosen,
    }


def mean_bytes(run: dict[str, Any]) -> float:
    """Bytes of a worker in a step, as a mean over the run: during the warm-up of the density, steps send more."""
    steps, _, sent = run["curve"][-1]
    return sent / steps


def table(methods: dict[str, dict[str, Any]]) -> str:
    """Shows the methods as Markdown, the best one first."""
    base = methods.get(BASE, {}).get("validation_loss")
    lines = [
        "| method | learning rate (tried) | validation loss | seeds | spread | to AdamS | bytes per worker and step "
        "| times fewer | with the warm-up | state, bytes a parameter |",
        "|---|---|---|---|---|---|---|---|---|---|",
    ]
    for method, best in sorted(methods.items(), key=lambda item: item[1]["validation_loss"]):
        run = best["runs"][0]
        gap = "" if base is None else f"{best['validation_loss'] - base:+.3f}"
        spread = f"{best['spread']:.3f}" if len(best["runs"]) > 1 else ""
        tried = ", ".join(f"{rate:g}" for rate in best["learning_rates"])
        dense = run["dense_bytes_per_step"]
        lines.append(
            f"| {method} | {best['learning_rate']:g} ({tried}) | {best['validation_loss']:.3f} | {len(best['runs'])} "
            f"| {spread} | {gap} | {run['bytes_per_step']:,} | {dense / run['bytes_per_step']:.1f} "
            f"| {dense / mean_bytes(run):.1f} | {run['state_bytes']:.2f} |"
        )
    return "\n".join(lines) + "\n"


def picture(methods: dict[str, dict[str, Any]], step_secs: float, bits_per_sec: float, tokens: int) -> Figure:
    """Draws the training loss over tokens, bytes and time on a slow link, and the final validation loss over bytes."""
    drawing = Figure(figsize=(13, 9), layout="constrained")
    (by_tokens, by_bytes), (by_time, pareto) = drawing.subplots(2, 2)
    families = list(dict.fromkeys(_family(method) for method in methods))
    for method, best in methods.items():
        number = families.index(_family(method))
        same = [m for m in methods if _family(m) == _family(method)]
        style = {"color": f"C{number % 10}", "linestyle": ("-", "--", ":", "-.")[same.index(method) % 4]}
        steps, losses, sent = np.array(best["runs"][0]["curve"]).T
        by_tokens.plot(steps * tokens, losses, label=method, **style)
        by_bytes.plot(sent, losses, **style)
        by_time.plot(steps * step_secs + 8 * sent / bits_per_sec, losses, **style)
    for number, family in enumerate(families):
        points = sorted(
            (mean_bytes(best["runs"][0]), best["validation_loss"], best["spread"] / 2)
            for method, best in methods.items()
            if _family(method) == family
        )
        sent, losses, errors = np.array(points).T
        pareto.errorbar(sent, losses, yerr=errors, marker="o", color=f"C{number % 10}")
        pareto.annotate(family, points[0][:2], xytext=(4, 6), textcoords="offset points", fontsize=8)
    by_tokens.set(title="the same tokens", xlabel="tokens", ylabel="training loss, nats a token")
    by_bytes.set(title="the same bytes", xlabel="bytes sent by a worker", xscale="log")
    by_time.set(
        title=f"the same time: {step_secs:g} s a step, {bits_per_sec / 1e6:g} Mbit/s",
        xlabel="s",
        ylabel="training loss, nats a token",
        xscale="log",
    )
    pareto.set(
        title="at the end", xlabel="mean bytes per worker and step", ylabel="validation loss", xscale="log"
    )
    log_ticks(pareto.xaxis, EngFormatter(unit="B"))
    by_bytes.xaxis.set_major_formatter(EngFormatter(unit="B"))
    by_tokens.xaxis.set_major_formatter(EngFormatter())
    for axes in (by_tokens, by_bytes, by_time, pareto):
        axes.grid(alpha=0.3)
    drawing.legend(loc="outside lower center", ncols=5, fontsize=8)
    return drawing


def _family(method: str) -> str:
    """The name of a method without its density."""
    return re.sub(r"_d[\d.]+", "", method)


def write(
    out: pathlib.Path, methods: dict[str, dict[str, Any]], settings: Any, bits_per_sec: float, tokens: int
) -> str:
    """Writes all three files, and returns the table with its heading; `tokens` is the number in a step."""
    run = next(iter(methods.values()))["runs"][0]
    text = (
        f"{run['parameters']:,} parameters, {settings.workers} workers, {settings.steps} steps of {tokens:,} tokens. Losses "
        f"in nats per token, means over the seeds; the spread is from the best seed to the worst. Python "
        f"{platform.python_version()}, JAX {jax.__version__}.\n\n"
        f"    python scripts/bench/convergence.py {' '.join(sys.argv[1:])}\n\n{table(methods)}"
    )
    (out / "convergence.md").write_text("# Convergence\n\n" + text)
    plain = {k: str(v) if isinstance(v, pathlib.Path) else v for k, v in dataclasses.asdict(settings).items()}
    save(out / "convergence.json", {"settings": plain, "methods": methods}, indent=1)
    picture(methods, settings.step_secs, bits_per_sec, tokens).savefig(out / "convergence.png", dpi=110)
    return text
