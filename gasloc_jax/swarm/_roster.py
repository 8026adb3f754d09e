"""What a member concludes from the statuses alone: its slot, its peers, whose model it takes, and how many steps.

Members with the same statuses reach the same graph, so nobody coordinates. While they have not, as just after a death, a
member may mix a peer's proposal without that peer mixing its own. That moves the mean a little, and costs no round.
"""

import itertools
import math
import statistics
from collections.abc import Callable, Sequence

from gasloc_jax._gossip.graphs import Graph
from gasloc_jax.swarm._status import Status

_SLACK = 0.15  # of a round: a member that would be late by less than this takes all its steps


def free_slot(me: Status, fellows: Sequence[Status]) -> int:
    """Its own slot, unless a senior has that; then the first free one."""
    if not any(other.slot == me.slot and other.seniority < me.seniority for other in fellows):
        return me.slot
    taken = {other.slot for other in fellows}
    return next(slot for slot in itertools.count() if slot not in taken)


def donors(me: Status, fellows: Sequence[Status], lead: int) -> list[Status]:
    """The members whose model this one has to take, the best first; none if it goes on with its own.

    It gives way to whoever is more than `lead` rounds ahead, unless that one is a runaway. Models that have grown apart must
    not be averaged. Among members that are level, the one with far more work counts, and of different origins the senior's.
    """
    ignored = runaways(me, fellows, lead)
    sound = [other for other in fellows if other.phase != "joining" and other not in ignored]
    front = max((other.round for other in sound), default=0)
    level = sorted((x for x in sound if x.round >= max(front, me.round) - lead), key=lambda x: x.seniority)
    if not level:
        return []
    senior, kin = level[0], [x for x in level if x.origin == level[0].origin]
    is_foreign = senior.origin != me.origin and (senior.seniority < me.seniority or not me.origin)
    if front > me.round + lead or is_foreign:
        return kin
    far_more = me.work + 2 * (lead + 1) * (len(fellows) + 1)
    return [x for x in kin if x.origin == me.origin and x.work > far_more]


def _of_one_origin(me: Status, fellows: Sequence[Status]) -> list[Status]:
    return [x for x in fellows if x.phase != "joining" and x.origin == me.origin]


def runaways(me: Status, fellows: Sequence[Status], lead: int) -> list[Status]:
    """Members that are far ahead with less work, as a fast one that was cut off. Only their round is taken over."""
    return [x for x in _of_one_origin(me, fellows) if x.round > me.round + lead and x.work < me.work]


def work_after(me: Status, level: Sequence[Status]) -> int:
    """The work in this member's model with the round that begins, in which all that are level share theirs."""
    size = len(level) + 1
    return max([me.work + size, *(x.work + (me.round - x.round) * size for x in level)])


def in_step(me: Status, fellows: Sequence[Status], lead: int) -> list[Status]:
    """The fellows with whom this member can mix. One that is stopped drops out after `lead` rounds."""
    return [x for x in _of_one_origin(me, fellows) if abs(x.round - me.round) <= lead]


def peers(
    me: Status, level: Sequence[Status], graph_of: Callable[[int], Graph]
) -> list[tuple[Status, float]]:
    """This member's neighbours and their weights, in the round's graph over it and those that are level."""
    order = sorted([me, *level], key=lambda x: (x.slot, x.seniority))
    weights = graph_of(len(order)).matrix()[order.index(me)]
    return [(other, float(w)) for other, w in zip(order, weights, strict=True) if w and other is not me]


def secs_until_first(me: Status, level: Sequence[Status], now: float) -> float:
    """When the first of the others proposes, with some slack; infinite if none has timed a round."""

    def secs_left(other: Status) -> float:
        if other.round < me.round or other.began_at is None:  # it begins now at the earliest
            return (1 + _SLACK) * other.full_secs
        return other.began_at - now + (1 + _SLACK - (other.round - me.round)) * other.full_secs

    return min((secs_left(x) for x in level if x.full_secs > 0 and x.phase == "training"), default=math.inf)


def steps_in_time(me: Status, level: Sequence[Status], most: int, step_secs: float, now: float) -> int:
    """As many steps, from 1 to `most`, as let this member propose when the first of the others does.

    That one rule serves a slower machine, a late start and a lag of whole rounds. The first of all is never hurried.
    """
    if step_secs <= 0:
        return most
    return max(1, math.floor(min(most, secs_until_first(me, level, now) / step_secs)))


def relayed(members: Sequence[Status]) -> list[Status]:
    """Those that do not listen. All that they receive has to go up the link of one that does, or of a relay."""
    return [x for x in members if not x.addresses]


def relay_secs(members: Sequence[Status]) -> float:
    """The shortest round in which that link carries all proposals; 0 if it is not what holds most members up.

    No pairing would spare it. Members that ran ahead of it would lose most proposals, and then steps to catch up with each
    other. One member's own slow link does not count: nobody waits for that.
    """
    times = [x.link_secs for x in relayed(members)]
    if len(times) < max(2, len(members) / 2):
        return 0.0
    return (1 + _SLACK) * statistics.median_low(times)
