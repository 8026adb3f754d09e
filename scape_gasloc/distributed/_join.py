"""Initializes `jax.distributed` under the local launcher, Slurm, Open MPI, Kubernetes or explicit flags.

    count = distributed.join(settings={"density": "0.1"})

All processes meet before JAX starts (`rendezvous`). So every process that is there names one that is missing or differs,
and no collective can hang at the start. From then on a lost process is named too (`_peers`).
"""

import argparse
import atexit
import contextlib
import ctypes
import os
import signal
import sys
import time
from collections import Counter
from collections.abc import Mapping
from pathlib import Path

import jax

from _scape_common._compat import OUR_LIBRARIES
from _scape_common.hosts.consistency import CANNOT_START, UnlikeDevices, hash_files, installation_facts
from _scape_common.hosts.group import NO_FLAGS, Flags, Group, describe
from _scape_common.hosts.join import START_TIMEOUT_SECS, initialize
from _scape_common.hosts.rendezvous import rendezvous
from scape_gasloc._shell_commands import quote_path
from scape_gasloc.distributed._peers import EXIT_CODE, Peers
from scape_gasloc.distributed._watchdog import AFTER_ALL_SECS

# Each host may keep its token files elsewhere, as in its own home folder. Their checksums are compared later.
_PER_HOST_SETTINGS = ("data.source", "data.cache")
_PACKAGES = ("scape_gasloc", *OUR_LIBRARIES)
_CALL_OFF_SECS = 20.0
_peers: Peers | None = None
_group_and_flags = Group(), NO_FLAGS
_DETECTION_SECS = 5.0  # within which a loss is known once Python runs again
_ENDING_SECS = 30.0
_abort_handlers: list[object] = []  # C calls the handler as long as the process lives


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
    meeting = rendezvous(group, collect_facts(settings or {}), timeout_secs)
    global _peers, _group_and_flags
    _group_and_flags = group, flags
    _peers = Peers(group.index, meeting.links, meeting.names)
    wait_before_aborts(_peers)
    # JAX waits in one long call, in which Python runs no handlers, and leaves a handler of its own for SIGTERM.
    handlers = {number: signal.signal(number, signal.SIG_DFL) for number in (signal.SIGINT, signal.SIGTERM)}
    try:
        # After 100 s JAX would abort all without naming the lost process. `_peers` and `_watchdog` come first and do.
        initialize(group, meeting, timeout_secs, heartbeat_secs=AFTER_ALL_SECS)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    atexit.register(_notify_peers_at_exit)  # runs before JAX's own, which waits for the others
    return group.count


def common_settings(settings: Mapping[str, object]) -> dict[str, str]:
    """Returns the settings that must be the same in all processes, as text."""
    return {name: str(value) for name, value in settings.items() if name not in _PER_HOST_SETTINGS}


def collect_facts(settings: Mapping[str, object]) -> dict[str, str]:
    """Collects this process's settings, code hashes and versions for the rendezvous, without starting JAX's devices."""
    facts = common_settings(settings)
    on_cpu = "cpu" in (jax.config.jax_platforms, facts.get("mesh.platform"))
    command = getattr(sys.modules["__main__"], "__file__", None)
    if command:
        facts["code of the command"] = hash_files(Path(command).parent, [Path(command)])
    return facts | installation_facts(_PACKAGES, on_cpu)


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
    """Returns the two parts of a hint on how to restart the processes: a clause for its sentence, and this process's flags.

    The flags always give --processes, so that a command pasted outside its launcher fails rather than trains alone.
    """
    group, flags = _group_and_flags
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
    _abort_handlers.append(handler)
    ctypes.CDLL(None).signal(int(signal.SIGABRT), handler)
