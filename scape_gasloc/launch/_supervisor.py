"""Starts, monitors and stops the workers of one machine, in a process that `_supervisor_client` launches.

Both exchange lines of JSON over a socket. If possible, this is the first process of a pid namespace, so that the kernel ends
everything below it when it ends. It ends as soon as the process that started it, in whatever way that ends. It uses only the
standard library, and one thread, since it makes children by fork.

Requests, each of which gets an answer: start, send, rate, signal. Events: line, failed, exit.
"""

import contextlib
import fcntl
import json
import os
import selectors
import signal
import socket
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable
from typing import Any, NoReturn

from scape_gasloc.launch._network_namespaces import Links, NoNetemError, die_with_parent
from scape_gasloc.launch._output_lines import LineSplitter

_CHUNK_BYTES = 1 << 16


class _Worker:
    """Tracks the subprocess and pipes of one worker."""

    def __init__(self, number: int, process: subprocess.Popen):
        self.number, self.process = number, process
        self.code: int | None = None
        self.unsent = b""
        assert process.stdout is not None and process.stderr is not None
        stdout, stderr = process.stdout.fileno(), process.stderr.fileno()
        self.streams = {stdout: (1, LineSplitter()), stderr: (2, LineSplitter())}

    def signal(self, number: int) -> None:
        """Sends a signal to the worker and all that it started in its process group."""
        with contextlib.suppress(ProcessLookupError, PermissionError):  # gone, or on macOS a zombie
            os.killpg(self.process.pid, number)


class Supervisor:
    def __init__(self, control: socket.socket, links: Links | None):
        self._control, self._links = control, links
        self._workers: dict[int, _Worker] = {}  # by process id
        self._failed: _Worker | None = None
        self._forwarded_signals: set[int] = set()
        self._kill_at: float | None = None
        self._grace_secs = 0.0
        self._requests = b""
        self._selector = selectors.DefaultSelector()
        self._selector.register(control, selectors.EVENT_READ, self._read_requests)
        # A child's exit writes to this socket, and so wakes the selector. That takes a handler, even an empty one.
        wake, self._wake_writer = socket.socketpair()
        for end in (wake, self._wake_writer):
            end.setblocking(False)
        signal.signal(signal.SIGCHLD, lambda number, frame: None)
        signal.set_wakeup_fd(self._wake_writer.fileno(), warn_on_full_buffer=False)
        self._selector.register(wake, selectors.EVENT_READ, lambda: self._reap_children(wake))

    def run(self) -> NoReturn:
        while True:
            for key, events in self._selector.select(self._secs_until_kill()):
                self._handle_event(key, events)
            if self._secs_until_kill() == 0:
                self._kill_at = None
                self._signal_workers(signal.SIGKILL)

    def _secs_until_kill(self) -> float | None:
        """Returns what is left of the workers' grace after a failure, or None without one."""
        return None if self._kill_at is None else max(0.0, self._kill_at - time.monotonic())

    def _handle_event(self, key: selectors.SelectorKey, events: int) -> None:
        """Serves a file that the selector reports as ready. Its `key.data` is the worker whose pipe it is, or else a
        handler.
        """
        if self._selector.get_map().get(key.fd) is not key:  # An earlier handler has closed it.
            return
        if not isinstance(key.data, _Worker):
            key.data()
        elif events & selectors.EVENT_WRITE:
            self._write_stdin(key.data)
        else:
            self._forward_output(key.data, key.fd)

    def end(self) -> NoReturn:
        self._signal_workers(signal.SIGKILL)
        os._exit(0)

    def _send_message(self, **message: Any) -> None:
        try:
            self._control.sendall(json.dumps(message).encode() + b"\n")
        except OSError:
            self.end()

    def _read_requests(self) -> None:
        """Reads requests, and calls `_do_NAME` for each {"do": NAME, ...}. A closed connection ends this process."""
        try:
            data = self._control.recv(_CHUNK_BYTES)
        except ConnectionError:
            data = b""
        if not data:
            self.end()
        *lines, self._requests = (self._requests + data).split(b"\n")
        for line in lines:
            try:
                request = json.loads(line)
                getattr(self, f"_do_{request.pop('do')}")(**request)
            except Exception as error:  # a wrong request must not end the workers
                self._send_message(answer="error", text=str(error))
            else:
                self._send_message(answer="done")

    def _do_start(
        self, command: list[str], folder: str, environments: list[dict[str, str]], takes_input: bool, grace_secs: float
    ) -> None:  # fmt: skip
        if self._workers:
            raise ValueError("the last command must have ended before the next one starts. Wait for it.")
        self._failed, self._kill_at, self._grace_secs = None, None, grace_secs
        self._forwarded_signals = set()
        with self._links.starting() if self._links else contextlib.nullcontext():
            self._spawn_workers(command, folder, environments, takes_input)

    def _spawn_workers(
        self, command: list[str], folder: str, environments: list[dict[str, str]], takes_input: bool
    ) -> None:
        """Starts `command` once for each environment, and watches its output. If one cannot start, it kills the others."""
        try:
            for number, environment in enumerate(environments):
                process = subprocess.Popen(
                    command,
                    cwd=folder,
                    env=environment,
                    stdin=subprocess.PIPE if takes_input else subprocess.DEVNULL,
                    stdout=subprocess.PIPE,
                    stderr=subprocess.PIPE,
                    bufsize=0,
                    start_new_session=True,
                    preexec_fn=self._make_preexec_fn(number),
                )
                worker = self._workers[process.pid] = _Worker(number, process)
                for fd in worker.streams:
                    os.set_blocking(fd, False)
                    self._selector.register(fd, selectors.EVENT_READ, worker)
                if process.stdin is not None:
                    os.set_blocking(process.stdin.fileno(), False)
        except Exception:  # Those that have started must not stay without the others.
            for worker in self._workers.values():
                worker.signal(signal.SIGKILL)
                worker.process.wait()
                self._close_pipes(worker)
            self._workers.clear()
            raise

    def _make_preexec_fn(self, number: int) -> Callable[[], None]:
        """Returns what worker `number` runs between fork and exec."""
        set_death_signal = die_with_parent(signal.SIGKILL) if sys.platform == "linux" else None

        def prepare() -> None:
            for caught in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
                signal.signal(caught, signal.SIG_DFL)  # a background job of a shell has SIGINT ignored
            if set_death_signal is not None:
                set_death_signal()
            if self._links is not None:
                self._links.enter(number)

        return prepare

    def _do_send(self, text: str, worker: int | None) -> None:
        for each in self._workers.values():
            if worker in (None, each.number) and each.code is None and each.process.stdin is not None:
                each.unsent += text.encode(errors="surrogateescape") + b"\n"
                self._write_stdin(each)

    def _do_rate(self, rates: dict[str, float | None]) -> None:
        if self._links is not None:
            for worker, rate in rates.items():
                self._links.set_rate(int(worker), rate)

    def _do_signal(self, number: int) -> None:
        self._forwarded_signals.add(number)
        self._signal_workers(number)

    def _signal_workers(self, number: int) -> None:
        for worker in self._workers.values():
            if worker.code is None:
                worker.signal(number)

    def _write_stdin(self, worker: _Worker) -> None:
        """Writes as much of `worker.unsent` as the pipe takes, and watches the pipe while some is left."""
        assert worker.process.stdin is not None
        fd = worker.process.stdin.fileno()
        watched = fd in self._selector.get_map()
        try:
            worker.unsent = worker.unsent[os.write(fd, worker.unsent) :]
        except BlockingIOError:
            pass
        except OSError:  # it reads no more
            worker.unsent = b""
        if worker.unsent and not watched:
            self._selector.register(fd, selectors.EVENT_WRITE, worker)
        elif watched and not worker.unsent:
            self._selector.unregister(fd)

    def _forward_output(self, worker: _Worker, fd: int) -> bool:
        """Passes on what a worker has written. Returns False if there is nothing now."""
        stream, lines = worker.streams[fd]
        try:
            data = os.read(fd, _CHUNK_BYTES)
        except BlockingIOError:
            return False
        for text in lines.feed(data) if data else lines.end():
            self._send_message(event="line", worker=worker.number, stream=stream, text=text)
        if not data:
            self._selector.unregister(fd)
            del worker.streams[fd]
        return bool(data)

    def _reap_children(self, wake: socket.socket) -> None:
        """Collects all children that have ended, after SIGCHLD has written to `wake`, and reports when no worker is left."""
        wake.recv(_CHUNK_BYTES)  # only to empty it
        while True:
            try:
                pid, status = os.waitpid(-1, os.WNOHANG)  # process 1 also gets the orphans of the workers
            except ChildProcessError:
                break
            if pid == 0:  # The other children still run.
                break
            if pid in self._workers:
                self._on_worker_exit(self._workers[pid], os.waitstatus_to_exitcode(status))
        if self._workers and all(worker.code is not None for worker in self._workers.values()):
            self._on_all_exited()

    def _on_worker_exit(self, worker: _Worker, status: int) -> None:
        """Forwards a worker's last output. If it is the first to fail, sends SIGTERM to the others and schedules SIGKILL."""
        worker.process.returncode = status  # Popen did not reap it, and would take it for running.
        worker.code = code = status if status >= 0 else 128 - status  # as a shell reports a signal
        worker.signal(signal.SIGKILL)  # This ends the children that it has left behind.
        self._forward_last_output(worker)
        self._close_pipes(worker)
        # Ending by a signal that was sent to all is no failure. A second one would disturb those that still save.
        was_asked_to_stop = code - 128 in self._forwarded_signals
        if code != 0 and not was_asked_to_stop and self._failed is None:
            self._failed = worker
            self._send_message(event="failed", worker=worker.number, status=status)
            self._signal_workers(signal.SIGTERM)
            self._kill_at = time.monotonic() + self._grace_secs

    def _forward_last_output(self, worker: _Worker) -> None:
        """Passes on what is in an ended worker's pipes now. A daemon that it has started may write on without end."""
        for fd in list(worker.streams):
            for _ in range(_bytes_in_pipe(fd) // _CHUNK_BYTES + 1):
                has_read = self._forward_output(worker, fd)
                if not has_read:
                    break
            # Another process holds the pipe open, so its last line is still unfinished.
            if fd in worker.streams:
                stream, lines = worker.streams[fd]
                for text in lines.end():
                    self._send_message(event="line", worker=worker.number, stream=stream, text=text)

    def _close_pipes(self, worker: _Worker) -> None:
        process = worker.process
        for pipe in (process.stdin, process.stdout, process.stderr):
            if pipe is not None:
                if pipe.fileno() in self._selector.get_map():
                    self._selector.unregister(pipe.fileno())
                pipe.close()
        worker.streams.clear()

    def _on_all_exited(self) -> None:
        """Reports the command's exit code. In a pid namespace of its own, it first kills what the workers left running."""
        if os.getpid() == 1:
            with contextlib.suppress(ProcessLookupError):
                os.kill(-1, signal.SIGKILL)  # everything in this pid namespace except process 1
        codes = [worker.code for worker in sorted(self._workers.values(), key=lambda worker: worker.number)]
        # Without a failure, a code other than 0 comes from a signal that was passed on.
        code = self._failed.code if self._failed else next((code for code in codes if code), 0)
        self._workers.clear()
        self._kill_at = None
        self._send_message(event="exit", code=code)


def _bytes_in_pipe(fd: int) -> int:
    return struct.unpack("i", fcntl.ioctl(fd, termios.FIONREAD, bytes(4)))[0]


def main() -> NoReturn:
    """Sets up the links that the JSON in the first argument describes, reports the outcome, and serves requests."""
    setting = json.loads(sys.argv[1])
    # The thread that started this process may have blocked some.
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    control = socket.socket(fileno=setting["control"])
    control.set_inheritable(False)
    ready: dict[str, Any] = {"answer": "done"}
    links = None
    try:
        if setting["namespaces"]:
            links = Links(setting["workers"], setting["latency_secs"])
            for worker, rate in enumerate(setting["rates"]):
                if rate is not None:
                    links.set_rate(worker, rate)
    except NoNetemError as error:
        ready = {"answer": "netem", "text": str(error)}
    except (OSError, subprocess.SubprocessError) as error:
        ready = {"answer": "error", "text": str(error)}
    control.sendall(json.dumps(ready).encode() + b"\n")
    if ready["answer"] != "done":
        sys.exit(1)
    Supervisor(control, links).run()


if __name__ == "__main__":
    main()
