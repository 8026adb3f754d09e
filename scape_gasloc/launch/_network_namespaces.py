"""Gives every worker on this machine its own network: namespaces joined by a bridge, over links of limited speed.

The supervisor uses it inside its private namespaces. The kernel removes these with their last process, and with them every
link, address and hosts file made here. Needs Linux and iproute2.

On kernels without netem, latency is emulated by forwarding frames between pairs of tap devices.
"""

import collections
import contextlib
import ctypes
import fcntl
import os
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import NoReturn

MAX_WORKERS = 250  # addresses 10.77.0.1 to 10.77.0.250
MTU_BYTES = 9000
# A burst is at least two frames, so that one can pass at any rate, and 1 ms of data, so that fast links keep large TCP
# segments intact.
_MIN_BURST_BYTES = 2 * MTU_BYTES
_BURST_SECS = 1e-3
# Holds what several workers send to one at the same time. When it is full, TCP slows down.
_MIN_QUEUE_BYTES = 4_000_000
_QUEUE_SECS = 0.05
_QUEUE_PACKETS = 100_000  # of netem, which counts packets
_TAP_PACKETS = 10_000

# From linux/mount.h and linux/prctl.h.
_MS_BIND, _MS_REC, _MS_PRIVATE, _MNT_DETACH = 0x1000, 0x4000, 0x40000, 2
_PR_SET_PDEATHSIG = 1
_HOSTS = "/etc/hosts"
# From linux/if_tun.h. With the header of virtio and its offloads, TCP's segments pass 64 KB at a time and without checksums.
_TUNSETIFF, _TUNSETOFFLOAD = 0x400454CA, 0x400454D0
_IFF_TAP, _IFF_NO_PI, _IFF_VNET_HDR = 0x0002, 0x1000, 0x4000
_TUN_F_CSUM, _TUN_F_TSO4 = 0x01, 0x02
_FRAME_BYTES = 1 << 17


class NoNetemError(Exception):
    """The kernel cannot delay packets."""


def find_tool(name: str) -> str | None:
    """Finds a program in PATH or in the sbin folders, where iproute2 is installed."""
    return shutil.which(name) or shutil.which(name, path="/usr/sbin:/sbin")


def why_no_namespaces() -> str:
    """Says what this machine lacks for namespaces, or returns "" if they are worth a try."""
    if sys.platform != "linux":
        return "network namespaces are Linux's"
    missing = [name for name in ("unshare", "ip", "tc") if find_tool(name) is None]
    if not missing:
        return ""
    return f"there is no program {' and no '.join(missing)} (packages util-linux and iproute2)"


def namespace_commands() -> list[list[str]]:
    """Returns the `unshare` command prefixes to try: as real root if possible, then in a user namespace."""
    kinds = ["--net", "--mount", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"]
    unshare = find_tool("unshare") or "unshare"
    rootless = [unshare, "--user", "--map-root-user", *kinds]
    return [[unshare, *kinds], rootless] if os.geteuid() == 0 else [rootless]


def address(worker: int) -> str:
    return f"10.77.0.{worker + 1}"


def host_name(worker: int) -> str:
    return f"worker{worker}"


def qdisc_arguments(rate: float | None, latency_secs: float = 0.0) -> list[str]:
    """Returns the arguments of the `tc qdisc replace` calls that limit an interface to `rate` bit/s and delay its packets.

    A `rate` of None removes the limit. netem adds the delay, and a token bucket filter (tbf) below it limits the rate.
    """
    commands = []
    if latency_secs:
        commands.append(f"root handle 1: netem delay {latency_secs * 1e6:.0f}us limit {_QUEUE_PACKETS}")
    parent = "parent 1:1" if latency_secs else "root"
    if rate is not None:
        burst = max(_MIN_BURST_BYTES, round(rate / 8 * _BURST_SECS))
        queue = max(_MIN_QUEUE_BYTES, round(rate / 8 * _QUEUE_SECS))
        commands.append(f"{parent} tbf rate {round(rate)}bit burst {burst} limit {queue}")
    elif not latency_secs:
        commands.append("root noqueue")  # which removes an earlier limit
    else:
        commands.append(f"{parent} pfifo limit {_QUEUE_PACKETS}")  # a plain queue in the limit's place
    return commands


class Links:
    """Creates a network namespace and a shaped link per worker. The caller must already have private namespaces.

    Raises OSError if setup fails, and NoNetemError if a latency needs netem or tap devices and the kernel has neither.
    """

    def __init__(self, workers: int, latency_secs: float = 0.0):
        self._ip, self._tc = (find_tool(name) or name for name in ("ip", "tc"))
        hosts = (f"{address(worker)} {host_name(worker)}\n" for worker in range(workers))
        self._hosts = "127.0.0.1 localhost\n" + "".join(hosts)
        if not os.path.isfile(_HOSTS):
            raise OSError(f"there is no {_HOSTS} that could be replaced")
        self._home_network = os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        self._networks = []
        # An open descriptor keeps each new network alive after this process has left it.
        for _ in range(workers):
            os.unshare(os.CLONE_NEWNET)
            self._networks.append(os.open("/proc/self/ns/net", os.O_RDONLY | os.O_CLOEXEC))
        os.setns(self._home_network, os.CLONE_NEWNET)
        # Each worker's interface net0 is joined to a port of one bridge: by a veth pair, or by a pair of tap devices
        # between which a process forwards the frames, if that has to add the latency.
        commands = [f"link add bridge0 mtu {MTU_BYTES} type bridge", "link set bridge0 up"]
        self._latency_secs = latency_secs
        self._tap_pairs = self._make_tap_pairs() if latency_secs else []
        sizes = f"mtu {MTU_BYTES}" + (f" txqueuelen {_TAP_PACKETS}" if self._tap_pairs else "")
        for worker in range(workers):
            if not self._tap_pairs:
                commands.append(f"link add port{worker} type veth peer name net0 netns {self.path(worker)}")
            commands += [f"link set port{worker} {sizes} master bridge0", f"link set port{worker} up"]
        self._run_batch(self._ip, commands)
        for worker in range(workers):
            with self._in_worker_namespace(worker):
                add_address = f"address add {address(worker)}/24 dev net0"
                self._run_batch(self._ip, [add_address, "link set lo up", f"link set net0 {sizes} up"])
        for worker in range(workers):
            self.set_rate(worker, None)
        self._check_can_enter()

    def _make_tap_pairs(self) -> list[tuple[int, int]]:
        """Creates a pair of tap devices per worker to emulate latency, or none if the kernel has netem."""
        try:  # whether netem works
            self._run_batch(self._tc, ["qdisc add dev lo root netem delay 1ms", "qdisc del dev lo root"])
            return []
        except NoNetemError as error:
            netem_error = error
        pairs = []
        try:
            for worker in range(len(self._networks)):
                with self._in_worker_namespace(worker):
                    tap = _open_tap("net0")
                pairs.append((tap, _open_tap(f"port{worker}")))
        except OSError as error:
            raise NoNetemError(f"tc says: {netem_error}; {error}") from error
        return pairs

    @contextlib.contextmanager
    def starting(self) -> Iterator[None]:
        """Wraps the start of the workers, forking the frame forwarder if needed. It exits with them after each command."""
        pid = os.fork() if self._tap_pairs else None
        if pid == 0:
            try:
                _forward_frames(self._tap_pairs, self._latency_secs)
            finally:
                os._exit(1)
        try:
            yield
        except BaseException:
            if pid:
                os.kill(pid, signal.SIGKILL)
            raise

    def set_rate(self, worker: int, rate: float | None) -> None:
        """Limits a worker to sending and receiving `rate` bit/s each. None disables the limit."""
        # Each end shapes what it sends, so the bridge's end shapes what the worker receives. Only one of them delays.
        down = qdisc_arguments(rate)
        self._run_batch(self._tc, [f"qdisc replace dev port{worker} {line}" for line in down])
        with self._in_worker_namespace(worker):
            up = qdisc_arguments(rate, 0.0 if self._tap_pairs else self._latency_secs)
            self._run_batch(self._tc, [f"qdisc replace dev net0 {line}" for line in up])

    def path(self, worker: int) -> str:
        """Returns the file by which other programs name a worker's network."""
        return f"/proc/{os.getpid()}/fd/{self._networks[worker]}"

    def enter(self, worker: int) -> None:
        """Moves the calling process, a new child, to the worker's network, host name and hosts file."""
        os.setns(self._networks[worker], os.CLONE_NEWNET)
        os.unshare(os.CLONE_NEWUTS | os.CLONE_NEWNS)
        socket.sethostname(host_name(worker))
        _mount("none", "/", None, _MS_REC | _MS_PRIVATE)
        # The file is in its own file system in memory, which needs a folder only for this moment.
        _mount("tmpfs", "/proc", "tmpfs", 0)
        with open("/proc/hosts", "w", encoding="ascii") as file:
            file.write(self._hosts)
        os.chmod("/proc/hosts", 0o644)
        _mount("/proc/hosts", _HOSTS, None, _MS_BIND)
        _call_libc("umount2", b"/proc", _MNT_DETACH)

    def _check_can_enter(self) -> None:
        """Lets a child try `enter`, so that a lack of permission is known before a worker starts."""
        reader, writer = os.pipe()
        pid = os.fork()
        if pid == 0:
            try:
                self.enter(0)
            except OSError as error:
                os.write(writer, str(error).encode())
            os._exit(0)
        os.close(writer)
        with open(reader, encoding="utf-8") as file:
            problem = file.read()
        os.waitpid(pid, 0)
        if problem:
            raise OSError(problem)

    @contextlib.contextmanager
    def _in_worker_namespace(self, worker: int) -> Iterator[None]:
        os.setns(self._networks[worker], os.CLONE_NEWNET)
        try:
            yield
        finally:
            os.setns(self._home_network, os.CLONE_NEWNET)

    def _run_batch(self, tool: str, lines: Sequence[str]) -> None:
        """Runs `ip` or `tc` commands in batch mode."""
        done = subprocess.run(
            [tool, "-batch", "-"], input="\n".join(lines) + "\n", capture_output=True, text=True, timeout=60
        )
        if done.returncode:
            said = done.stderr.strip().splitlines() or [f"exit code {done.returncode}"]
            if any(" netem " in line for line in lines):
                raise NoNetemError(said[0])
            raise OSError(f"{os.path.basename(tool)}: {said[0]}")


def die_with_parent(number: int) -> Callable[[], None]:
    """Returns a function that a new child calls to get signal `number` when the thread that started it ends."""
    prctl = _libc().prctl
    return lambda: prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)


def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _call_libc(name: str, *arguments: int | bytes | None) -> None:
    if getattr(_libc(), name)(*arguments) != 0:
        code = ctypes.get_errno()
        raise OSError(code, f"{name}: {os.strerror(code)}")


def _mount(source: str, target: str, kind: str | None, flags: int) -> None:
    _call_libc("mount", source.encode(), target.encode(), kind.encode() if kind else None, flags, None)


def _open_tap(name: str) -> int:
    """Makes an interface in the current network, which lasts as long as the file that is returned."""
    end = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
    fcntl.ioctl(end, _TUNSETIFF, struct.pack("16sH22x", name.encode(), _IFF_TAP | _IFF_NO_PI | _IFF_VNET_HDR))
    fcntl.ioctl(end, _TUNSETOFFLOAD, _TUN_F_CSUM | _TUN_F_TSO4)
    return end


def _forward_frames(tap_pairs: Sequence[tuple[int, int]], delay_secs: float) -> NoReturn:
    """Forever passes Ethernet frames between the two tap devices of each pair, given as file descriptors.

    Frames from the first of a pair, which are those that a worker sends, are delayed by `delay_secs`.
    """
    with contextlib.suppress(PermissionError):  # Busy workers would otherwise add to the delay.
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    other_end = dict(tap_pairs) | {second: first for first, second in tap_pairs}
    delayed = {first for first, _ in tap_pairs}
    # The delayed frames in order, each as (when it is due, its target, its bytes).
    in_flight: collections.deque[tuple[float, int, bytes]] = collections.deque()
    poller = select.epoll()
    for end in other_end:
        poller.register(end, select.EPOLLIN)
    while True:
        # It waits by `select`, since epoll's own timeout is in whole milliseconds.
        secs_until_due = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        select.select([poller], [], [], secs_until_due)
        for end, _ in poller.poll(0):
            frame = os.read(end, _FRAME_BYTES)
            if end in delayed:
                in_flight.append((time.monotonic() + delay_secs, other_end[end], frame))
            else:
                _write_frame(other_end[end], frame)
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, end, frame = in_flight.popleft()
            _write_frame(end, frame)


def _write_frame(end: int, frame: bytes) -> None:
    with contextlib.suppress(OSError):  # An interface that is down loses it.
        os.write(end, frame)
