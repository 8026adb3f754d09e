"""Diagnoses why an address does not answer, by a plain TCP connection, since zenoh does not say."""

import concurrent.futures
import socket
from collections.abc import Sequence

from gasloc_jax.swarm._access import Address

_CONNECT_SECS = 3.5  # enough for two lost packets


def probe_addresses(addresses: Sequence[Address]) -> dict[Address, str]:
    """Returns for each address why a connection fails and what to do about it, or "" if it succeeds."""
    with concurrent.futures.ThreadPoolExecutor(max(1, len(addresses))) as pool:
        return dict(zip(addresses, pool.map(_probe_address, addresses), strict=True))


def _probe_address(address: Address) -> str:
    """Tries a TCP connection, and returns advice if it fails, or else ""."""
    try:
        socket.create_connection((address.host.strip("[]"), address.port), _CONNECT_SECS).close()
    except socket.gaierror, UnicodeError:
        return f"The name {address.host} is unknown. Check its spelling, or give the machine's IP address."
    except ConnectionRefusedError:
        return (
            f"Port {address.port} of {address.host} is closed. Start the first member and let it listen there; beyond "
            f"its own machine it must listen on 0.0.0.0:{address.port}."
        )
    except TimeoutError:
        return (
            f"Nothing comes back from port {address.port} of {address.host}. Check the address, forward that TCP port on "
            "the member's router, and open it in its firewall."
        )
    except OSError as error:
        return f"{address.host} cannot be reached: {error.strerror}. Check the address, and this machine's connection."
    return ""
