"""Parses a swarm member's addresses and credentials, and translates them into zenoh's settings."""

import base64
import dataclasses
import functools
import hashlib
import ipaddress
import os
import re
import socket
from collections.abc import Sequence
from pathlib import Path
from typing import Any, NamedTuple

from _scape_common.credentials import MAKE_SECRET, make_certificate, user_secret

CERTIFICATE_FILES = ("authority.pem", "certificate.pem", "key.pem")
LARGEST_MESSAGE_BYTES = 1 << 20  # zenoh ends a connection that brings a longer one
LEASE_SECS = 10
_SHORTEST_PASSWORD = 12
# Stored runs may name a protocol, as zenoh does.
_ADDRESS = re.compile(r"(?:tcp/|tls/)?(\[[0-9a-fA-F:.]+\]|[\w.-]+):(\d{1,5})", re.ASCII)


class Address(NamedTuple):
    """Holds an address HOST:PORT, with an IPv6 host in brackets."""

    host: str
    port: int

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"

    @property
    def is_loopback(self) -> bool:
        """Returns whether the host is a loopback address. Other names are not resolved, since that may change."""
        return self.host == "localhost" or bool((ip := self._parse_ip()) and ip.is_loopback)

    @property
    def is_every_interface(self) -> bool:
        return bool((ip := self._parse_ip()) and ip.is_unspecified)

    def _parse_ip(self) -> ipaddress.IPv4Address | ipaddress.IPv6Address | None:
        try:
            return ipaddress.ip_address(self.host.strip("[]"))
        except ValueError:
            return None


def parse_address(text: Any, name: str = "address") -> Address:
    """Reads HOST:PORT."""
    match = _ADDRESS.fullmatch(text.strip()) if isinstance(text, str) else None
    if match is None or not 0 < int(match[2]) < 65536:
        raise ValueError(
            f"{name} must be HOST:PORT with a port from 1 to 65535, got {text!r}. Write one such as 127.0.0.1:7447."
        )
    # Members must agree on which of localhost's addresses is meant.
    return Address("127.0.0.1" if match[1] == "localhost" else match[1], int(match[2]))


def free_address() -> Address:
    """Returns a loopback address with an unused port."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return Address(*server.getsockname())


@dataclasses.dataclass(frozen=True)
class Access:
    """Holds the credentials of a swarm. Both ends of every connection show a certificate, and encrypt.

    Attributes:
      password: from which the certificate is derived. None takes this user's secret, which suffices on loopback.
      certificates: a folder with CERTIFICATE_FILES, in place of the derived one.
    """

    password: str | None = dataclasses.field(default=None, repr=False)
    certificates: str | os.PathLike[str] | None = None

    def __post_init__(self) -> None:
        password = self.password
        if password is not None and (not isinstance(password, str) or len(password) < _SHORTEST_PASSWORD):
            raise ValueError(
                f"password must be a string of at least {_SHORTEST_PASSWORD} characters. Make one by {MAKE_SECRET}."
            )
        if password is not None and self.certificates is not None:
            raise ValueError(
                "password and certificates exclude each other, since either one encrypts. Leave one out."
            )
        if missing := [path.name for path in self._certificate_paths() if not path.is_file()]:
            raise ValueError(
                f"certificates must be a folder with {', '.join(CERTIFICATE_FILES)}, got {self.certificates} without "
                f"{', '.join(missing)}. docs/security.md has the commands that make them."
            )

    def address(self, text: Any, name: str) -> Address:
        """Reads an address, and raises ValueError unless it is protected."""
        address = parse_address(text, name)
        if not address.is_loopback and self.password is None and self.certificates is None:
            raise ValueError(
                f"{name} must be on loopback without a password or certificates, got {address}. Give all members "
                "the same password, or certificates."
            )
        return address

    def settings(
        self, listen: Address | None, connect: Sequence[Address], is_relay: bool = False
    ) -> dict[str, Any]:
        """Returns zenoh's settings by path.

        Whoever does not listen is a client, whose messages the member at the other end passes on.
        """
        return {
            "mode": "router" if is_relay else "client" if listen is None else "peer",
            "listen/endpoints": [] if listen is None else [f"tls/{listen}"],
            # The name of a TLS server has no brackets.
            "connect/endpoints": [f"tls/{x.host.strip('[]')}:{x.port}" for x in connect],
            "connect/exit_on_failure": False,
            "connect/timeout_ms": -1 if listen else 0,
            "connect/retry": {"period_init_ms": 250, "period_max_ms": 2000, "period_increase_factor": 2},
            "scouting/multicast/enabled": False,
            # Without it, two members that join a third at the same moment may never hear of each other.
            "scouting/gossip/multihop": True,
            "scouting/delay": 0,
            "transport/link/protocols": ["tls"],
            "transport/link/rx/max_message_size": LARGEST_MESSAGE_BYTES,
            "transport/link/tx/lease": 1000 * LEASE_SECS,
            "transport/shared_memory/enabled": False,  # a killed member would leave its segments behind
            "transport/link/tls": {
                "enable_mtls": True,
                # The swarm's own authority says who belongs; members meet at addresses that no certificate knows.
                "verify_name_on_connect": False,
                **{f"{name}_base64": base64.b64encode(pem).decode() for name, pem in self._pems().items()},
            },
        }

    @functools.cached_property
    def _key(self) -> bytes:
        secret = (self.password or user_secret()).encode()
        return hashlib.pbkdf2_hmac("sha256", secret, b"gasloc swarm", 200_000)  # slow, against guessing

    def _pems(self) -> dict[str, bytes]:
        """Returns the authority, certificate and private key by zenoh's names."""
        files = [path.read_bytes() for path in self._certificate_paths()]
        # A password gives one self-signed certificate with its key, which serves as all three.
        authority, certificate, key = files or [make_certificate(self._key).encode()] * 3
        return {
            "root_ca_certificate": authority,
            **{f"{end}_certificate": certificate for end in ("listen", "connect")},
            **{f"{end}_private_key": key for end in ("listen", "connect")},
        }

    def _certificate_paths(self) -> list[Path]:
        folder = self.certificates
        return [] if folder is None else [Path(folder).expanduser() / name for name in CERTIFICATE_FILES]
