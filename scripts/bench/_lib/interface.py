"""Counts what a worker's network interface has sent, by the kernel's own numbers."""

from pathlib import Path
from typing import NamedTuple

LINK = "net0"  # what the local launcher calls a worker's own interface
HEADER_BYTES = 14 + 20 + 32  # of a packet: Ethernet, IPv4, TCP with timestamps


class Sent(NamedTuple):
    bytes: int  # with headers
    packets: int


def count_sent() -> Sent:
    """Returns what `LINK` has sent since it came up."""
    counters = Path("/proc/net/dev").read_text().split(f"{LINK}:")[1].split()
    return Sent(*map(int, counters[8:10]))
