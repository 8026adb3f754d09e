"""Runs several workers on this machine, each with its own link of a known speed, as on a cluster.

    with Cluster(4, bandwidth="100mbit") as cluster:
        cluster.start([sys.executable, "scripts/pretrain.py", "--config", "gasloc-demo"])
        exit_code = cluster.wait()

Every worker has its own network, host name and mounts, in namespaces that a bridge joins. `tc` limits what its interface
`net0` sends and receives. The namespaces have no names and no files, so the kernel removes them with their last process. All
processes end with the one that made the Cluster; on plain loopback a process that left its worker's session (setsid) may
stay. Does not import JAX.
"""

import os
import secrets
import signal
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from _scape_common.closing import Closing
from _scape_common.credentials import VARIABLE
from scape_gasloc.launch._bandwidth import format_rate, parse_bandwidth, parse_latency
from scape_gasloc.launch._network_namespaces import MAX_WORKERS, address
from scape_gasloc.launch._output_lines import print_line
from scape_gasloc.launch._supervisor_client import SupervisorClient


class Cluster(Closing):
    """Runs `workers` processes on this machine. It is a context manager, whose `close` ends them.

    If namespaces cannot be made (not Linux, no iproute2, no permission), workers run on plain loopback, which has no
    limits. Then `shaped` is False, and `note` says why.

    Args:
      workers: 1 to 250.
      bandwidth: limit of what each worker sends, and of what it receives, in bit/s or as tc writes it ("100mbit"). None
        disables it.
      links: bandwidths of single workers that differ, as in {3: "10mbit"}.
      latency: one way between any two workers, as "5ms" or in seconds. Needs netem in the kernel, or /dev/net/tun.
      loopback: use plain loopback even if namespaces can be made. In namespaces workers reach only each other, not the
        internet.

    Raises:
      ValueError: an argument is not as above, or a bandwidth or latency cannot be enforced.
    """

    def __init__(
        self,
        workers: int,
        *,
        bandwidth: str | float | None = None,
        links: Mapping[int, str | float] = {},
        latency: str | float | None = None,
        loopback: bool = False,
    ):
        if not 1 <= workers <= MAX_WORKERS:
            raise ValueError(
                f"workers must be in 1..{MAX_WORKERS}, got {workers}. Each is a process on this machine."
            )
        self.workers = workers
        self._check_worker_indices(links)
        common = None if bandwidth is None else parse_bandwidth(bandwidth)
        self.bandwidths: list[float | None] = [common] * workers
        for worker, other in links.items():
            self.bandwidths[worker] = parse_bandwidth(other)
        self.latency_secs = 0.0 if latency is None else parse_latency(latency)
        self.failure = ""
        self._failed_status = 0  # of the worker that `failure` names
        self._starts = 0
        self._running = False
        self._ended = threading.Condition()
        self._code: int | None = None
        self._problem: BaseException | None = None
        self._on_line: Callable[[int, str], None] | None = None
        self._channel = SupervisorClient(
            {"workers": workers, "rates": self.bandwidths, "latency_secs": self.latency_secs}, loopback
        )
        self.shaped = not self._channel.problem
        self.note = self._describe_links(self._channel.problem)
        self._reader = threading.Thread(target=self._event_loop, daemon=True, name="cluster-lines")
        self._reader.start()
        if not self.shaped and (any(self.bandwidths) or self.latency_secs):
            self.close()
            raise self._cannot_shape()

    def start(
        self,
        command: Sequence[str],
        *,
        environment: Mapping[str, str] | Sequence[Mapping[str, str]] = {},
        on_line: Callable[[int, str], None] | None = None,
        takes_input: bool = True,
        grace_secs: float = 10.0,
    ) -> None:
        """Starts `command` in every worker. May be called again over the same links once the last command has ended.

        The first worker that fails ends all: the others get SIGTERM, and SIGKILL `grace_secs` later.

        Args:
          command: program and arguments.
          environment: variables in addition to those of this process, or a list with each worker's. Each worker also gets
            PYTHONUNBUFFERED, and to join the group JAX_COORDINATOR_ADDRESS, JAX_NUM_PROCESSES and JAX_PROCESS_ID, and
            a new SCAPE_SECRET unless `environment` has one.
          on_line: called as on_line(worker, text) from a thread for every line of output and of errors. None prints them
            with a prefix, `[0] `.
          takes_input: whether `send` will be used. Otherwise workers read an empty input.

        Raises:
          ValueError: the command cannot be run, or the last one still runs.
        """
        added = [environment] * self.workers if isinstance(environment, Mapping) else environment
        _validate_command(command, added)
        # In a network of its own no other program has a port, so each start simply takes the next.
        host, port = (address(0), 20_000 + self._starts) if self.shaped else ("127.0.0.1", _free_port())
        group = {"JAX_COORDINATOR_ADDRESS": f"{host}:{port}", "JAX_NUM_PROCESSES": str(self.workers)}
        defaults = {"PYTHONUNBUFFERED": "1", **os.environ, VARIABLE: secrets.token_urlsafe()}
        environments = [
            {**defaults, **variables, **group, "JAX_PROCESS_ID": str(worker)}
            for worker, variables in zip(range(self.workers), added, strict=True)
        ]
        if self._running:
            raise ValueError(
                "the last command must have ended before the next one starts. Wait for it first."
            )
        self._starts += 1
        self._code, self.failure, self._on_line, self._running = None, "", on_line, True
        try:
            self._channel.ask(
                do="start",
                command=list(command),
                folder=os.getcwd(),
                environments=environments,
                takes_input=takes_input,
                grace_secs=grace_secs,
            )
        except RuntimeError:
            self._running = False
            raise
        except ValueError as error:
            self._running = False
            raise ValueError(f"the program {command[0]!r} could not be started: {error}") from None

    def send(self, text: str, worker: int | None = None) -> None:
        """Writes a line to the input of one worker, or of all that have not ended."""
        self._check_worker_indices([] if worker is None else [worker])
        self._channel.ask(do="send", text=text, worker=worker)

    def set_bandwidth(self, bandwidth: str | float | None, worker: int | None = None) -> None:
        """Changes the link of one worker, or of all, before it returns. Raises ValueError on plain loopback."""
        self._check_worker_indices([] if worker is None else [worker])
        rate = None if bandwidth is None else parse_bandwidth(bandwidth)
        if rate and not self.shaped:
            raise self._cannot_shape()
        rates = dict.fromkeys(range(self.workers) if worker is None else [worker], rate)
        self._channel.ask(do="rate", rates=rates)
        for index in rates:
            self.bandwidths[index] = rate

    def signal(self, number: int) -> None:
        """Sends a signal to every worker and what it started. An exit code of 128 + `number` is then no failure."""
        self._channel.ask(do="signal", number=int(number))

    def wait(self, timeout_secs: float | None = None) -> int:
        """Returns the exit code of the command once all workers have ended and all their lines are delivered.

        It is that of the worker that failed first, or 128 + the number of the signal that ended it. Without a failure it is
        that of a worker that ended because of `signal`, or 0. `failure` says in words which worker failed.

        Raises:
          TimeoutError: the command still runs after `timeout_secs`.
          RuntimeError: the supervisor has ended, and with it all workers.
          Exception: what `on_line` raised, after which all workers are ended.
        """
        if not self._running and self._code is None and self._problem is None:
            raise ValueError("there is no command to wait for. Call start first.")
        with self._ended:
            has_ended = self._ended.wait_for(lambda: self._problem or self._code is not None, timeout_secs)
        if not has_ended:
            raise TimeoutError(f"the workers still run after {timeout_secs} s. Wait longer, or close them.")
        if self._problem is not None:
            raise self._problem
        assert self._code is not None
        return self._code

    def close(self) -> None:
        """Ends everything at once. Call `signal` and `wait` first to let the workers finish."""
        self._channel.close()
        if threading.current_thread() is not self._reader:
            self._reader.join(10)

    def _cannot_shape(self) -> ValueError:
        return ValueError(
            f"a bandwidth or latency cannot be enforced, since {self._channel.problem}. It needs network namespaces: Linux, "
            "iproute2, and root or user namespaces. Leave it out to run on plain loopback."
        )

    def _describe_links(self, problem: str) -> str:
        """Returns a line on the workers' links. `problem` says why there are no namespaces, or is empty."""
        if problem:
            return f"{self.workers} workers on plain loopback: links are not shaped since {problem}"
        most_common = max(set(self.bandwidths), key=self.bandwidths.count)
        others = [f"worker {i} {format_rate(x)}" for i, x in enumerate(self.bandwidths) if x != most_common]
        latency = f", {self.latency_secs * 1e3:g} ms one way" if self.latency_secs else ""
        exceptions = f" ({', '.join(others)})" if others else ""
        links = f"{format_rate(most_common)}{exceptions}{latency}"
        return f"{self.workers} workers, each on a link of its own, {links}"

    def _check_worker_indices(self, workers: Sequence[int] | Mapping[int, Any]) -> None:
        for worker in workers:
            if worker not in range(self.workers):
                raise ValueError(
                    f"a worker must be in 0..{self.workers - 1}, got {worker}. Count the workers from 0."
                )

    def _event_loop(self) -> None:
        """Handles the supervisor's events until it is gone. An exception in `on_line` ends all workers."""
        while True:
            message = self._channel.events.get()
            try:
                match message["event"]:
                    case "line" if self._problem is None:
                        self._emit_line(message["worker"], message["stream"], message["text"])
                    case "failed":
                        self._failed_status = message["status"]
                        how = _describe_exit_status(self._failed_status)
                        self.failure = f"worker {message['worker']} {how}"
                        if self._on_line is None:
                            print(f"{self.failure}; ending the others", file=sys.stderr, flush=True)
                    case "exit":
                        self._record_exit(code=message["code"])
                    case "gone":
                        self._record_exit(problem=RuntimeError(message["text"]))
                        return
            except BaseException as error:
                self._record_exit(problem=error)
                self._channel.shut()

    def _emit_line(self, worker: int, stream: int, text: str) -> None:
        if self._on_line is None:
            print_line(worker, stream, text)
        else:
            self._on_line(worker, text)

    def _record_exit(self, code: int | None = None, problem: BaseException | None = None) -> None:
        with self._ended:
            if self._code is None:  # The first outcome counts.
                self._code, self._running = code, False
                self._problem = self._problem or problem
            self._ended.notify_all()


def _validate_command(command: Any, environments: Any) -> None:
    if isinstance(command, (str, bytes)) or not all(isinstance(part, str) for part in command):
        raise ValueError(
            f"command must be a list of strings, got {command!r}. Give the program and each argument by itself."
        )
    if not command:
        raise ValueError("command is empty. Give the program and its arguments.")
    for name, value in (item for environment in environments for item in environment.items()):
        if not (isinstance(name, str) and isinstance(value, str)):
            raise ValueError(
                f"environment must map strings to strings, got {name!r}: {value!r}. Write numbers as text."
            )


def _free_port() -> int:
    with socket.socket() as s:
        s.bind(("127.0.0.1", 0))
        return s.getsockname()[1]


def _describe_exit_status(status: int) -> str:
    """Describes a `subprocess` return code, in which -N means that signal N killed the process."""
    if status - 128 in (signal.SIGINT, signal.SIGTERM):  # a signal from elsewhere asked it to end
        return f"left with exit code {status} ({signal.Signals(status - 128).name})"
    if status >= 0:
        return f"failed with exit code {status}"
    try:
        name = signal.Signals(-status).name
    except ValueError:
        name = f"signal {-status}"
    return f"was ended by {name}"
