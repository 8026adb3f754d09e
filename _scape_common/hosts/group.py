"""Reads from flags and environment variables which group of processes this one belongs to. Starts nothing.

`describe` knows explicit flags, JAX's three variables, and what schedulers set (`launchers`). A scheduler that has started
several tasks but does not say how they reach each other is an error: otherwise each task would train alone.
"""

import dataclasses
import re
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from _scape_common.hosts.launchers import Group, Launcher, detect_launcher, detect_tpu_pod, parse_int

ADDRESS, COUNT, INDEX = _VARIABLES = "JAX_COORDINATOR_ADDRESS", "JAX_NUM_PROCESSES", "JAX_PROCESS_ID"
_FLAGS = "--coordinator", "--processes", "--process"
_HOST = re.compile(r"\[[0-9A-Fa-f:.]+(%\w+)?\]|[^][\s:/@]+")
_NUMERIC = re.compile(r"\[|[0-9.]+:")
_POD_INDEX = "JOB_COMPLETION_INDEX"


@dataclasses.dataclass(frozen=True)
class Flags:
    """Holds the process group flags of the command line. None means that a flag was not given."""

    coordinator: str | None = None
    processes: int | None = None
    process: int | None = None


NO_FLAGS = Flags()


class _Stated(NamedTuple):
    """Holds a value with the name of the flag or variable that gave it."""

    source: str
    value: Any


def describe(environment: Mapping[str, str], flags: Flags = NO_FLAGS) -> Group:
    """Determines this process's rank, the process count and the coordinator's address.

    Three flags together override everything else. Fewer are completed by JAX's variables, and these by the scheduler's.
    Sources that give the same value must agree, except that an address may replace the one derived from a scheduler.
    JAX_LOCAL_DEVICE_IDS, which JAX reads itself, overrides the devices chosen here. A count of 1 without an address makes
    each process train alone.

        >>> describe({"SLURM_JOB_ID": "7", "SLURM_STEP_NODELIST": "n[01-02]", "SLURM_NTASKS": "2", "SLURM_PROCID": "1",
        ...           "SLURM_LOCALID": "0"}).coordinator
        'n01:61447'

    Raises:
      ValueError: the description is incomplete, contradicts itself, or holds text in place of a number.
    """
    given_flags = {n: v for n, v in zip(_FLAGS, dataclasses.astuple(flags), strict=True) if v is not None}
    if len(given_flags) == len(_FLAGS):  # All three together override everything else.
        environment = {}
    variables = {name: environment[name] for name in _VARIABLES if environment.get(name)}
    given_count = parse_int(COUNT, variables.get(COUNT)) if flags.processes is None else flags.processes
    has_address = "--coordinator" in given_flags or ADDRESS in variables
    if given_count == 1 and not flags.process and not has_address:  # It is told to train alone.
        return Group()
    launcher = _try_detect_launcher(environment, is_needed=len(variables) < len(_VARIABLES))
    if not (given_flags or variables or launcher):
        launcher = detect_tpu_pod()
    if not (given_flags or variables or launcher):
        if _POD_INDEX in environment:
            raise ValueError(
                f"a pod of an indexed Job needs {ADDRESS} and {COUNT} to train with the others, got neither. Set both in "
                f"the Job, or {COUNT}=1 to let each pod train alone."
            )
        return Group()
    chosen = _read_sources(flags, environment, launcher)
    address, count, index = chosen
    if address is None or count is None or index is None:
        raise ValueError(_incomplete_group_message(chosen, [*given_flags, *variables], launcher))
    _validate_process_group(address, count, index)
    sources = [name for name, given in (("flags", given_flags), ("JAX's variables", variables)) if given]
    group = Group(source=" and ".join(sources)) if launcher is None else launcher.group
    # Under a scheduler a host's name only says where process 0 runs, while the user's IP address names a network.
    is_scheduled = launcher is not None or _POD_INDEX in environment
    is_from_user = address.source in ("--coordinator", ADDRESS)
    is_by_hand = is_from_user and (not is_scheduled or bool(_NUMERIC.match(address.value)))
    return dataclasses.replace(
        group, count=count.value, index=index.value, coordinator=address.value, is_by_hand=is_by_hand
    )


def _read_sources(
    flags: Flags, environment: Mapping[str, str], launcher: Launcher | None
) -> list[_Stated | None]:
    """Returns the address, the count and the index, or None for each that no source has."""
    addresses = [("--coordinator", flags.coordinator), (ADDRESS, environment.get(ADDRESS) or None)]
    counts = [("--processes", flags.processes), (COUNT, parse_int(COUNT, environment.get(COUNT) or None))]
    indices = [("--process", flags.process), (INDEX, parse_int(INDEX, environment.get(INDEX) or None))]
    if launcher is not None:
        counts.append(launcher.count)
        indices.append(launcher.index)
        if not any(value for _, value in addresses):
            addresses.append(("the address", launcher.address))
    elif all(value is None for _, value in indices):
        indices.append((_POD_INDEX, parse_int(_POD_INDEX, environment.get(_POD_INDEX))))
    return [_consistent_value(addresses), _consistent_value(counts), _consistent_value(indices)]


def _try_detect_launcher(environment: Mapping[str, str], is_needed: bool) -> Launcher | None:
    """Detects the scheduler, ignoring its malformed variables if JAX's own variables replace them."""
    try:
        return detect_launcher(environment)
    except ValueError:
        if is_needed:
            raise
        return None


def _consistent_value(given: Sequence[tuple[str, Any]]) -> _Stated | None:
    """Returns the first (source, value) that is set. Raises ValueError if another source disagrees."""
    stated = [_Stated(name, value) for name, value in given if value is not None]
    if not stated:
        return None
    first, *others = stated
    for name, value in others:
        if value != first.value:
            raise ValueError(
                f"{first.source} and {name} must say the same, got {first.value} and {value}. Unset one of them, or give "
                "--coordinator, --processes and --process, which together override the others."
            )
    return first


def _incomplete_group_message(found: Sequence[Any], given: Sequence[str], launcher: Launcher | None) -> str:
    """Formats the error for a missing coordinator address, process count or rank."""
    if launcher is not None:  # it knows number and index
        mpirun = "mpirun -x " if launcher.group.source == "Open MPI" else ""
        return (
            f"{launcher.group.source} gives no address that all processes know. Pass host and a free port of process 0: "
            f"{mpirun}{ADDRESS}=HOST:PORT, or {COUNT}=1 to let each process train alone."
        )
    names = _FLAGS if given[0] in _FLAGS else _VARIABLES
    missing = [name for name, value in zip(names, found, strict=True) if value is None]
    return (
        f"{', '.join(names)} must all be set for several processes, got no {' and no '.join(missing)}. Set "
        f"{'it' if len(missing) == 1 else 'them'}, or unset {' and '.join(given)} for a single process."
    )


def _validate_process_group(address: _Stated, count: _Stated, index: _Stated) -> None:
    """Raises ValueError for a malformed address or an index out of range."""
    require_address(address.value, f"{address.source} must be the host and a free port of process 0")
    if not 0 <= index.value < count.value:
        raise ValueError(
            f"{index.source} must be in 0..{count.source} - 1 = {count.value - 1}, got {index.value}. Count the "
            "processes from 0."
        )


def require_address(address: str, rule: str) -> None:
    """Raises ValueError, which begins with `rule`, unless the address is HOST:PORT."""
    host, _, port = address.rpartition(":")
    if not _HOST.fullmatch(host) or not port.isdecimal() or not 0 < int(port) < 65536:
        raise ValueError(
            f"{rule}, got {address!r}. Write host:port alone, an IPv6 address in brackets: [::1]:12345."
        )
