"""The picture of swarm.py: who trained when in the run with faults."""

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


def picture(result: Row) -> Figure:
    """Draws the timeline; it is empty until that run is there."""
    drawing = Figure(figsize=(12.0, 2.4), layout="constrained")
    if run := result["runs"].get("faults"):
        _timeline(drawing.subplots(), run)
        keys = [Patch(color=colour, label=label) for label, colour in COLOURS.items()]
        drawing.legend(handles=keys, loc="outside upper right", ncols=len(keys), fontsize=8)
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
    axes.set(yticks=range(len(run["members"])), ylabel="member", xlim=(0, figures.secs(run)))
    axes.invert_yaxis()
    axes.set_title(f"{run['plan']['name']}, over seconds", fontsize=9, loc="left", pad=12)
    axes.tick_params(labelsize=8)
