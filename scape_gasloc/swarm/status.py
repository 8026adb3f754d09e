"""Formats the status of swarm members for metrics.jsonl, tables and log lines."""

import time
from collections.abc import Mapping, Sequence
from typing import Any

from rich.table import Table
from rich.text import Text

from _scape_common.messages import list_names
from scape_gasloc._units import amount, duration, quantity

HEADINGS = ("member", "state", "round", "loss", "tokens/s", "sent", "received", "last exchange")
_COPIED_FIELDS = ("name", "phase", "round", "loss", "steps", "tokens", "bytes_sent", "bytes_received")
_SILENT_SECS = 5.0
_IN_A_LINE = 6  # members

Record = Mapping[str, Any]


def as_record(status: Any) -> dict[str, Any]:
    """Converts a `gasloc_jax.Status` to plain JSON, with timestamps as ages."""

    def age(moment: float | None) -> float | None:
        return None if moment is None else round(time.monotonic() - moment, 2)

    return {name: getattr(status, name) for name in _COPIED_FIELDS} | {
        "tokens_per_sec": round(status.tokens_per_sec, 1),
        "peers": list(status.peers),
        "exchange_age_secs": age(status.met_at),
        "silent_secs": age(status.heard_at) or 0.0,
    }


def cells(member: Record) -> tuple[str, ...]:
    """Formats a member as a table row that matches HEADINGS."""
    silent, age = member["silent_secs"], member["exchange_age_secs"]
    return (
        member["name"],
        f"silent for {duration(silent)}" if silent > _SILENT_SECS else member["phase"],
        str(member["round"]),
        "-" if member["loss"] is None else f"{member['loss']:.3f}",
        quantity(member["tokens_per_sec"]),
        amount(member["bytes_sent"]),
        amount(member["bytes_received"]),
        "none" if age is None else f"{duration(age)} ago with {', '.join(member['peers'])}",
    )


def table(members: Sequence[Record]) -> Table:
    result = Table(*HEADINGS, box=None, pad_edge=False)
    for column in result.columns[2:-1]:  # the numbers
        column.justify = "right"
    for member in members:
        result.add_row(*map(Text, cells(member)))  # as `Text`, so that a peer's name is no markup
    return result


def in_a_line(members: Sequence[Record]) -> str:
    """Formats the first few members in one line, for output that is not a terminal."""
    words = [
        f"{name} ({state}, round {round}, loss {loss}, {speed}/s, sent {sent}, exchange {met.partition(' with')[0]})"
        for name, state, round, loss, speed, sent, _, met in map(cells, members)
    ]
    return f"swarm: {list_names(words, _IN_A_LINE)}"
