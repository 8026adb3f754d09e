"""Chooses the address at which the other processes on CPUs reach this one for their exchanges.

gloo, which carries these, would take what the host's name resolves to. On Debian and Ubuntu that is 127.0.1.1, and in many
containers nothing at all. The address by which the processes have met is known to work.
"""

import ipaddress
import socket
from collections.abc import Iterable

from scape_gasloc import _compat
from scape_gasloc.distributed._texts import to_all


def exchange_by(links: Iterable[socket.socket]) -> None:
    """Gives gloo this host's address on the links of the meeting. All processes call it before JAX starts its devices."""
    addresses = [link.getsockname()[0].removeprefix("::ffff:") for link in links]
    if not addresses:
        return
    own = min(addresses, key=_is_loopback)
    # A process that met process 0 on loopback is on its host, where processes of other hosts must reach it too.
    of_first = to_all("address", own)
    _compat.give_gloo(of_first if _is_loopback(own) else own)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
