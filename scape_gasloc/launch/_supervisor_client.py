"""Starts the supervisor of the workers, in namespaces if possible, and exchanges messages with it."""

import contextlib
import json
import os
import queue
import socket
import subprocess
import sys
import tempfile
import threading
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from scape_gasloc.launch._network_namespaces import namespace_commands, why_no_namespaces

_ANSWER_SECS = 120.0
_END_SECS = 10.0
# Beyond this a slow reader of lines holds up the workers, rather than fill this process's memory.
_MAX_EVENTS = 10_000
_GONE = "the supervisor of the workers is gone, and all workers with it"
_sockets = weakref.WeakSet[socket.socket]()


class SupervisorClient:
    """Starts a supervisor process and exchanges messages with it.

    `problem` says why it has no namespaces, or is "". `events` queues the messages that are not replies, ending with
    {"event": "gone", "text": ...}. Raises ValueError if a latency is requested and the kernel cannot delay packets.
    """

    def __init__(self, setting: Mapping[str, Any], loopback: bool):
        self.events: queue.Queue[dict[str, Any]] = queue.Queue(_MAX_EVENTS)
        self._answers: queue.SimpleQueue[dict[str, Any]] = queue.SimpleQueue()
        self._asking, self._unanswered = threading.Lock(), 0
        self.problem = "loopback was asked for" if loopback else why_no_namespaces()
        if not self.problem:
            for prefix in namespace_commands():
                self.problem = self._launch(prefix, setting)
                if not self.problem:
                    break
        if self.problem:  # It runs without namespaces then.
            failure = self._launch([], setting)
            if failure:
                raise RuntimeError(f"the supervisor of the workers did not start: {failure}")
        self._reader = threading.Thread(target=self._receive_loop, daemon=True, name="cluster-reader")
        self._reader.start()

    def ask(self, **request: Any) -> None:
        """Sends a request and waits. Raises ValueError if it fails, and RuntimeError if the supervisor is gone."""
        with self._asking:
            try:
                self._socket.sendall(json.dumps(request).encode() + b"\n")
                self._unanswered += 1
                while self._unanswered:  # The replies to requests that Ctrl-C has interrupted come first.
                    answer = self._answers.get(timeout=_ANSWER_SECS)
                    self._unanswered = 0 if answer["answer"] == "gone" else self._unanswered - 1
            except OSError, queue.Empty:
                self.shut()
                answer = {"answer": "gone"}
        if answer["answer"] == "gone":
            raise RuntimeError(f"{_GONE}. Make a new Cluster.")
        if answer["answer"] == "error":
            raise ValueError(answer["text"])

    def shut(self) -> None:
        """Ends the supervisor and all that it started, without waiting for it."""
        with contextlib.suppress(OSError):  # it is gone
            self._socket.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Ends the supervisor, all that it started, and the events."""
        self.shut()
        try:
            self._process.wait(_END_SECS)  # as process 1 of its namespace it ends after all others there
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._reader.join(_END_SECS)
        self._socket.close()
        self._errors.close()

    def _launch(self, prefix: Sequence[str], setting: Mapping[str, Any]) -> str:
        """Starts the supervisor, and waits for its first reply. Returns why it has failed, or "".

        `prefix` is an `unshare` command that gives it namespaces, or empty. `setting` describes the workers and their
        links.
        """
        self._socket, child_socket = socket.socketpair()
        _sockets.add(self._socket)
        argument = {**setting, "control": child_socket.fileno(), "namespaces": bool(prefix)}
        # -S: the standard library is enough, and starts sooner. -P: nothing is imported from the user's folder.
        supervisor = [sys.executable, "-S", "-P", "-m", "scape_gasloc.launch._supervisor"]
        self._errors = tempfile.TemporaryFile()
        self._process = subprocess.Popen(
            [*prefix, *supervisor, json.dumps(argument)],
            env=os.environ | {"PYTHONPATH": str(Path(__file__).parents[2])},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=self._errors,
            pass_fds=[child_socket.fileno()],
            start_new_session=True,  # a terminal sends Ctrl-C to the launcher alone, which passes it on
        )
        child_socket.close()
        try:
            answer = self._read_startup_reply()
        except BaseException:  # Ctrl-C too: in a notebook the process lives on
            self._socket.close()
            self._process.kill()
            self._process.wait()
            raise
        if answer["answer"] == "done":
            return ""
        self._socket.close()
        self._process.wait()
        self._errors.close()
        if answer["answer"] == "netem":
            raise ValueError(
                f"this machine cannot emulate a latency, since it has neither netem nor /dev/net/tun ({answer['text']}). "
                "Leave the latency out."
            )
        return answer["text"]

    def _read_startup_reply(self) -> dict[str, Any]:
        self._socket.settimeout(_ANSWER_SECS)
        line = self._socket.recv(1 << 16)  # a few hundred bytes, written at once
        self._socket.settimeout(None)
        if line:
            return json.loads(line)
        return {"answer": "error", "text": self._stderr_tail() or "it ended at once"}

    def _receive_loop(self) -> None:
        """Takes what the supervisor sends: answers for `ask`, the rest for `events`."""
        try:
            with self._socket.makefile("rb") as lines:
                for line in lines:
                    message = json.loads(line)
                    (self._answers if "answer" in message else self.events).put(message)
        except OSError, ValueError:  # it is closed, or ended in the middle of a line
            pass
        last_error = self._stderr_tail()
        detail = f" ({last_error})" if last_error else ""
        self._answers.put({"answer": "gone"})
        self.events.put({"event": "gone", "text": f"{_GONE}{detail}. Make a new Cluster."})

    def _stderr_tail(self) -> str:
        """Waits for the supervisor to exit, and returns the last line that it or `unshare` wrote to stderr."""
        try:
            self._process.wait(_END_SECS)
        except subprocess.TimeoutExpired:
            return ""
        self._errors.seek(0)
        return (self._errors.read().decode(errors="replace").strip().splitlines() or [""])[-1]


def _close_in_fork() -> None:
    """A supervisor ends when its socket closes, which a fork of its owner, such as a data loader's, would prevent."""
    for inherited in _sockets:
        if inherited.fileno() >= 0:
            os.close(inherited.detach())


os.register_at_fork(after_in_child=_close_in_fork)
