"""The simulated time of a run, against times worked out by hand. A link of 8 Mbit/s carries 1 MB a second."""

import pytest

from scape_gasloc.config import preset, update
from scape_gasloc.train._link_clock import SIMULATED, LinkClock

MB = 1e6
ROUNDS = {"outer.name": "gasloc", "mesh.worker": 4, "mesh.data": 1, "outer.local_steps": 10}
ONE_SLOW = {"link.bandwidth": ["8mbit", "8mbit", "8mbit", "0.8mbit"]}


def clock(changes, totals=None):
    config = update(preset("tiny"), {"link.bandwidth": "8mbit", "link.step_secs": 0.5} | changes)
    return LinkClock(config, 4, 0, {} if totals is None else totals)


@pytest.mark.parametrize(
    ("changes", "steps", "secs"),
    [
        ({}, 1, 0.5 + 3),
        ({"link.latency": "100ms"}, 1, 0.5 + 3 + 6 * 0.1),
        (ONE_SLOW, 1, 0.5 + 30),
        ({"mesh.data": 1}, 1, 0.5),
        (ROUNDS | {"link.latency": "100ms"}, 10, 5 + 3 + 0.1),
        (ROUNDS | {"outer.name": "diloco", "outer.delay": 4}, 10, 3 + 6 * 0.5),
        (ROUNDS | {"outer.name": "diloco", "outer.delay": 8}, 10, 5),
        (ROUNDS | {"outer.delay": 8}, 10, 5 + 3),  # no delay hides an exchange with random peers
        (ROUNDS | {"outer.name": "diloco"}, [2, 10, 2, 2], 5 + 3),
    ],
)
def test_simulated_time_matches_hand_calculation(changes, steps, secs):
    assert clock(changes).add(steps, 3 * MB, None)[SIMULATED] == pytest.approx(secs)


def test_gossip_waits_for_peers_only():
    """One of the other three takes ten steps. They delay the slow link only if that worker is its peer."""
    steps = ([10, 2, 2, 2], [2, 10, 2, 2], [2, 2, 10, 2])
    found = [clock(ROUNDS | ONE_SLOW).add(counts, MB, None)[SIMULATED] for counts in steps]
    assert sorted(found) == pytest.approx([11, 11, 15])


def test_measured_time_is_shared_by_the_workers_of_a_device_and_leaves_out_compilations():
    totals = {SIMULATED: 100.0}
    measuring = clock({"link.step_secs": 0.0}, totals)
    assert measuring.add(1, MB, None) == pytest.approx({SIMULATED: 101})  # its bytes count at once
    for secs in (60.0, 2.0, 2.0, 2.0):
        measuring.add(1, MB, secs)
    assert totals[SIMULATED] == pytest.approx(100 + 5 * (0.5 + 1))


@pytest.mark.parametrize(
    "changes",
    [
        {"link.bandwidth": "fast"},
        {"link.bandwidth": ["1mbit"] * 3},
        {"link.bandwidth": ""},
        {"link.latency": "5"},
    ],
    ids=str,
)
def test_wrong_links_are_named(changes):
    with pytest.raises(ValueError, match=next(iter(changes))):
        clock(changes)
