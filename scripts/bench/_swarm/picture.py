"""The picture of swarm.py: who trained when, and the loss over time."""

from typing import Any

from matplotlib.figure import Figure
from matplotlib.patches import Patch

from scripts.bench._swarm import figures
from scripts.bench._swarm.task import Row

COLOURS = {
    "local steps": "C0",
    "exchange and waiting": "C3",
    "steps given up for another's model": "C1",
    "stopped": "0.8",
}
CURVES = {
    "one member killed, one joining": "beside",
    "one slow link of four": "one slow",
    "two members with slow links": "two slow",
}


def picture(result: Row) -> Figure:
    """Draws a timeline of each run with faults, and below them the losses."""
    runs = result["runs"]
    timelines = figures.named(runs, "faults") | figures.named(runs, "beside")
    curves = {title: found for title, name in CURVES.items() if (found := figures.named(runs, name))}
    heights = [1.6] * len(timelines) + [3.4] * bool(curves) or [1.0]
    drawing = Figure(figsize=(12.0, sum(heights) + 0.4), layout="constrained")
    grid = drawing.add_gridspec(len(heights), len(curves) or 1, height_ratios=heights)
    longest = max(map(figures.secs, figures.named(runs, "beside").values()), default=0.0)
    for place, (name, run) in enumerate(timelines.items()):
        axes = drawing.add_subplot(grid[place, :])
        _timeline(axes, run)
        axes.set_xlim(0, longest if name.startswith("beside") else figures.secs(run))
    if timelines:
        keys = [Patch(color=colour, label=label) for label, colour in COLOURS.items()]
        drawing.legend(handles=keys, loc="outside upper right", ncols=len(keys), fontsize=8)
    for place, (title, found) in enumerate(curves.items()):
        axes = drawing.add_subplot(grid[-1, place])
        for name, run in found.items():
            if run["plan"]["task"]["seed"]:
                continue
            points = [(point["at"], point["loss"]) for point in run["curve"]]
            axes.plot(*zip(*points, strict=True), label=name.partition(", ")[2].removesuffix(", seed 0"))
        axes.set(title=title, xlabel="s", ylabel="nats per byte")
        axes.grid(alpha=0.3)
        axes.legend(fontsize=8)
    return drawing


def _timeline(axes: Any, run: Row) -> None:
    """Draws a row for each member, and a line at each event."""
    steps, waiting, given_up, stopped = COLOURS.values()
    for number, rows in enumerate(run["members"]):
        place, colours = (number - 0.4, 0.8), [steps if row["kept"] else given_up for row in rows]
        axes.broken_barh([(r["start"], r["stepped"] - r["start"]) for r in rows], place, facecolors=colours)
        axes.broken_barh([(r["stepped"], r["end"] - r["stepped"]) for r in rows], place, facecolors=waiting)
    for event in run["events"]:
        number, at = event["member"], event["at"]
        if event["kind"] == "stop":
            until = next((x["at"] for x in run["events"] if x["kind"] == "continue"), figures.secs(run))
            axes.broken_barh([(at, until - at)], (number - 0.4, 0.8), facecolors=stopped)
        axes.axvline(at, color="black", linewidth=0.8)
        axes.text(at, 1.02, event["kind"], fontsize=8, ha="center", transform=axes.get_xaxis_transform())
    axes.set(yticks=range(len(run["members"])), ylabel="member")
    axes.invert_yaxis()
    axes.set_title(f"{run['plan']['name']}, over seconds", fontsize=9, loc="left", pad=12)
    axes.tick_params(labelsize=8)
