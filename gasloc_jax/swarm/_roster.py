"""Derives a member's slot, peers, model donors and step count from the members' statuses alone.

Members with the same statuses reach the same graph, so nobody coordinates. While they have not, as just after a death, a
member may mix a peer's proposal without that peer mixing its own. That moves the mean a little, and costs no round.

A slot is a member's place in the graph. A model's origin is a hash of the parameters from which it descends, and its work
the rounds of all members that have gone into it. Members are in sync (`level`) if at most `lead` rounds apart.
"""

import itertools
import math
import statistics
from collections.abc import Callable, Sequence

from gasloc_jax._gossip.graphs import Graph
from gasloc_jax.swarm._status import Status

_SLACK = 0.15  # of a round: a member that would be late by less than this takes all its steps


def free_slot(me: Status, others: Sequence[Status]) -> int:
    """Returns this member's slot, or the first free one if an older member has the same."""
    if not any(other.slot == me.slot and other.seniority < me.seniority for other in others):
        return me.slot
    taken = {other.slot for other in others}
    return next(slot for slot in itertools.count() if slot not in taken)


def donors(me: Status, others: Sequence[Status], lead: int) -> list[Status]:
    """Returns the members from which this one must copy a model, best first, or [] if it keeps its own.

    It gives way to whoever is more than `lead` rounds ahead, unless that one is a runaway. Models that have grown apart must
    not be averaged. Among members in sync, one with far more work wins, and of different origins the oldest member's.
    """
    ignored = runaways(me, others, lead)
    training = [other for other in others if other.phase != "joining" and other not in ignored]
    front = max((other.round for other in training), default=0)
    leading = [x for x in training if x.round >= max(front, me.round) - lead]
    if not leading:
        return []
    leading.sort(key=lambda x: x.seniority)
    senior = leading[0]
    same_origin = [x for x in leading if x.origin == senior.origin]
    is_foreign = senior.origin != me.origin and (senior.seniority < me.seniority or not me.origin)
    if front > me.round + lead or is_foreign:  # it is too far behind, or has a model of another origin
        return same_origin
    # Statuses may be lead + 1 rounds old, so a margin of twice that many rounds' work by all members is allowed.
    work_threshold = me.work + 2 * (lead + 1) * (len(others) + 1)
    return [x for x in same_origin if x.origin == me.origin and x.work > work_threshold]


def _same_origin_peers(me: Status, others: Sequence[Status]) -> list[Status]:
    """Returns the peers that have joined and whose models descend from the same initial parameters."""
    return [x for x in others if x.phase != "joining" and x.origin == me.origin]


def runaways(me: Status, others: Sequence[Status], lead: int) -> list[Status]:
    """Returns members that are many rounds ahead with less total work, such as a fast one that was cut off."""
    return [x for x in _same_origin_peers(me, others) if x.round > me.round + lead and x.work < me.work]


def work_after(me: Status, level: Sequence[Status]) -> int:
    """Returns the number of member-rounds in this member's model, including the round that now begins."""
    size = len(level) + 1
    return max([me.work + size, *(x.work + (me.round - x.round) * size for x in level)])


def in_sync_peers(me: Status, others: Sequence[Status], lead: int) -> list[Status]:
    """Returns the peers within `lead` rounds of this member, with which it can mix."""
    return [x for x in _same_origin_peers(me, others) if abs(x.round - me.round) <= lead]


def peers(
    me: Status, level: Sequence[Status], make_graph: Callable[[int], Graph]
) -> list[tuple[Status, float]]:
    """Returns this member's neighbours and their weights, in the round's graph over the members that are in sync."""
    order = sorted([me, *level], key=lambda x: (x.slot, x.seniority))
    weights = make_graph(len(order)).matrix()[order.index(me)]
    return [(other, float(w)) for other, w in zip(order, weights, strict=True) if w and other is not me]


def secs_until_first(me: Status, in_sync: Sequence[Status], now: float) -> float:
    """Returns the seconds until the first peer proposes, with some slack, or infinity if none has timed a round."""

    def secs_left(other: Status) -> float:
        if other.round < me.round or other.began_at is None:  # it begins now at the earliest
            return (1 + _SLACK) * other.full_secs
        # It proposes one round after `began_at`, and that much earlier for each round that it is ahead of this member.
        return other.began_at - now + (1 + _SLACK - (other.round - me.round)) * other.full_secs

    return min((secs_left(x) for x in in_sync if x.full_secs > 0 and x.phase == "training"), default=math.inf)


def steps_in_time(me: Status, in_sync: Sequence[Status], most: int, step_secs: float, now: float) -> int:
    """Returns the number of steps, from 1 to `most`, with which this member proposes when the first peer does.

    That one rule serves a slower machine, a late start and a lag of whole rounds. The first of all is never hurried.
    """
    if step_secs <= 0:
        return most
    return max(1, math.floor(min(most, secs_until_first(me, in_sync, now) / step_secs)))


def relayed_members(members: Sequence[Status]) -> list[Status]:
    """Returns the members that do not listen, whose traffic passes through a listening member or a relay."""
    return [x for x in members if not x.addresses]


def relay_secs(members: Sequence[Status]) -> float:
    """Returns the shortest round in which the relaying link carries all proposals, or 0 if it is not the bottleneck.

    No pairing would spare it. Members that ran ahead of it would lose most proposals, and then steps to catch up with each
    other. One member's own slow link does not count: nobody waits for that.
    """
    times = [x.link_secs for x in relayed_members(members)]
    if len(times) < max(2, len(members) / 2):
        return 0.0
    return (1 + _SLACK) * statistics.median_low(times)
