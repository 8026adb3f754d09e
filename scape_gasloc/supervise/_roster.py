"""Streams this supervisor's status to the others and collects theirs, as lines of JSON over TLS with the run's secret."""

import contextlib
import dataclasses
import json
import socket
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from _scape_common.credentials import VARIABLE
from _scape_common.hosts.rendezvous import is_wrong_secret
from _scape_common.hosts.sockets import listen, split_address, tls_context
from scape_gasloc import __version__
from scape_gasloc.checkpoint._common_step import Save
from scape_gasloc.supervise._election import Group, Status

PERIOD_SECS = 0.1
_SILENCE_SECS = 30.0  # as long as the trainers bear with each other
_CONNECT_SECS, _RETRY_SECS = 5.0, 0.5


class Roster:
    """Knows the statuses of the hosts that can be reached. `run` names the run, and must be the same on all.

    Attributes:
      own: the status to send. Its `hears` is filled in here.
      problems: why each missing host could not be reached.
    """

    def __init__(self, addresses: Sequence[str], me: int, run: str, own: Status):
        self._addresses, self._me, self._run = list(addresses), me, run
        self.own = own
        self.problems = dict.fromkeys(range(len(addresses)), "no answer yet")
        self._heard: dict[int, Status] = {}
        self._server_tls, self._client_tls = tls_context(is_server=True), tls_context(is_server=False)
        _in_background(self._accept, listen(addresses[me], who="this host"))
        for host in set(range(len(addresses))) - {me}:
            _in_background(self._follow, host)

    def statuses(self) -> dict[int, Status]:
        """Returns the latest status of this host and of each that it hears."""
        heard = self._heard.copy()
        return heard | {self._me: dataclasses.replace(self.own, hears=[self._me, *heard])}

    def _accept(self, listener: socket.socket) -> None:
        while True:
            try:
                _in_background(self._send_to, listener.accept()[0])
            except OSError:  # as when strangers hold all file descriptors, until their time is up
                time.sleep(_RETRY_SECS)

    def _send_to(self, connection: socket.socket) -> None:
        connection.settimeout(_SILENCE_SECS)
        with contextlib.suppress(OSError), self._server_tls.wrap_socket(connection, server_side=True) as link:
            link.sendall(self._greeting(self._me))
            while True:
                status = dataclasses.asdict(self.statuses()[self._me])
                link.sendall(json.dumps(status).encode() + b"\n")
                time.sleep(PERIOD_SECS)

    def _greeting(self, host: int) -> bytes:
        return json.dumps([self._addresses, host, self._run, __version__]).encode() + b"\n"

    def _follow(self, host: int) -> None:
        """Keeps `_heard` up to date for one host, and reconnects whenever its statuses end."""
        while True:
            try:
                self.problems[host] = self._receive_from(host)
            except OSError as error:
                self.problems[host] = f"it has another {VARIABLE}" if is_wrong_secret(error) else str(error)
            self._heard.pop(host, None)
            time.sleep(_RETRY_SECS)

    def _receive_from(self, host: int) -> str:
        """Records a host's statuses until they end, and returns why they did."""
        connection = socket.create_connection(split_address(self._addresses[host]), _CONNECT_SECS)
        with self._client_tls.wrap_socket(connection) as link, link.makefile("rb") as lines:
            link.settimeout(_SILENCE_SECS)
            # Hosts that count each other differently could form two quorums.
            greeting = lines.readline()
            if greeting and greeting != self._greeting(host):
                return "it has other --hosts, another --process or --run.folder, or another version"
            for status in (_parse(json.loads(line)) for line in lines if line.endswith(b"\n")):
                # If a host's very first status has an exit code, that is left over from an earlier command.
                if status.exit_code is None or host in self._heard:
                    self._heard[host] = status
        return "its command has ended"


def _parse(fields: dict[str, Any]) -> Status:
    fields["save"] = Save(*fields["save"])
    if fields["group"] is not None:
        fields["group"] = Group(**fields["group"])
    return Status(**fields)


def _in_background(function: Callable[..., None], *arguments: object) -> None:
    threading.Thread(target=function, args=arguments, daemon=True, name="roster").start()
