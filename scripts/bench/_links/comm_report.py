"""Table and picture of comm.py. Imports no JAX, so that the launching process stays small."""

from typing import Any

from matplotlib.figure import Figure

from scape_gasloc.launch.interface import HEADER_BYTES
from scripts.bench._lib.common import commands

METHODS = (
    "adamw", "adams", "adams_bf16", "onebit", "onebit_d0.25", "scape_d0.1_bitmap", "scape_d0.1_index",
    "scape_d0.1_bf16", "scape_d0.01_bitmap", "scape_d0.01_index", "scape_d0.01_bf16", "diloco", "gasloc_1peer",
    "gasloc_1peer_bf16", "gasloc_1peer_int8", "gasloc_1peer_int4", "gasloc_2peer", "gasloc_2peer_bf16",
    "gasloc_2peer_int8", "gasloc_2peer_int4", "gasloc_1peer_fragments4",
)  # fmt: skip
DENSE = "adams"  # the others are compared with it
_PARTS = {"compute_secs": "C0", "update_secs": "C2", "exposed_secs": "C3"}


def line(cell: dict[str, Any]) -> str:
    """Describes one cell."""
    return (
        f"{cell['bandwidth'] / 1e6:g} Mbit/s: {cell['step_secs'] * 1e3:.0f} ms ({cell['compute_secs'] * 1e3:.0f} compute, "
        f"{cell['update_secs'] * 1e3:.0f} update, {cell['exposed_secs'] * 1e3:.0f} exposed), "
        f"{cell['step_secs'] / cell['ideal_secs']:.2f} of the ideal, bytes {counted(cell):+.1%}"
    )


def counted(cell: dict[str, Any]) -> float:
    """The relative difference between the counted bytes and the closed form with headers, for the worker where it is
    largest.

    Without a count of packets, the headers are part of the difference.
    """
    packets = cell.get("sent_packets", [0] * len(cell["sent_bytes"]))
    expected = (cell["bytes_per_step"] + HEADER_BYTES * number for number in packets)
    errors = (sent / wanted - 1 for sent, wanted in zip(cell["sent_bytes"], expected, strict=True))
    return max(errors, key=abs)


def speedup(cell: dict[str, Any], cells: list[dict[str, Any]]) -> float | None:
    """How many times as fast as dense AdamS an inner step is over the same links; None if AdamS was not measured."""
    for dense in cells:
        if (dense["method"], dense["bandwidth"]) == (DENSE, cell["bandwidth"]):
            return dense["step_secs"] / (cell["step_secs"] / cell["steps"])
    return None


def markdown(result: dict[str, Any]) -> str:
    """Shows the results as Markdown."""
    cells, settings = result["cells"], result["settings"]
    rounds = max((c["steps"] for c in cells), default=1)
    lines = [
        f"{result['parameters']:,} parameters, {settings['workers']} processes on {result['cores']} cores, "
        f"{settings['rows']} sequences of 32 bytes a worker and step; DiLoCo and GASLoC in rounds of {rounds} inner "
        f"steps. Times in ms of a step or round. {result['date']}, Linux {result['kernel']}, Python {result['python']}, "
        f"JAX {result['jax']}.\n",
        commands(cells),
        "| Mbit/s | method | time | compute | update | exposed | of the ideal | to dense | KB sent | counted |",
        "|---|---|---|---|---|---|---|---|---|---|",
    ]
    for c in cells:
        times = speedup(c, cells)
        lines.append(
            f"| {c['bandwidth'] / 1e6:g} | {c['method']} | {c['step_secs'] * 1e3:,.0f} | {c['compute_secs'] * 1e3:,.0f} "
            f"| {c['update_secs'] * 1e3:,.0f} | {c['exposed_secs'] * 1e3:,.0f} | {c['step_secs'] / c['ideal_secs']:.2f} "
            f"| {'' if times is None else f'{times:.1f}x'} | {c['bytes_per_step'] / 1e3:,.0f} | {counted(c):+.1%} |"
        )
    return "\n".join(lines) + "\n"


def picture(result: dict[str, Any]) -> Figure:
    """Draws the time of an inner step of each method at each speed, split into parts, with a mark at the ideal time."""
    cells = result["cells"]
    speeds = sorted({c["bandwidth"] for c in cells}, reverse=True)
    drawing = Figure(figsize=(4.2 * max(2, len(speeds)), 6.2), layout="constrained")
    for axes, speed in zip(drawing.subplots(1, len(speeds), squeeze=False)[0], speeds, strict=True):
        shown = [c for c in cells if c["bandwidth"] == speed]
        names = [c["method"] for c in shown]
        start = [0.0] * len(shown)
        for part, color in _PARTS.items():
            secs = [max(0.0, c[part]) / c["steps"] for c in shown]
            axes.barh(names, secs, left=start, color=color, label=part.removesuffix("_secs"))
            start = [a + b for a, b in zip(start, secs, strict=True)]
        ideal = [c["ideal_secs"] / c["steps"] for c in shown]
        axes.scatter(ideal, names, marker="|", s=160, color="black", label="ideal", zorder=3)
        for name, c, end in zip(names, shown, start, strict=True):
            if times := speedup(c, cells):
                axes.annotate(f" {times:.1f}x", (end, name), va="center", fontsize=8)
        axes.set(title=f"{speed / 1e6:g} Mbit/s", xlabel="seconds of an inner step")
        axes.margins(x=0.15)
        axes.invert_yaxis()
        axes.grid(axis="x", alpha=0.3)
        if axes is not drawing.axes[0]:
            axes.set_yticklabels([])
    handles, labels = drawing.axes[0].get_legend_handles_labels()
    drawing.legend(handles, labels, loc="outside lower center", ncols=4)
    return drawing
