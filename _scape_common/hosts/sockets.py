"""Chooses the addresses at which process 0 listens, and admits only those who know the run's secret."""

import contextlib
import errno
import hashlib
import ipaddress
import socket
import ssl

from _scape_common.credentials import run_secret


def tls_context(is_server: bool) -> ssl.SSLContext:
    """Returns a context in which both ends must know the secret, as a pre-shared key of TLS 1.3."""
    key = hashlib.sha256(f"rendezvous {run_secret()}".encode()).digest()
    # The client trusts no authority, so a server cannot show a certificate in place of the key.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version, context.check_hostname = ssl.TLSVersion.TLSv1_3, False
    if is_server:
        context.set_psk_server_callback(lambda identity: key)
    else:
        context.set_psk_client_callback(lambda hint: ("scape-gasloc", key))
    return context


def split_address(address: str) -> tuple[str, int]:
    """Returns the host, without the brackets of IPv6, and the port."""
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def listen(coordinator: str, who: str = "process 0") -> socket.socket:
    """Listens at the coordinator's address alone, or at all addresses if the others may arrive at another one."""
    host, port = split_address(coordinator)
    anywhere = "::" if socket.has_dualstack_ipv6() else "0.0.0.0"
    for address in filter(None, (_only_address(host), anywhere)):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        try:
            return socket.create_server(
                (address, port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=address == "::"
            )
        except OSError as error:
            reason = error.strerror
            if error.errno != errno.EADDRNOTAVAIL:  # as for the address of a router that forwards the port
                break
    raise ValueError(
        f"{who} cannot listen at {coordinator} on {socket.gethostname()}: {reason}. "
        "Choose another port for all processes (JAX_COORDINATOR_PORT under a scheduler)."
    )


def _only_address(host: str) -> str | None:
    """Returns the address that `host` stands for on every machine, or None if this one cannot tell."""
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address("127.0.0.1" if host == "localhost" else host)
        return None if address.is_link_local else str(address)
    with contextlib.suppress(socket.gaierror):
        address, *others = {
            ipaddress.ip_address(sockaddr[0]) for *_, sockaddr in socket.getaddrinfo(host, None)
        }
        # Debian resolves a host's own name to 127.0.1.1.
        return None if others or address.is_loopback or address.is_link_local else str(address)
    return None
