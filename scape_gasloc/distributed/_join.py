"""Initializes `jax.distributed` under the local launcher, Slurm, Open MPI, Kubernetes or explicit flags.

    count = distributed.join(settings={"density": "0.1"})

All processes meet before JAX starts (`_rendezvous`). So every process that is there names one that is missing or differs,
and no collective can hang at the start. From then on a lost process is named too (`_peers`).
"""

import argparse
import atexit
import contextlib
import ctypes
import ipaddress
import os
import signal
import socket
import sys
import time
from collections import Counter
from collections.abc import Iterable, Mapping

import jax

from scape_gasloc import _compat
from scape_gasloc._shell_commands import quote_path
from scape_gasloc.distributed._consistency import CANNOT_START, UnlikeDevices, collect_facts
from scape_gasloc.distributed._cpu_isa import use_common_instructions
from scape_gasloc.distributed._group import NO_FLAGS, Flags, Group, describe
from scape_gasloc.distributed._host_collectives import broadcast_text
from scape_gasloc.distributed._peer_errors import Missing
from scape_gasloc.distributed._peers import EXIT_CODE, Peers
from scape_gasloc.distributed._rendezvous import rendezvous
from scape_gasloc.distributed._watchdog import AFTER_ALL_SECS

START_TIMEOUT_SECS = 300.0
_CALL_OFF_SECS = 20.0
_peers: Peers | None = None
_joined = Group(), NO_FLAGS
_DETECTION_SECS = 5.0  # within which a loss is known once Python runs again
_ENDING_SECS = 30.0
_kept: list[object] = []  # C calls the handler as long as the process lives


def take_flags(arguments: list[str]) -> tuple[Flags, float, list[str]]:
    """Splits the arguments into the process group flags, the --start-timeout seconds and the rest."""
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False, prog="pretrain.py")
    parser.add_argument("--coordinator", metavar="HOST:PORT")
    parser.add_argument("--processes", type=int)
    parser.add_argument("--process", type=int)
    parser.add_argument("--start-timeout", type=float, default=START_TIMEOUT_SECS)
    parsed, rest = parser.parse_known_args(arguments)
    if not 0 < parsed.start_timeout < float("inf"):
        raise ValueError(
            f"--start-timeout must be positive seconds, got {parsed.start_timeout}. 300 is the default."
        )
    return Flags(parsed.coordinator, parsed.processes, parsed.process), parsed.start_timeout, rest


def join(
    environment: Mapping[str, str] = os.environ,
    flags: Flags = NO_FLAGS,
    *,
    settings: Mapping[str, object] | None = None,
    timeout_secs: float = START_TIMEOUT_SECS,
) -> int:
    """Joins the group that flags and environment describe. Returns its number of processes, or 1 if there is no group.

    Must be called before JAX starts, in the main thread. Waits until all processes are there and have the same `settings`,
    code, versions and kind of GPU. Communicates a few KB.

    Raises:
      ValueError: the description of the group is incomplete (see `describe`), or a process is missing after `timeout_secs`
        (`Missing`) or differs. Then every process that is there raises the same.
    """
    group = describe(environment, flags)
    if group.coordinator is None:
        return 1
    if group.index == 0:
        print(
            f"waiting for {group.count} processes at {group.coordinator} (by {group.source}) ...", flush=True
        )
    links, names = rendezvous(group, collect_facts(settings or {}), timeout_secs)
    global _peers, _joined
    _joined = group, flags
    _peers = Peers(group.index, links, names)
    wait_before_aborts(_peers)
    _initialize_jax_distributed(group, timeout_secs)
    atexit.register(_notify_peers_at_exit)  # runs before JAX's own, which waits for the others
    configure_gloo(links.values())
    use_common_instructions()
    return group.count


def call_off(flags: Flags, problem: str, timeout_secs: float) -> None:
    """In place of `join`, tells the other processes why this one cannot start, so that they do not wait for it."""
    with contextlib.suppress(ValueError):  # which all processes that are there get
        group = describe(os.environ, flags)
        if group.coordinator is not None:
            rendezvous(group, {CANNOT_START: problem}, min(timeout_secs, _CALL_OFF_SECS))


def _notify_peers_at_exit() -> None:
    """Tells the other processes at the end of this one whether it is done or failed."""
    assert _peers is not None
    error = getattr(sys, "last_value", None)  # set where an exception ends a program
    if error is None:
        _peers.close()
    else:
        _peers.fail(f"{type(error).__name__}: {str(error)[:300]}")


def peers() -> Peers | None:
    """Returns the connections to the other processes after `join`, or None for a single process."""
    return _peers


def how_to_rejoin() -> tuple[str, str]:
    """Returns how the processes are started again, in words, and the flags of this one.

    They always give the number of processes, so that a command pasted outside its launcher fails rather than trains alone.
    """
    group, flags = _joined
    values = {
        "--coordinator": flags.coordinator,
        "--processes": jax.process_count(),
        "--process": flags.process,
    }
    how = ", each with its own --process" if flags.process is not None else ""
    if group.coordinator is not None and group.source != "flags":
        how += f", by {group.source} as before"
    return how, " ".join(f"{name} {quote_path(value)}" for name, value in values.items() if value is not None)


def require_same_devices() -> None:
    """Raises ValueError in all processes unless each has as many devices of the same kind.

    Must be called after `join`, and starts JAX's devices. Communicates nothing: JAX has already told each process about all
    devices.
    """
    devices: dict[int, Counter[str]] = {}
    for device in jax.devices():
        devices.setdefault(device.process_index, Counter())[device.device_kind] += 1
    described = {
        index: ", ".join(f"{n} x {kind}" for kind, n in sorted(devices[index].items()))
        for index in sorted(devices)
    }
    others = {index: text for index, text in described.items() if text != described[0]}
    if others:
        jax.distributed.shutdown()  # returns once all processes are here, so that none leaves too early
        index, text = next(iter(others.items()))
        more = f" (and {len(others) - 1} more)" if len(others) > 1 else ""
        raise UnlikeDevices(
            f"all processes must have the same devices, got {described[0]} in process 0 and {text} in process {index}{more}."
            " Give each as many of one kind (JAX_LOCAL_DEVICE_IDS chooses)."
        )


def _initialize_jax_distributed(group: Group, timeout_secs: float) -> None:
    assert group.coordinator is not None
    _exempt_from_proxy(group.coordinator.rpartition(":")[0])
    # JAX waits in one long call, in which Python runs no handlers, and leaves a handler of its own for SIGTERM.
    handlers = {number: signal.signal(number, signal.SIG_DFL) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        jax.distributed.initialize(
            group.coordinator,
            group.count,
            group.index,
            group.local_device_ids,
            cluster_detection_method="deactivate",  # `describe` has decided
            initialization_timeout=max(60, int(timeout_secs)),
            # After 100 s JAX would abort all without naming the lost process. `_peers` and `_watchdog` come first and do.
            heartbeat_timeout_seconds=int(AFTER_ALL_SECS),
        )
    except RuntimeError as error:
        raise Missing(
            f"JAX could not connect its {group.count} processes at {group.coordinator}: "
            f"{str(error).splitlines()[0][:300]}. Start them again."
        ) from error
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)


def _exempt_from_proxy(host: str) -> None:
    """Keeps JAX's service from going through a web proxy that the environment names, where it would time out."""
    if any(name.lower() in ("http_proxy", "https_proxy", "grpc_proxy") for name in os.environ):
        spared = os.environ.get("no_grpc_proxy") or os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
        os.environ["no_grpc_proxy"] = f"{host},{spared}" if spared else host
        jax.config.update("jax_check_proxy_envs", False)  # which warns of exactly this


def wait_before_aborts(peers: Peers) -> None:
    """Delays SIGABRT so that `peers` can report a lost process and exit. Other aborts proceed after 5 s.

    JAX aborts without explanation when rank 0 is lost. `_peers` can name the rank and set the exit code, but it runs in
    Python, which is blocked while the main thread is in a long call such as lowering.
    """

    def handle(number: int) -> None:
        # A process that is done no longer listens; only the loss of process 0 can abort it then.
        if peers.is_closed and peers.index > 0:
            os.write(2, b"error: process 0 was lost at the end of the run\n")
            os._exit(EXIT_CODE)
        if peers.lost.wait(_DETECTION_SECS):
            time.sleep(_ENDING_SECS)  # the thread that found the loss ends this process

    # Python's own handlers run in the main thread, after its call; this one runs in the thread that aborts.
    handler = ctypes.CFUNCTYPE(None, ctypes.c_int)(handle)
    _kept.append(handler)
    ctypes.CDLL(None).signal(int(signal.SIGABRT), handler)


def configure_gloo(links: Iterable[socket.socket]) -> None:
    """Binds gloo to the address that this host used for the rendezvous. All ranks call it before the devices start.

    By default gloo resolves the host name: 127.0.1.1 on Debian, nothing in many containers. The rendezvous address works.
    """
    addresses = [link.getsockname()[0].removeprefix("::ffff:") for link in links]
    if not addresses:
        return
    local = min(addresses, key=_is_loopback)
    # A process that met process 0 on loopback is on its host, where processes of other hosts must reach it too.
    rank_zero = broadcast_text("address", local)
    _compat.set_gloo_address(rank_zero if _is_loopback(local) else local)


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback
