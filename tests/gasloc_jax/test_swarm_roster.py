"""What members conclude from statuses and waits, without a network."""

import dataclasses

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

import gasloc_jax as gj
from gasloc_jax.swarm import _roster
from gasloc_jax.swarm._arrivals import deadline_secs
from gasloc_jax.swarm._status import Status


def status(number: int, **fields) -> Status:
    return Status(
        f"{number:016x}", f"m{number}", float(number), **{"phase": "training", "slot": number} | fields
    )


@given(st.lists(st.integers(0, 5), min_size=1, max_size=7), st.integers(0, 1000), st.booleans())
def test_members_that_see_the_same_name_each_other(slots, round, ring):
    """Also while slots are still in dispute."""
    members, topology = (
        [status(i, slot=s) for i, s in enumerate(slots)],
        (gj.random_pairs, gj.random_ring)[ring](),
    )
    matrix = np.zeros((len(members), len(members)))
    for i, me in enumerate(members):
        level = [x for x in reversed(members) if x is not me]
        for peer, weight in _roster.peers(me, level, lambda n: topology.build(n).graph(round)):
            matrix[i, members.index(peer)] = weight
    np.testing.assert_array_equal(matrix, matrix.T)
    assert np.count_nonzero(matrix) >= len(members) - 1 and not matrix.trace()


@given(st.lists(st.integers(0, 2), min_size=1, max_size=8))
def test_disputed_slots_settle(slots):
    members = [status(i, slot=s) for i, s in enumerate(slots)]
    for _ in members:
        free = [_roster.free_slot(me, [x for x in members if x is not me]) for me in members]
        members = [dataclasses.replace(me, slot=slot) for me, slot in zip(members, free, strict=True)]
    assert len({x.slot for x in members}) == len(members) and members[0].slot == slots[0]


@pytest.mark.parametrize(
    "me, others, names",
    [
        ({"round": 7}, [{"round": 10}], []),
        ({"round": 0, "origin": ""}, [{"round": 1, "origin": "x", "since": 99.0}], ["m0"]),
        ({"round": 50, "work": 150}, [{"round": 60, "work": 90}], []),
        ({"round": 60, "work": 90}, [{"round": 61, "work": 150}, {"round": 50, "work": 150}], ["m0"]),
        ({"round": 60, "work": 140}, [{"round": 63, "work": 150}], []),
        ({"round": 6}, [{"round": 9}, {"round": 10}, {"round": 2}], ["m0", "m1"]),
        ({"round": 0}, [{"round": 10, "phase": "joining"}], []),
        ({"round": 10, "origin": "x"}, [{"round": 8}], ["m0"]),
        ({"round": 10, "origin": "x"}, [{"round": 6}], []),
        ({"round": 10, "origin": "x"}, [{"round": 10, "since": 99.0}], []),
    ],
)
def test_conflict_decides_which_member_yields(me, others, names):
    fellows = [dataclasses.replace(status(i), **fields) for i, fields in enumerate(others)]
    assert [x.name for x in _roster.donors(status(9, **me), fellows, lead=3)] == names


@pytest.mark.parametrize(
    "round, began_secs_ago, step_secs, steps",
    [
        (5, 0.1, 0.1, 10),
        (4, 9.0, 0.11, 10),
        (4, 0.9, 0.2, 5),
        (5, 0.6, 0.1, 5),
        (6, 0.0, 0.05, 2),
        (7, 0.0, 0.1, 1),
    ],
    ids=["level", "first", "half as fast", "late", "a round behind", "far behind"],
)
def test_local_steps_fit_the_time_left(round, began_secs_ago, step_secs, steps):
    other = status(0, round=round, full_secs=1.0, began_at=100.0 - began_secs_ago)
    assert _roster.steps_in_time(status(1, round=5), [other], 10, step_secs, 100.0) == steps


@pytest.mark.parametrize(
    "waits, secs",
    [([], 10.0), ([2.0] * 15 + [50.0], 4.0), ([0.0] * 5, 2.5), ([8.0] * 5, 10.0), ([11.0] * 5, 0.0)],
    ids=["unknown", "one outlier", "never waited", "at most", "always late"],
)
def test_deadlines_follow_the_waits(waits, secs):
    assert deadline_secs(waits, 10.0) == secs
