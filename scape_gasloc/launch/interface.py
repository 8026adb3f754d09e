"""Counts what this process's network interface has sent, by the kernel's own numbers."""

from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from scape_gasloc._shell_commands import here

LINK = "net0"  # what the local launcher calls a worker's own interface
HEADER_BYTES = 14 + 20 + 32  # of a packet: Ethernet, IPv4, TCP with timestamps
_TABLE = Path("/proc/net/dev")


class Sent(NamedTuple):
    """Counts the bytes, including headers, and the packets that an interface has sent since it came up."""

    bytes: int
    packets: int


def interfaces() -> dict[str, Sent]:
    """Returns the send counters of each interface in this network namespace, or {} if the kernel has none."""
    if not _TABLE.exists():
        return {}
    rows = (line.split(":", 1) for line in _TABLE.read_text().splitlines() if ":" in line)
    return {name.strip(): Sent(*map(int, counts.split()[8:10])) for name, counts in rows}


def sent(interface: str = LINK) -> Callable[[], Sent]:
    """Returns a function that reads the counts of this interface.

    Raises:
      ValueError: there is no such interface.
    """
    if interface not in interfaces():
        raise ValueError(
            f"the network interface {interface} is missing, so its bytes cannot be counted (found: "
            f"{', '.join(interfaces()) or 'no interface'}). Start by "
            + here("scape-gasloc launch on Linux, which gives each worker one.")
        )
    return lambda: interfaces()[interface]
