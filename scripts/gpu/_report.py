"""Tables and goals of scripts/gpu/check.py in plain text, because rich may not be installed."""

from collections.abc import Sequence
from typing import Any

from scripts.gpu._calls import OPS
from scripts.gpu._run import Row

PASS_GOAL = 0.8
# Smaller working sets may fit into a cache, so their bandwidth is not comparable with a copy's.
CACHED_BYTES = 128e6


def anything_checked(result: Row) -> bool:
    """Whether a kernel was compared with its reference."""
    return any(row["status"] in ("equal", "wrong") for row in result["checks"])


def unchecked_operations(result: Row) -> list[str]:
    """Lists the requested operations of which no kernel was compared, except those that have none for this device."""

    def is_settled(op: str) -> bool:
        rows = [row for row in result["checks"] if row["op"] == op]
        statuses = {row["status"] for row in rows}
        if statuses == {"not here"}:  # a missing Triton is no excuse on a GPU, where it can be installed
            return result["settings"]["quick"] or all(row["implementation"] != "triton" for row in rows)
        return bool(statuses & {"equal", "wrong"})

    return [op for op in result["settings"]["ops"] if not is_settled(op)]


def has_failed(result: Row) -> bool:
    """Whether something was wrong or failed, or an operation stayed unchecked."""
    rows = [result["device"] or {}, *result["checks"], *result["bandwidth"]]
    broken = any(row.get("status") in ("wrong", "error") for row in rows)
    return bool(result["errors"] or unchecked_operations(result)) or broken or not anything_checked(result)


def lowest_share(rows: Sequence[Row], op: str, kernel: str) -> tuple[float | None, bool]:
    """The lowest share of the copy's bandwidth on a large shape, and whether all large shapes were timed."""
    own = [row for row in rows if (row["op"], row["implementation"]) == (op, kernel)]
    large = [row for row in own if row.get("bytes", 0) >= CACHED_BYTES]
    shares = [row["of_copy"] for row in large if row["status"] == "timed"]
    return min(shares, default=None), len(shares) == len(large) > 0


def goals(result: Row) -> list[Row]:
    """Lists all goals, with the value reached and whether it is enough; None if it was not measured.

    The goals of the passes are for the kernels that the optimizer uses by default. The rows also have the value of Pallas.
    """
    rows = []
    for op in (name for name, op in OPS.items() if op.is_pass):
        reached, complete = lowest_share(result["bandwidth"], op, "triton")
        met = None
        if reached is not None and (complete or reached < PASS_GOAL):
            met = reached >= PASS_GOAL
        goal = f"{op} by Triton reaches {PASS_GOAL:.0%} of the copy's bandwidth on every large shape"
        pallas, _ = lowest_share(result["bandwidth"], op, "pallas")
        rows.append({"goal": goal, "reached": reached, "met": met, "pallas": pallas})
    return rows


def table(title: str, columns: Sequence[str], lines: Sequence[Sequence[Any]]) -> str:
    """Aligns a table; the first column to the left, the others to the right."""
    cells = [[str(x) for x in line] for line in [columns, *lines]]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    rows = [
        "  ".join([x[0].ljust(widths[0]), *map(str.rjust, x[1:], widths[1:], strict=True)]) for x in cells
    ]
    return "\n".join(["", title, rows[0], "-" * len(rows[0]), *rows[1:]])


def checks_text(rows: Sequence[Row]) -> str:
    """Counts the results of each kernel, and lists problems."""
    lines = []
    for op, kernel in dict.fromkeys((row["op"], row["implementation"]) for row in rows):
        own = [row for row in rows if (row["op"], row["implementation"]) == (op, kernel)]
        count = {s: sum(row["status"] == s for row in own) for s in dict.fromkeys(r["status"] for r in own)}
        largest = max(row.get("max_error", 0.0) for row in own)
        said = ", ".join(f"{n} {status}" for status, n in count.items())
        lines.append([f"{op}, {kernel}", said, f"{largest:.1e}" if largest else ""])
    text = table("Against the plain-JAX reference, on named shapes", ("kernel", "shapes", "error"), lines)
    details = dict.fromkeys(
        f"{row['op']} {row['spec']}, {row['implementation']}: {row['status']}: {row['detail']}"
        for row in rows
        if row["status"] in ("wrong", "error")
    )
    details |= dict.fromkeys(f"Not here: {row['detail']}" for row in rows if row["status"] == "not here")
    return "\n".join([text, *details])


def bandwidth_text(rows: Sequence[Row]) -> str:
    """Shows the bandwidth of each kernel and shape."""
    timed = [
        (
            f"{row['op']}, {row['spec']}, {row['implementation']}",
            f"{row['bytes'] / 1e6:.1f}",
            f"{row['median_ms']:.3f}",
            f"{row['gb_per_sec']:.0f}",
            f"{row['of_copy']:.2f} ({row['of_copy_min']:.2f} .. {row['of_copy_max']:.2f})",
            "in cache" if row["bytes"] < CACHED_BYTES else "",
        )
        for row in rows
        if row["status"] == "timed"
    ]
    text = table("Bandwidth", ("kernel", "MB", "ms", "GB/s", "of a copy's", ""), timed)
    failed = [
        f"{r['op']} {r['spec']}: {r['detail']}" for r in rows if r["status"] not in ("timed", "not here")
    ]
    return "\n".join([text, *failed])


def goals_text(rows: Sequence[Row]) -> str:
    """Shows which goals are met."""
    words = {True: "met", False: "missed", None: "not measured"}
    figure = lambda x: "" if x is None else f"{x:.2f}"  # noqa: E731
    lines = [
        (row["goal"], figure(row["reached"]), words[row["met"]], figure(row.get("pallas"))) for row in rows
    ]
    return table("Goals", ("goal", "reached", "", "Pallas reaches"), lines)


def summary_text(result: Row) -> str:
    """Shows all tables, and what failed."""
    card = (result["device"] or {}).get("device")
    parts = [f"{card}, driver {result['driver']}, JAX {result['versions']['jax']}, commit {result['commit']}"]
    parts += [checks_text(result["checks"]), bandwidth_text(result["bandwidth"])]
    parts += [f"{error['task']}: {error['detail']}" for error in result["errors"]]
    parts.append(goals_text(result["goals"]))
    if result["settings"]["quick"]:
        parts.append("Quick: kernels were interpreted on a CPU. None of these times and goals mean anything.")
    if not anything_checked(result):
        parts.append("No kernel was checked.")
    if names := " ".join(result["unchecked"]):
        advice = f"Fix what is named above or give more --seconds, with --ops {names}"
        parts.append(f"FAILED to check every operation. {advice}")
    return "\n".join(parts)
