"""Keeps a control connection from each process to rank 0, to detect lost processes and stop requests at once.

JAX's own service notices a lost process only after 100 s, and then ends the others without a message; an exchange over gloo
fails with a closed connection, and one over NCCL waits. The connections are those over which the processes met at the start
(`rendezvous`). The kernel closes them when a process ends, in whatever way; TCP's keep-alive notices a host that vanished.
A message is a line of JSON with a "kind".
"""

import contextlib
import json
import os
import selectors
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Mapping
from typing import Any

EXIT_CODE = 75  # EX_TEMPFAIL of sysexits.h: the settings are fine, try again
_MAX_BYTES = 1 << 20
_SEND_SECS = 10.0
_GRACE_SECS, _LAST_SECS = 2.0, 5.0
_KEEP_ALIVE = (("TCP_KEEPIDLE", 10), ("TCP_KEEPINTVL", 5), ("TCP_KEEPCNT", 4))  # 30 s
_USER_TIMEOUT_MS = 30_000  # for data that was sent and not acknowledged

Handler = Callable[[int, dict[str, Any]], Any]
_STARTS = "SCAPE_STARTS"
MEMBERS, FIRST_HOST = "SCAPE_MEMBERS", "SCAPE_FIRST_HOST"  # set by the supervisor


def supervised_members() -> list[bool]:
    """Returns for each of --hosts whether it trains now, or [] if this process has no supervisor."""
    return json.loads(os.environ.get(MEMBERS, "[]"))


def first_of_hosts() -> str:
    """Returns the first address of --hosts, or "" if this process has no supervisor."""
    return os.environ.get(FIRST_HOST, "")


def restart_count() -> int:
    """Returns how often this process has re-executed itself."""
    return int(os.environ.get(_STARTS, "0"))


def restart() -> None:
    """Re-executes this process's command, keeping its pid, output and parent but not its memory or open files."""
    os.environ[_STARTS] = str(restart_count() + 1)
    if sys.stdout is not None:
        sys.stdout.flush()
        os.dup2(sys.stdout.fileno(), 1)  # Python's output may have been moved away from descriptor 1
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2:
            with contextlib.suppress(OSError):  # the descriptor of the listing itself
                os.set_inheritable(int(name), False)  # frees the ports, which the new process needs
    os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])


class Peers:
    """Manages this process's control connections. Rank 0 connects to every other rank, and they only to rank 0.

    The callbacks are called from a thread, once at most.

    Args:
      index: number of this process.
      links: index of each connected process, and the socket.
      names: index of a process, and its host and pid if they are known, for messages.
      on_lost: called with a description of what was lost. By default this process ends with `code`.
      on_stopped: called with the number of the signal that ended another process when nothing had to be saved. By default
        this process ends likewise.
      on_again: called when all processes are to restart. By default this process runs its command again.
    """

    def __init__(
        self,
        index: int,
        links: Mapping[int, socket.socket],
        names: Mapping[int, str],
        on_lost: Callable[[str], Any] | None = None,
        on_stopped: Callable[[int], Any] | None = None,
        on_again: Callable[[], Any] = restart,
    ):
        self.index, self._links, self._names = index, dict(links), dict(names)
        self.others = sorted(self._links)
        self.lost = threading.Event()
        self.code = EXIT_CODE  # with which to end after a loss
        self._on_lost = on_lost or (lambda text: exit_with_error(text, self.code))
        self._on_stopped = on_stopped or exit_on_peer_signal
        self._on_again, self._restarts = on_again, False
        self._waiting, self._go = 0, threading.Semaphore(0)  # see `barrier`; process 0 counts
        self._handlers: dict[str, Handler] = {
            "goodbye": lambda number, message: self._done.add(number),
            "failed": self._on_failure,
            "lost": lambda number, message: self.abort_run(message["text"], message["code"]),
            "stopped": self._on_stop,
            "waiting": lambda number, message: self._count_barrier_arrival(),
            "go": lambda number, message: self._go.release(),
            "again": lambda number, message: self._restart(),
        }
        self._early: list[tuple[int, dict[str, Any]]] = []  # messages that came before their handler
        self._done: set[int] = set()  # processes that have said that they end
        self._lock = threading.RLock()
        self.is_closed = False  # whether this process has announced to the others that it is done
        self._selector = selectors.DefaultSelector()
        for number, link in self._links.items():
            link.settimeout(_SEND_SECS)
            _enable_keepalive(link)
            self._selector.register(link, selectors.EVENT_READ, (number, bytearray()))
        threading.Thread(target=self._receive_loop, daemon=True, name="peers").start()

    def on(self, kind: str, handler: Handler) -> None:
        """Calls `handler(index, message)` from a thread for each message of this kind."""
        with self._lock:
            self._handlers[kind] = handler
            early, self._early = self._early, []
        for number, message in early:
            self._dispatch_message(number, message)

    def send_to_first(self, kind: str, **message: Any) -> None:
        """Sends a message to process 0, which may be this one."""
        self._send(0, {"kind": kind, **message})

    def broadcast(self, kind: str, **message: Any) -> None:
        """Sends a message from process 0 to all processes, itself last."""
        for number in (*self.others, 0):
            self._send(number, {"kind": kind, **message})

    def barrier(self) -> None:
        """Blocks until every process has called it. A stalled process is waited for, and a lost one ends the run."""
        self.send_to_first("waiting")
        self._go.acquire()

    def restart_all(self) -> None:
        """Restarts all processes, this one included. They keep nothing."""
        self.send_to_first("again")

    def format_ranks(self, numbers: list[int]) -> str:
        """Formats ranks with their host and pid, where known."""
        names = [f"{n} ({self._names[n]})" if n in self._names else str(n) for n in numbers]
        return f"process{'es' if len(names) > 1 else ''} {', '.join(names)}"

    def abort_run(self, text: str, code: int = EXIT_CODE) -> None:
        """Ends this process with the error `text` and exit `code`, once. On rank 0 it first tells all others to do the
        same.
        """
        with self._lock:
            if self.is_closed or self.lost.is_set():
                return
            self.code = code
            self.lost.set()
        if self.index == 0:
            self._send_all({"kind": "lost", "text": text, "code": code})
            self.let_others_end()
        self._on_lost(text)

    def stop_all(self, number: int) -> bool:
        """Ends all processes after signal `number` outside the training loop.

        Returns False if this one is already exiting.
        """
        with self._lock:
            if self.is_closed or self.lost.is_set():
                return False
            self.lost.set()
        self._send_all({"kind": "stopped", "number": number})
        self.close()
        self.let_others_end()
        return True

    def let_others_end(self) -> None:
        """Lets process 0 end last, since JAX aborts the others once its service is gone. Waits 5 s at most."""
        if self.index != 0:
            return
        until = time.monotonic() + _LAST_SECS
        for link in self._links.values():
            with contextlib.suppress(OSError):  # closed already, or its time is over
                while (left := until - time.monotonic()) > 0:
                    link.settimeout(left)
                    received = link.recv(1 << 16)
                    if not received:  # The other process has closed its end.
                        break

    def fail(self, text: str, code: int = EXIT_CODE) -> None:
        """Tells the others why this process ends, so that they do not wait for it, and with which code they should end."""
        if not self.is_closed:
            self._send_all({"kind": "failed", "text": text, "code": code})
        self.close()
        if self.index == 0:
            time.sleep(_GRACE_SECS)  # The others wait as long before they report it; see `_on_failure`.
            self.let_others_end()

    def close(self) -> None:
        """Closes the connections and tells the others that this process is done, not lost."""
        with self._lock:
            if self.is_closed:
                return
            self.is_closed = True
        self._send_all({"kind": "goodbye"})
        for link in self._links.values():
            with contextlib.suppress(OSError):
                link.shutdown(socket.SHUT_WR)  # what was sent still arrives

    def _send_all(self, message: dict[str, Any]) -> None:
        for number in self.others:
            self._send(number, message)

    def _send(self, number: int, message: dict[str, Any]) -> None:
        """Sends a message to rank `number`, which may be this one."""
        if number == self.index:
            self._dispatch_message(number, message)
            return
        with self._lock, contextlib.suppress(OSError):  # the thread that listens notices a lost process
            self._links[number].sendall(json.dumps(message).encode() + b"\n")

    def _receive_loop(self) -> None:
        """Dispatches incoming messages until all connections are closed."""
        while self._selector.get_map():
            for key, _ in self._selector.select():
                sender, buffer = key.data
                try:
                    received = key.fileobj.recv(1 << 16)  # type: ignore[union-attr]
                except TimeoutError:
                    continue
                except OSError:
                    received = b""
                buffer += received
                if not received or len(buffer) > _MAX_BYTES:
                    self._drop_connection(sender)
                else:
                    self._dispatch_lines(sender, buffer)
        self._selector.close()
        # Rank 0 restarts last, since JAX aborts the others without it.
        if self._restarts and self.index == 0:
            self._on_again()

    def _drop_connection(self, sender: int) -> None:
        """Closes the connection to a rank, and aborts the run unless its end was expected."""
        self._selector.unregister(self._links[sender])
        with self._lock:
            self._links[sender].close()
        if sender not in self._done and not self.is_closed and not self._restarts:
            self.abort_run(f"{self.format_ranks([sender])} was lost: it ended or cannot be reached")

    def _dispatch_lines(self, sender: int, buffer: bytearray) -> None:
        """Removes the complete lines from a rank's `buffer`, and handles each as a message."""
        while b"\n" in buffer:
            line, _, rest = bytes(buffer).partition(b"\n")
            buffer[:] = rest
            try:
                self._dispatch_message(sender, json.loads(line))
            except Exception as error:  # without this thread no loss would be noticed any more
                traceback.print_exc()
                self.abort_run(f"the connection to {self.format_ranks([sender])} failed: {error!r}")

    def _dispatch_message(self, number: int, message: dict[str, Any]) -> None:
        """Calls the handler of a message from rank `number`, or keeps the message until `on` registers one."""
        with self._lock:
            handler = self._handlers.get(message["kind"])
            if handler is None:
                self._early.append((number, message))
                return
        handler(number, message)

    def _on_failure(self, number: int, message: dict[str, Any]) -> None:
        self._done.add(number)
        time.sleep(_GRACE_SECS)  # this process may be about to find the same problem, and describe it better
        self.abort_run(f"{self.format_ranks([number])} ended: {message['text']}", message["code"])

    def _on_stop(self, number: int, message: dict[str, Any]) -> None:
        self._done.add(number)
        if self.stop_all(message["number"]):
            self._on_stopped(message["number"])

    def _count_barrier_arrival(self) -> None:
        """Counts an arrival at the barrier on rank 0, and releases all ranks after the last."""
        with self._lock:
            self._waiting = (self._waiting + 1) % (len(self.others) + 1)
            all_wait = self._waiting == 0
        if all_wait:
            self.broadcast("go")

    def _restart(self) -> None:
        """Handles the message to restart. Rank 0 passes it on, and restarts once the others have left. They restart at
        once.
        """
        if self._restarts:
            return
        self._restarts = True
        if self.index == 0:
            self._send_all({"kind": "again"})
        else:
            self._on_again()


def exit_with_error(text: str, code: int = EXIT_CODE) -> None:
    """Ends this process at once, even inside an exchange that would never end."""
    when = "Start all again" if code == EXIT_CODE else "Start all again when that is fixed"
    try:
        advice = "" if supervised_members() else f"{when}: --resume continues from the last checkpoint."
        print(f"error: {text}. {advice}".rstrip(), file=sys.stderr, flush=True)
    finally:  # even if the output is closed
        os._exit(code)


def exit_on_peer_signal(number: int) -> None:
    """Ends this process at once, after another one got a signal."""
    text = "\nstopped with another process, outside its training loop; nothing more was saved"
    print(text, file=sys.stderr, flush=True)
    os._exit(128 + number)


def _enable_keepalive(link: socket.socket) -> None:
    link.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for name, value in (*_KEEP_ALIVE, ("TCP_USER_TIMEOUT", _USER_TIMEOUT_MS)):
        if hasattr(socket, name):  # macOS lacks some
            link.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
