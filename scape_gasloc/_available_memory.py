"""The memory that this process may still take: what the machine or GPU has free, within the limits of control groups.

Linux' control groups are those of a container, of a Slurm job, or of systemd. A group lies in others, and each may have a
limit. What a group uses includes files that are kept in memory for later reads, which the kernel gives back when needed.
"""

import dataclasses
import os
from pathlib import Path

import jax

_GROUPS, _OWN_GROUPS = Path("/sys/fs/cgroup"), Path("/proc/self/cgroup")


def available_bytes() -> int:
    """Free memory of the machine, or less by limits of control groups."""
    free = room_in_groups()
    try:
        for line in Path("/proc/meminfo").read_text().splitlines():
            if line.startswith("MemAvailable:"):
                free.append(int(line.split()[1]) * 1024)
    except OSError:  # not Linux: take all memory of the machine
        free.append(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"))
    return min(free)


def device_bytes() -> int | None:
    """Memory that JAX may take on one device; None if the device does not say."""
    return (jax.local_devices()[0].memory_stats() or {}).get("bytes_limit")


@dataclasses.dataclass(frozen=True)
class _Files:
    """Names of a control group's files, and of the counts in memory.stat of files kept in memory."""

    limit: str
    used: str
    cached: tuple[str, str]


_VERSION_2 = _Files("memory.max", "memory.current", ("inactive_file", "active_file"))
_VERSION_1 = _Files(
    "memory.limit_in_bytes", "memory.usage_in_bytes", ("total_inactive_file", "total_active_file")
)


def room_in_groups(mounted: Path = _GROUPS, own: Path = _OWN_GROUPS) -> list[int]:
    """Bytes left in each control group of this process that has a limit; empty outside Linux."""
    try:
        lines = own.read_text().splitlines()
    except OSError:
        return []
    rooms = []
    for line in lines:  # number:controllers:path, with neither number nor controllers in version 2
        _, controllers, path = line.split(":", 2)
        if controllers and "memory" not in controllers.split(","):
            continue
        top, files = (mounted / "memory", _VERSION_1) if controllers else (mounted, _VERSION_2)
        # A container may see the path as its host does, while its own group is mounted at the top.
        group = Path(path.strip("/"))
        rooms += [_room(top / folder, files) for folder in (group, *group.parents)]
    return [room for room in rooms if room is not None]


def _room(group: Path, files: _Files) -> int | None:
    """Bytes left in one group; None if it does not exist or has no limit."""
    try:
        limit, used = ((group / name).read_text().strip() for name in (files.limit, files.used))
        if limit == "max":
            return None
        counts = dict(line.split() for line in (group / "memory.stat").read_text().splitlines())
        return max(0, int(limit) - int(used) + sum(int(counts.get(name, 0)) for name in files.cached))
    except (OSError, ValueError):
        return None
