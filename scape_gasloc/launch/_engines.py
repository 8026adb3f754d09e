"""Runs a notebook's workers on the engines of an ipyparallel cluster.

Each engine keeps its worker in a child process, and relays its input and output. A process can join JAX only once, and
cannot leave a collective. So engines that were workers themselves could only be restarted by whoever launched them.
"""

import collections
import concurrent.futures
import contextlib
import ipaddress
import os
import secrets
import socket
import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import psutil

from _scape_common.credentials import VARIABLE
from scape_gasloc.launch._cluster import Cluster, _describe_exit_status, _free_port
from scape_gasloc.launch._gpus import divide_gpus, visible_gpus
from scape_gasloc.launch._processes import Processes

_ARRIVAL_SECS, _ANSWER_SECS, _STOP_SECS = 120.0, 60.0, 5.0
_READ_SECS = 0.5  # an engine serves one request at a time, so an interrupt waits this long
_NAME = "_scape_gasloc_relay"  # in an engine's namespace


class _Place(NamedTuple):
    """Describes an engine. `gpus` is empty if it has none, or if the user has chosen its devices."""

    host: str
    address: str
    port: int
    gpus: tuple[str, ...]


class _Failure(NamedTuple):
    """Says what happened to a worker. It is no cause of the group's end if the worker only lost a peer."""

    text: str
    is_cause: bool = True


class _Relay:
    """Lives in an engine. It serves the notebook that started its worker last."""

    def __init__(self) -> None:
        self._owner = ""
        self._processes: Processes | None = None

    def __call__(self, owner: str, method: str, *arguments: Any) -> Any:
        """Serves a request of the notebook `owner`: "describe" the engine, or call a method of the worker's `Processes`.

        For the latter it returns the worker's new lines of output, or None once it has ended, and its failure or None.
        """
        if method == "describe":
            return _describe_engine()
        if method == "start":
            self(self._owner, "close")  # ends the worker of an earlier notebook
            python_arguments, environment = arguments
            self._owner, self._processes = owner, Processes(Cluster(1, loopback=True), [environment])
            arguments = (python_arguments,)
        if owner != self._owner or self._processes is None:
            return None, _Failure("was taken over by another notebook")
        if method != "read":  # Every call reads, below.
            getattr(self._processes, method)(*arguments)
        if method == "close":
            self._processes = None
            return None, None
        lines, status = self._processes.read([0], _READ_SECS), self._processes.failed_status
        if status is None:
            return lines, None
        has_lost_peer = status == os.EX_TEMPFAIL
        return lines, _Failure(_describe_exit_status(status), is_cause=not has_lost_peer)


relay = _Relay()


def _describe_engine() -> _Place:
    """Returns this engine's host name, reachable address, a free port and its GPUs."""
    # Host names often resolve to nothing or to loopback. The address by which the engine reaches its controller works.
    links = [x.laddr.ip for x in psutil.Process().net_connections("tcp4") if x.raddr]
    host = socket.gethostname()
    address = next((x for x in links if not ipaddress.ip_address(x).is_loopback), host)
    has_chosen_devices = os.environ.get("JAX_PLATFORMS") == "cpu" or os.environ.get("JAX_LOCAL_DEVICE_IDS")
    bus_ids = [] if has_chosen_devices else visible_gpus()
    # MIG instances of one GPU have the same bus id, so the variable that selects them is part of the name.
    gpus = [f"{bus_id} {os.environ.get('CUDA_VISIBLE_DEVICES')}" for bus_id in bus_ids]
    return _Place(host, address, _free_port(), tuple(gpus))


def _environments(places: Sequence[_Place]) -> list[Mapping[str, str]]:
    """Returns each engine's environment variables, which divide the GPUs among the engines of a host that see the same
    ones.
    """
    sharers = collections.Counter((x.host, x.gpus) for x in places if x.gpus)
    shares = {(host, gpus): divide_gpus(len(gpus), count, host) for (host, gpus), count in sharers.items()}
    return [shares[x.host, x.gpus].pop(0) if x.gpus else {} for x in places]


class Engines:
    """The processes behind a notebook's group on other hosts, with the methods of `Processes`. See `notebook.attach`."""

    def __init__(self, workers: int | None, connection: Any, coordinator: str | None):
        try:
            import ipyparallel
        except ImportError:
            raise ImportError(
                'attaching needs ipyparallel. In the repository: pip install -c constraints.txt ".[notebook]"'
            ) from None
        self._owns_client = not isinstance(connection, ipyparallel.Client)
        try:
            if self._owns_client:
                connection_file = os.path.expanduser(connection) if connection else connection
                self._client = ipyparallel.Client(connection_file)
            else:
                self._client = connection
        except TimeoutError:
            raise ValueError(
                f"the controller of {connection or 'the default profile'} has ended, or has another key. "
                "docs/notebooks.md shows how to start one."
            ) from None
        self._relay, self._owner = ipyparallel.Reference(_NAME), uuid.uuid4().hex
        self._wanted, self._coordinator = workers, coordinator
        self._ids: list[int] = []  # of the engines, by rank
        self._requests: list[collections.deque[Any]] = []
        self._ended: set[int] = set()
        self.hosts: list[str] = []
        self._environments: dict[int, Mapping[str, str]] = {}  # by engine
        self._failures: list[_Failure] = []
        self.workers = 0

    @property
    def failure(self) -> str:
        """Describes the first failure of a worker, or returns "".

        A worker that only lost a peer is not the cause, so it counts only when no request is open that could name one.
        """
        causes = [x for x in self._failures if x.is_cause]
        failures = causes if causes or any(self._requests) else self._failures
        return failures[0].text if failures else ""

    def start(self, arguments: Sequence[str]) -> None:
        """Ends the last program, and starts Python with these arguments on the engines that are there now."""
        self.stop()
        places = self._find_engines()
        self._ids, self.hosts, self.workers = list(places), [x.host for x in places.values()], len(places)
        self._requests, self._ended, self._failures = [collections.deque() for _ in places], set(), []
        # The GPUs are divided anew only if there is a new engine. A lost one's stay idle, so that the shares stay equal.
        if not places.keys() <= self._environments.keys():
            self._environments = dict(zip(places, _environments(list(places.values())), strict=True))
        first = places[self._ids[0]]
        address = self._coordinator or (first.address if len(set(self.hosts)) > 1 else "127.0.0.1")
        # These flags override a scheduler's variables, which number the engines in another order.
        flags = [f"--coordinator={address}:{first.port}", f"--processes={self.workers}"]
        secret = {VARIABLE: secrets.token_urlsafe()}  # the hosts need not share a home folder
        for rank, number in enumerate(places):
            environment = {**self._environments[number], **secret}
            self._request([rank], "start", [*arguments, *flags, f"--process={rank}"], environment)

    def send(self, text: str) -> None:
        self._request(range(self.workers), "send", text)

    def signal(self, number: int) -> None:
        self._request(range(self.workers), "signal", int(number))

    def read(self, workers: Sequence[int]) -> list[tuple[int, str]] | None:
        """Returns the (rank, line) pairs that have come, or None once all workers have ended."""
        # The reply to any request carries the worker's new lines, so only ranks without an open request need one.
        self._request([x for x in workers if not self._requests[x]], "read")
        oldest = [requests[0] for requests in self._requests if requests]
        if not oldest:
            return None
        concurrent.futures.wait(oldest, timeout=0.1, return_when=concurrent.futures.FIRST_COMPLETED)
        output = []
        for rank, requests in enumerate(self._requests):
            while requests and requests[0].done():
                request = requests.popleft()
                error = request.exception()
                lines, failure = (None, _Failure(f"was lost ({error})")) if error else request.result()
                output += [(rank, line) for _, line in lines or ()]
                if lines is None:
                    self._record_end(rank, failure)
            if requests and requests[0].elapsed > _ANSWER_SECS:
                requests.clear()
                self._record_end(rank, _Failure("cannot be reached"))
        return output

    def stop(self) -> None:
        self._request(range(self.workers), "close", is_final=True)
        closing = [requests[-1] for requests in self._requests if requests]
        _, unanswered = concurrent.futures.wait(closing, _STOP_SECS)
        if unanswered:
            print("The controller or an engine does not answer. Its workers run until that engine ends.")
        self._requests, self.workers = [], 0

    def close(self) -> None:
        self.stop()
        if self._owns_client:
            self._client.close(linger=0)

    def _request(self, ranks: Iterable[int], method: str, *arguments: Any, is_final: bool = False) -> None:
        """Queues a call of `method` on the engines of `ranks`. Workers that have ended get it only if `is_final`."""
        for rank in ranks:
            if self._ids[rank] not in self._client.ids:
                self._record_end(rank, _Failure("was lost with its engine"))
            elif is_final or rank not in self._ended:
                view = self._client[self._ids[rank]]
                self._requests[rank].append(view.apply_async(self._relay, self._owner, method, *arguments))

    def _record_end(self, rank: int, failure: _Failure | None) -> None:
        self._ended.add(rank)
        if failure:
            self._failures.append(
                failure._replace(text=f"worker {rank} on {self.hosts[rank]} {failure.text}")
            )

    def _find_engines(self) -> dict[int, _Place]:
        """Returns the engines by their ids, in the order of the ranks, which are consecutive on each host."""
        is_restart = bool(self._ids)  # It does not wait for an engine that was lost.
        required = 1 if is_restart or self._wanted is None else self._wanted
        if len(self._client.ids) < required:
            print(f"waiting for engines: {len(self._client.ids)} of {required} are there ...", flush=True)
        with contextlib.suppress(TimeoutError):
            self._client.wait_for_engines(required, timeout=_ARRIVAL_SECS, interactive=False)
        ids = self._client.ids[: self._wanted]
        if len(ids) < required:
            raise ValueError(
                f"the cluster has {len(ids)} of {required} engines after {_ARRIVAL_SECS:g} s. See what the others print."
            )
        # The relay is imported there, not sent, so that each engine runs its own installation.
        imports = {x: self._client[x].execute(f"from {__name__} import relay as {_NAME}") for x in ids}
        descriptions = {x: self._client[x].apply_async(self._relay, self._owner, "describe") for x in ids}
        concurrent.futures.wait(descriptions.values(), _ANSWER_SECS)
        if is_restart and not set(ids) <= set(self._client.ids):  # one had frozen, and is now given up
            return self._find_engines()
        for number, request in (*imports.items(), *descriptions.items()):
            problem = request.exception() if request.done() else "it is busy, or the controller has ended"
            if problem:
                raise ValueError(f"engine {number} cannot start a worker: {problem}")
        found = {x: request.result() for x, request in descriptions.items()}
        return dict(sorted(found.items(), key=lambda item: item[1].host))
