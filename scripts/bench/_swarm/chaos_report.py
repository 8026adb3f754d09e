"""Table and picture of chaos.py for a swarm."""

from typing import Any

import numpy as np
from matplotlib.figure import Figure

from scripts.bench._swarm.chaos import BROKEN, KINDS, LOCAL_STEPS, MBIT, ROUND_SECS

STANDSTILL_SECS = 2 * ROUND_SECS  # of a round: it has then cost more than one exchange
MORE_LOSS = 0.03


def verdicts(result: dict[str, Any]) -> dict[str, bool]:
    """The promises, each with whether it was kept."""
    longest = max((row["secs"] for row in result["rounds"] if "secs" in row), default=0.0)
    paired, *others = result["undisturbed"]  # the first starts from the swarm's parameters
    mixed, limited, refused = (result["proposals"][name] for name in ("mixed", "limited", "refused"))
    faults, loss = result["faults"], max(result["losses"])
    return {
        f"All {len(faults)} faults ended as documented, and every member that came back went on from its newest "
        "checkpoint": all(fault["as_documented"] for fault in faults),
        f"No round of an undisturbed member took more than {STANDSTILL_SECS:g} s; the longest took {longest:.1f} s": (
            longest <= STANDSTILL_SECS
        ),
        "All members ended with the same model": len(set(result["losses"])) == 1,
        "No sound member saved a checkpoint with a loss far above its best": not result["bad_checkpoints"],
        f"Fewer than 1 in 1,000 sound proposals were refused: {refused}, beside {mixed:,} that were mixed, "
        f"{limited} of them limited": 1000 * refused < mixed,
        f"The last loss, {loss:.4f}, is at most {MORE_LOSS} above that of an undisturbed run with as many tokens, "
        f"{paired:.4f}; other seeds give {', '.join(f'{x:.4f}' for x in others)}": loss <= paired + MORE_LOSS,
    }


def markdown(result: dict[str, Any]) -> str:
    """Shows the verdicts, and for each kind of fault what the other members' next rounds took."""
    rounds = [row for row in result["rounds"] if "secs" in row]
    lines = [
        f"{len(result['faults'])} faults in {result['rounds'][-1]['at'] / 60:.0f} minutes of a swarm of four, with links of "
        f"{MBIT:g} Mbit/s and rounds of {LOCAL_STEPS} steps in {ROUND_SECS:g} s. {result['date']}, {result['cores']} cores, "
        f"Python {result['python']}.\n",
        f"    {result['command']}\n",
        *(f"- {text}: {'yes' if is_kept else 'NO'}." for text, is_kept in verdicts(result).items()),
        "\nThe other members in the 10 s after a fault:\n",
        "| fault | times | as documented | s a round, mean | longest | longest exchange | steps a round |",
        "|---|---|---|---|---|---|---|",
    ]
    for kind in KINDS:
        faults = [fault for fault in result["faults"] if fault["kind"] == kind]
        if after := [row for row in rounds if any(0 < row["at"] - fault["at"] <= 10 for fault in faults)]:
            secs, exchange, steps = (
                np.array([x[k] for x in after]) for k in ("secs", "exchange_secs", "steps")
            )
            lines.append(
                f"| {kind} | {len(faults)} | {sum(x['as_documented'] for x in faults)} | {secs.mean():.2f} | "
                f"{secs.max():.1f} | {exchange.max():.1f} | {steps.mean():.1f} |"
            )
    return "\n".join(lines) + "\n"


def picture(result: dict[str, Any]) -> Figure:
    """Who trained when, what struck whom, and the loss."""
    figure = Figure(figsize=(14, 5.5), layout="constrained")
    who, losses = figure.subplots(2, sharex=True)
    at, host, steps, loss = (
        np.array([x[k] for x in result["rounds"]]) for k in ("at", "host", "steps", "loss")
    )
    secs = ROUND_SECS * steps / LOCAL_STEPS
    for number in np.unique(host):
        own = host == number
        bars = list(zip((at - secs)[own] / 60, 1.05 * secs[own] / 60, strict=True))
        who.broken_barh(bars, (number - 0.3, 0.6), color="0.75", linewidth=0)
    for kind, marker in zip(KINDS, "xs^v<Do*P>", strict=True):
        faults = [fault for fault in result["faults"] if fault["kind"] == kind]
        who.scatter(
            [x["at"] / 60 for x in faults], [x["host"] for x in faults], 16, marker=marker, label=kind
        )
    who.set(title="who trained when", ylabel="host")
    who.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0))
    at, loss = at[host != BROKEN], loss[host != BROKEN]
    losses.scatter(at / 60, loss, 2)
    losses.set(
        xlabel="minutes", ylabel="training loss of a round", ylim=(loss.min() - 0.1, np.median(loss) + 1)
    )
    return figure
