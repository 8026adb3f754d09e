"""Lets all processes of a group meet at process 0 and compare what they are about to run, before JAX starts.

JAX's own service cannot do this: it waits until every process is there, and then aborts without naming the missing one. So
process 0 first listens here, at the address that JAX's service takes next. Each other process sends it one line of JSON and
gets two back: at once, that this is process 0; once all are there, what is wrong, if anything, in the same words for all.

These lines travel over TLS with the run's secret, and the last one brings the certificate for JAX's service.
"""

import contextlib
import json
import os
import secrets
import selectors
import socket
import ssl
import time
from collections.abc import Mapping
from typing import Any, NamedTuple

from _scape_common.credentials import VARIABLE, make_certificate
from _scape_common.hosts.consistency import (
    CANNOT_START,
    GPU_MODELS,
    NO_SETTINGS,
    UnlikeDevices,
    describe_mismatches,
    format_ranks,
    join_truncated,
)
from _scape_common.hosts.group import Group
from _scape_common.hosts.sockets import listen, split_address, tls_context

# OpenSSL's alerts for a wrong pre-shared key, which changed between its versions.
_WRONG_KEY = ("ALERT_DECRYPT_ERROR", "ALERT_ILLEGAL_PARAMETER")
_MAX_STRANGERS = 256  # connections that have not greeted, which must not use up the file descriptors
_REMIND_SECS = 30.0
_RETRY_SECS = 0.2
_SEND_SECS = 10.0
_LINGER_SECS = 10.0  # for processes that come after process 0 has found a problem


class Missing(ValueError):
    """A process did not come to the start: it was lost before, or is late. The other processes may be fine."""


class Meeting(NamedTuple):
    """Holds the sockets and display names by rank: of all others on rank 0, and of rank 0 elsewhere."""

    links: dict[int, socket.socket]
    names: dict[int, str]
    local_addresses: set[str]  # of this host, on these sockets
    first_addresses: set[str]  # of process 0, likewise
    certificate: str  # with its key, for this start alone


def rendezvous(group: Group, facts: Mapping[str, str], timeout_secs: float) -> Meeting:
    """Blocks until all processes have connected, and checks that their `facts` agree. Each rank sends a few KB.

    All raise Missing after rank 0's timeout, and ValueError for duplicate ranks or differing facts. A process with another
    secret raises ValueError alone.
    """
    hello = {"group": group.name, "count": group.count, "index": group.index, "facts": dict(facts)}
    hello |= {"host": socket.gethostname(), "pid": os.getpid()}
    if group.index == 0:
        server = _RendezvousServer(group, hello)
        verdict, links = server.wait(timeout_secs), server.links
        names = {index: _host_and_pid(greeting) for index, greeting in server.present.items()}
    else:
        verdict, links = _contact_coordinator(group, hello, timeout_secs)
        names = {0: str(group.coordinator)}
    if problem := verdict["problem"]:
        if f"\n  {GPU_MODELS}: " in problem:  # a line in the list of what differs
            raise UnlikeDevices(problem)
        raise Missing(problem) if verdict.get("missing") else ValueError(problem)
    # From here on they carry only signals, from several threads, which a connection of TLS does not allow.
    links = {index: socket.socket(fileno=link.detach()) for index, link in links.items()}
    local_addresses = {link.getsockname()[0].removeprefix("::ffff:") for link in links.values()}
    local_addresses = local_addresses or {"127.0.0.1"}
    coordinators = {links[0].getpeername()[0]} if group.index else local_addresses
    return Meeting(links, names, local_addresses, coordinators, verdict["certificate"])


class _RendezvousServer:
    """Collects the other processes' greetings on rank 0, and answers them all at once."""

    def __init__(self, group: Group, hello: dict[str, Any]):
        self._group, self.present = group, {0: hello}
        self._tls, self._certificate = tls_context(is_server=True), make_certificate(secrets.token_bytes())
        self._selector = selectors.DefaultSelector()
        self._buffers: dict[socket.socket, bytearray] = {}
        self._ranks: dict[socket.socket, int] = {}
        self._problem: str | None = None
        self._is_missing = False  # whether the only problem is that a process did not come
        self._answered: set[int] = set()
        self.links: dict[int, socket.socket] = {}  # to the processes that know that all are there
        self._count = group.count  # or the largest that any process gives

    def wait(self, timeout_secs: float) -> dict[str, Any]:
        """Waits for all processes, and returns the verdict that they get."""
        with listen(str(self._group.coordinator)) as listener, self._selector:
            self._selector.register(listener, selectors.EVENT_READ, self._accept_connection)
            try:
                in_time = self._await_greetings(timeout_secs)
                # Those that are there may differ, too, which can be why the others did not come.
                different = self._mismatch_message()
                self._problem = "\n".join(filter(None, (self._problem, different))) or None
                self._is_missing = not in_time and different is None
                self._send_verdict()
                if in_time:
                    self._answer_latecomers(time.monotonic() + min(timeout_secs, _LINGER_SECS))
            finally:
                for link in list(self._buffers):
                    link.close()
        return self._verdict()

    def _verdict(self) -> dict[str, Any]:
        return {"problem": self._problem, "missing": self._is_missing, "certificate": self._certificate}

    def _poll_sockets(self, secs: float) -> None:
        for key, _ in self._selector.select(secs):
            key.data(key.fileobj)
        strangers = [link for link in self._buffers if link not in self._ranks]
        for link in strangers[: -_MAX_STRANGERS - self._count]:
            self._close_link(link)

    def _send_verdict(self) -> None:
        """Sends the problem, or None, to every waiting process. Without a problem, their connections move to `links`."""
        for link, index in list(self._ranks.items()):
            _send(link, self._verdict())
            self._answered.add(index)
            if self._problem is None:  # the connection stays, for `_peers`
                self._selector.unregister(link)
                self._buffers.pop(link)
                self.links[self._ranks.pop(link)] = link
            else:
                self._close_link(link)

    def _answer_latecomers(self, until: float) -> None:
        """Answers processes that come late; they would find no process 0 and report that it is missing."""
        while len(self._answered) < self._count - 1 and (left := until - time.monotonic()) > 0:
            self._poll_sockets(left)
            self._send_verdict()

    def _accept_connection(self, listener: socket.socket) -> None:
        try:
            link = self._tls.wrap_socket(
                listener.accept()[0], server_side=True, do_handshake_on_connect=False
            )
        except OSError:  # gone again
            return
        link.setblocking(False)
        self._buffers[link] = bytearray()
        self._selector.register(link, selectors.EVENT_READ, self._read_hello)

    def _read_hello(self, link: socket.socket) -> None:
        """Reads from a connection: registers the process once its greeting is complete, and forgets one that has left."""
        try:
            received = link.recv(1 << 16)  # which first completes the handshake
        except ssl.SSLWantReadError, ssl.SSLWantWriteError:
            return
        except OSError:  # also without the secret
            received = b""
        buffer = self._buffers[link]
        buffer += received
        if not received:
            if link in self._ranks:  # it ended while it waited, and may be started again
                self.present.pop(self._ranks[link], None)
            self._close_link(link)
        elif buffer.endswith(b"\n"):
            hello = json.loads(buffer)
            if hello["group"] != self._group.name:
                here, there = (x or "one without a scheduler" for x in (self._group.name, hello["group"]))
                text = f"{here} is already using {self._group.coordinator}, which {there} needs. Choose another port."
                _send(link, {"problem": text})
                self._close_link(link)
            else:
                self._register_process(link, hello)

    def _register_process(self, link: socket.socket, hello: dict[str, Any]) -> None:
        """Adds a process to those that are there, unless its numbers are impossible."""
        index, count, twin = hello["index"], hello["count"], self.present.get(hello["index"])
        self._ranks[link] = index
        self._count = max(self._count, count)
        if self._problem is not None:
            return  # all get the first problem
        if count != self._group.count:
            self._problem = (
                f"all processes must give the same number of processes, got {self._group.count} in process 0 and {count} in "
                f"process {index} ({_host_and_pid(hello)}). Give all the same command."
            )
        elif twin is not None:
            self._problem = (
                f"each process must have an index of its own, got {index} twice: {_host_and_pid(twin)} and "
                f"{_host_and_pid(hello)}. Count them from 0 to {count - 1}."
            )
        else:
            self.present[index] = hello
            _send(link, {"wait": self._group.name})
            link.setblocking(False)

    def _close_link(self, link: socket.socket) -> None:
        self._selector.unregister(link)
        link.close()
        self._buffers.pop(link)
        self._ranks.pop(link, None)

    def _await_greetings(self, timeout_secs: float) -> bool:
        """Serves the sockets until all are there or one is wrong. Returns False if the time ran out first."""
        deadline, reminder = time.monotonic() + timeout_secs, time.monotonic() + _REMIND_SECS
        while len(self.present) < self._group.count and self._problem is None:
            now = time.monotonic()
            if now >= deadline:
                self._problem = self._timeout_message(timeout_secs)
                return False
            if now >= reminder:
                reminder = now + _REMIND_SECS
                print(f"still waiting for {self._format_absent()} ...", flush=True)
            self._poll_sockets(min(deadline, reminder) - now)
        return True

    def _mismatch_message(self) -> str | None:
        """Returns why the processes that are there cannot start together, or None."""
        for index, hello in sorted(self.present.items()):
            if CANNOT_START in hello["facts"]:
                return f"process {index} on {hello['host']} cannot start: {hello['facts'][CANNOT_START]}"
        facts = {index: hello["facts"] for index, hello in self.present.items()}
        for index, stated in facts.items():
            if NO_SETTINGS in stated:  # What it could not state counts as equal to process 0's.
                facts[index] = {name: stated.get(name, value) for name, value in facts[0].items()}
        if not (mismatches := describe_mismatches(facts)):
            return None
        return (
            f"the processes differ:\n{mismatches}\nProcesses: {self._format_present()}. Give all the same command, code and "
            "packages."
        )

    def _format_present(self) -> str:
        return join_truncated(f"{index} on {self.present[index]['host']}" for index in sorted(self.present))

    def _format_absent(self) -> str:
        group = self._group
        return format_ranks(
            f"{i}{_host_suffix(i, group)}" for i in range(group.count) if i not in self.present
        )

    def _timeout_message(self, timeout_secs: float) -> str:
        return (
            f"{self._format_absent()} of {self._group.count} did not come to {self._group.coordinator} "
            f"within {timeout_secs:g} s. There: {self._format_present()}. Look at what is missing: was it started, "
            "did it fail, can it reach that address? --start-timeout SECS waits longer."
        )


def _read_verdict(link: socket.socket, timeout_secs: float) -> dict[str, Any] | None:
    """Waits for process 0's verdict, or returns None if it closes the connection first."""
    with link.makefile("rb") as lines:
        for answer in (json.loads(line) for line in lines if line.endswith(b"\n")):
            if "wait" not in answer:
                return answer
            # Process 0 may have come just now, and waits for its own time.
            link.settimeout(timeout_secs + _REMIND_SECS)
    return None


def _contact_coordinator(
    group: Group, hello: dict[str, Any], timeout_secs: float
) -> tuple[dict[str, Any], dict[int, socket.socket]]:
    """Retries rank 0 until it answers. Returns its verdict, and the link to it on success."""
    assert group.coordinator is not None
    address = split_address(group.coordinator)
    deadline, failure = time.monotonic() + timeout_secs, "no time to try"
    tls = tls_context(is_server=False)
    while (left := deadline - time.monotonic()) > 0:
        try:
            with contextlib.ExitStack() as stack:
                connection = socket.create_connection(address, min(left, _SEND_SECS))
                link = stack.enter_context(tls.wrap_socket(connection))
                _send(link, hello)
                link.settimeout(max(0.01, deadline - time.monotonic()))
                if verdict := _read_verdict(link, timeout_secs):
                    if verdict["problem"]:
                        return verdict, {}
                    stack.pop_all()  # The link stays open for the run.
                    return verdict, {0: link}
            failure = "it closed the connection"
        except TimeoutError:
            failure = "timed out; a firewall or another program may be there"
        except OSError as error:
            if is_wrong_secret(error):
                raise ValueError(
                    f"process 0 at {group.coordinator} has another secret, and is still waiting. Start this process again "
                    f"with {VARIABLE} set to its value there, or if it has none, to the content of its file "
                    "~/.config/scape-gasloc/secret."
                ) from None
            failure = str(error)
        time.sleep(min(_RETRY_SECS, max(0.0, deadline - time.monotonic())))
    problem = (
        f"process 0 of {group.count}{_host_suffix(0, group)} did not come within {timeout_secs:g} s: {group.coordinator} "
        f"gives no answer ({failure}). Look at process 0: was it started, did it fail, is that its address? "
        "--start-timeout SECS waits longer."
    )
    return {"problem": problem, "missing": True}, {}


def is_wrong_secret(error: OSError) -> bool:
    return any(alert in str(error) for alert in _WRONG_KEY)


def _send(link: socket.socket, message: dict[str, Any]) -> None:
    with contextlib.suppress(OSError):  # it is gone, which is noticed where its answer is read
        link.settimeout(_SEND_SECS)
        link.sendall(json.dumps(message).encode() + b"\n")


def _host_and_pid(hello: Mapping[str, Any]) -> str:
    return f"{hello['host']} pid {hello['pid']}"


def _host_suffix(index: int, group: Group) -> str:
    return f" ({group.hosts[index]})" if group.hosts else ""
