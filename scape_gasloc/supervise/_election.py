"""Decides from the hosts' statuses which of them train together. Hosts are numbered by their place in --hosts.

Two groups never train at once, whatever the network does and however stale a status is: each group is a quorum, any two
quorums share a host, a host has one trainer, and no trainer gets past its start without all others of its group.
"""

import dataclasses
from collections.abc import Collection, Iterable, Mapping, Sequence

from scape_gasloc.checkpoint._common_step import Save

REGROUP_PORT = 0  # no host's real port, so that the group takes whoever announces it for a deserter


@dataclasses.dataclass(frozen=True)
class Group:
    """Holds the hosts that train together, in the order of their ranks, and the `Status.port` that each had then."""

    hosts: list[int]
    ports: list[int]
    resumes: bool


@dataclasses.dataclass(frozen=True)
class Status:
    """Holds what a supervisor tells the others.

    Attributes:
      port: for JAX's service, if it gets rank 0. It is new after each trainer, which tells an old group from a new one.
      has_run: whether its disk has the run's settings.
      save: the newest checkpoint on its disk.
      hears: the hosts whose status it gets, itself included.
      group: the one that it trains in.
      exit_code: of its trainer, if that has ended the run for all.
    """

    port: int
    has_run: bool
    save: Save
    hears: Sequence[int] = ()
    group: Group | None = None
    exit_code: int | None = None

    @property
    def is_regrouping(self) -> bool:
        """Returns whether it asks its group to end their trainers at once, to take in another host."""
        return self.port == REGROUP_PORT


type Statuses = Mapping[int, Status]


def is_quorum(hosts: Collection[int], total: int) -> bool:
    """Returns whether the hosts are a majority, or half with the first one."""
    return 2 * len(hosts) > total or (2 * len(hosts) == total and 0 in hosts)


def next_group(me: int, statuses: Statuses, total: int) -> Group | None:
    """Returns the group in which the idle host `me` should train next, or None if it has to wait.

    If a group is announced already, it joins that one if it is listed and no member has left. Otherwise the lowest of the
    hosts that all hear each other proposes them as a group, if they are enough of the `total`.
    """
    if groups := [status.group for status in statuses.values() if status.group]:
        invitations = (group for group in groups if me in group.hosts and not deserters(group, statuses))
        return next(invitations, None)  # While any group trains, no other is proposed.
    # Take the largest set of hosts that all hear each other.
    hosts = max((connected_with([host], statuses) for host in sorted(statuses)), key=len)
    resumes = any(statuses[host].has_run for host in hosts)
    # A new run waits for all, since a missing host is then more likely a wrong address than a fault.
    is_enough = is_quorum(hosts, total) if resumes else len(hosts) == total
    if not is_enough or me != min(hosts):
        return None
    # The host with the newest checkpoint gets rank 0, and among equals the lowest.
    ranked = sorted(
        hosts, key=lambda host: (statuses[host].save, statuses[host].has_run, -host), reverse=True
    )
    return Group(ranked, [statuses[host].port for host in ranked], resumes)


def deserters(group: Group, statuses: Statuses) -> list[int]:
    """Returns the hosts of a group that are lost, or have gone on to something else."""

    def belongs(status: Status | None, port: int) -> bool:
        # A host takes a new port after each trainer. With the same port and no group, it has yet to start this one's.
        return status is not None and status.port == port and status.group in (group, None)

    return [
        host
        for host, port in zip(group.hosts, group.ports, strict=True)
        if not belongs(statuses.get(host), port)
    ]


def connected_with(hosts: Iterable[int], statuses: Statuses) -> list[int]:
    """Returns `hosts`, and after them each further host that is in contact with all before it, in both directions."""
    found = list(hosts)
    for host, status in sorted(statuses.items()):
        if host not in found and all(x in status.hears and host in statuses[x].hears for x in found):
            found.append(host)
    return found
