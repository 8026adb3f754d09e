"""Legacy: holds the summaries of update_docs.py that no page shows."""

from collections.abc import Iterator
from typing import Any

import numpy as np
from matplotlib.figure import Figure

from scripts.bench._lib.study import Row
from scripts.bench.update_docs import best, read

# The names of methods in whitening.py and gossip.py.
HEADLINE = {
    "AdamW": "AdamW", "Muon": "Muon", "onebit": "`onebit`", "whitened onebit": "whitened `onebit`",
    "whitened onebit, density 0.25": "whitened `onebit`, density 0.25", "SCAPE, density 0.1": "SCAPE, density 0.1",
    "whitened SCAPE, density 0.1": "whitened SCAPE, density 0.1", "GASLoC": "GASLoC",
    "GASLoC, whitened AdamW inside": "GASLoC with whitening",
}  # fmt: skip
IN_ROUNDS = {
    "diloco": "DiLoCo", "gasloc_2peer": "GASLoC, 2 peers", "gasloc_1peer": "GASLoC, 1 peer",
    "local_gossip": "gossip without an outer step", "noloco": "NoLoCo", "diloco_int2": "DiLoCo, 2 bits",
    "diloco_int1": "DiLoCo, 1 bit",
}  # fmt: skip
# The pages' words for those of the benches' own tables.
WORDS = {
    "diloco": "DiLoCo", "gasloc_1peer": "GASLoC, 1 peer", "gasloc_1peer_adapt": "with adaptive steps",
    "gasloc_1peer_int8_adapt": "with adaptive steps and int8", "s to DiLoCo's loss": "seconds to DiLoCo's loss",
    "idle, fast": "fast workers idle", "steps, fast": "steps of a fast worker", "steps, slow": "steps of the slow worker",
    "outer rate, momentum": "outer learning rate, momentum", "s": "seconds", "to DiLoCo": "ours",
    "paper: to DiLoCo": "paper",
}  # fmt: skip


def in_rounds(point: str, figure: str = "loss") -> list[Any]:
    """Returns a metric for each seed of a point of gossip.py."""
    return [run[figure] for run in read("gossip/gossip.json")["points"].get(point, {}).values()]


def _times_fewer(method: str) -> float:
    dense = best("adamw")["runs"][0]["bytes_per_step"]
    own = (
        in_rounds(f"{method}:10", "bytes_per_step")[0]
        if method in IN_ROUNDS
        else best(method)["runs"][0]["bytes_per_step"]
    )
    return dense / own


def _headline() -> list[Row]:
    """Returns the main methods' rows of the study of whitening."""
    return [row for row in read("whitening/tables.json")["methods"] if row["method"] in HEADLINE]


def methods() -> Iterator[Row]:
    """Yields the bytes and loss of the main methods."""
    for row in _headline():
        gaps = {size: cell.partition(" ")[0] for size, cell in row.items() if size.endswith(" M")}
        if row["method"] == "AdamW":
            gaps = dict.fromkeys(gaps, "0")
        named = {f"loss minus AdamW's, {size} parameters": gap for size, gap in gaps.items()}
        yield {"method": HEADLINE[row["method"]], "bytes per step": row["bytes"]} | named


def gossip() -> Iterator[Row]:
    def loss(point: str) -> str:
        return f"{np.mean(losses):.3f} ({len(losses)})" if (losses := in_rounds(point)) else ""

    def row(*cells: str) -> Row:
        return dict(zip(("method", "H = 10", "H = 30", "times fewer bytes at H = 10"), cells, strict=True))

    yield row("AdamW, all-reduce in every step", loss("ddp_adamw:1"), loss("ddp_adamw:1"), "1")
    for method, name in IN_ROUNDS.items():
        if in_rounds(f"{method}:10"):
            yield row(name, loss(f"{method}:10"), loss(f"{method}:30"), f"{_times_fewer(method):.0f}")


def shared_memory() -> Iterator[Row]:
    for r in read("shared_memory.json"):
        if r["way"] in ("adamw", "scape", "onebit", "gasloc", "spice"):
            planned, estimated = r["kept_bytes"] + r["temporary_bytes"], r["estimated_bytes"]
            yield {
                "method": r["way"],
                "planned by XLA, GB": f"{planned / 1e9:.1f}",
                "estimated, GB": f"{estimated / 1e9:.1f}",
            }


def picture() -> Figure:
    """Plots `methods` at the smallest size. An arrow leads from a method to its whitened form."""
    drawing = Figure(figsize=(8, 4.2), layout="constrained")
    axes = drawing.subplots()
    places = {
        row["method"]: (
            float(row["bytes"].rpartition("/")[2]),
            0 if row["method"] == "AdamW" else float(row["0.3 M"].split()[0]),
        )
        for row in _headline()
    }
    for name, place in places.items():
        axes.plot(*place, "o", color="black" if place[0] == 1 else "C0" if "whitened" in name else "C1")
        label = HEADLINE[name].replace("`", "").replace(", ", ",\n")
        axes.annotate(label, place, (7, 0), textcoords="offset points", va="center")
        if better := places.get(f"whitened {name}") or places.get(f"{name}, whitened AdamW inside"):
            axes.annotate("", better, place, arrowprops={"arrowstyle": "->", "color": "gray"})
    axes.set(xscale="log", xlim=(0.8, 400), xlabel="times fewer bytes than dense training")
    axes.set_ylabel("validation loss minus AdamW's, nats per token")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.grid(alpha=0.3)
    return drawing
