"""Chooses the address at which gloo listens for CPU collectives.

By default it resolves the host name: 127.0.1.1 on Debian, nothing in many containers. The rendezvous address works.
"""

import ipaddress
import socket
from collections.abc import Iterable

from scape_gasloc import _compat
from scape_gasloc.distributed._kv_store import broadcast_text


def configure_gloo(links: Iterable[socket.socket]) -> None:
    """Binds gloo to the address that this host used for the rendezvous. All ranks call it before the devices start."""
    addresses = [link.getsockname()[0].removeprefix("::ffff:") for link in links]
    if not addresses:
        return
    local = min(addresses, key=_is_loopback)
    # A process that met process 0 on loopback is on its host, where processes of other hosts must reach it too.
    rank_zero = broadcast_text("address", local)
    _compat.set_gloo_address(rank_zero if _is_loopback(local) else local)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
