"""Formats counts, byte sizes, durations and shares compactly."""

from collections.abc import Mapping
from typing import Any

SHARE, ESTIMATED = "communication_share", "communication_estimated"  # in metrics.jsonl and summary.json
EXPOSED = "communication_exposed_share"  # with overlap, what no computation hides of SHARE


def quantity(value: float) -> str:
    """Shortens a number, as 1234567 to 1.23M."""
    for size, unit in ((1e9, "G"), (1e6, "M"), (1e3, "k")):
        if abs(value) >= size:
            return f"{value / size:.3g}{unit}"
    return f"{value:.3g}"


def amount(value_bytes: float) -> str:
    """Shortens a number of bytes, as 1234567 to 1.23 MB."""
    for size, unit in ((1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB")):
        if abs(value_bytes) >= size:
            return f"{value_bytes / size:.3g} {unit}"
    return f"{value_bytes:.0f} B"


def duration(secs: float) -> str:
    """Writes seconds as a duration, as 3725 to 1h02m."""
    secs = int(secs)
    if secs >= 3600:
        return f"{secs // 3600}h{secs % 3600 // 60:02d}m"
    return f"{secs // 60}m{secs % 60:02d}s" if secs >= 60 else f"{secs}s"


def communication_share(record: Mapping[str, Any]) -> str:
    """Formats the share of the time that communication takes, from a record of the metrics or a summary."""
    if EXPOSED in record:
        return f"{record[EXPOSED]:.0%} (estimated, link busy {record[SHARE]:.0%})"
    share = f"{record[SHARE]:.0%}"
    return f"{share} (estimated)" if record[ESTIMATED] else share
