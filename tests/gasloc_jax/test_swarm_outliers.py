"""Which rounds count as sound, and what a member concludes over time, without a network."""

import dataclasses
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

import gasloc_jax as gj
from gasloc_jax.swarm import _outliers, _roster
from gasloc_jax.swarm._health import Health
from gasloc_jax.swarm._outliers import Drift
from gasloc_jax.swarm._pace import Pace
from gasloc_jax.swarm._status import Objection, Status
from tests.gasloc_jax.test_swarm_roster import status

USUAL = Drift(moved=1.0, size=100.0, shrunk=0.001, steps=10, loss=2.7)
DIVERGED = USUAL._replace(moved=1e4, size=1e4, loss=6e4, rise=2e4)
COLLAPSED = USUAL._replace(moved=3.0, shrunk=0.6, loss=5.5, rise=1.0)
STALLED = USUAL._replace(moved=0.0, shrunk=0.0, rise=0.0)
SOUND = {
    "harder text": USUAL._replace(moved=2.0, loss=7.0),
    "easier text": USUAL._replace(loss=0.1),
    "hurried to one step": USUAL._replace(moved=0.1, steps=1),
    "ten times the steps": USUAL._replace(moved=9.0, steps=100, shrunk=0.01),
    "no loss told": USUAL._replace(loss=None),
}


@pytest.mark.parametrize("kind", SOUND)
def test_sound_rounds_count_fully_both_ways(kind):
    for own, peer in ((USUAL, SOUND[kind]), (SOUND[kind], USUAL)):
        assert _outliers.weigh_proposal(peer, peer.loss, own.moved + peer.moved, [own]) == (1.0, "")
        assert not _outliers.needs_test(own, [peer]) and not _outliers.is_stalled(own, [peer])


@pytest.mark.parametrize("drift, words", [(DIVERGED, "1e+04 times as far"), (COLLAPSED, "by 60%")])
def test_a_harmful_round_is_known_to_its_member_and_hardly_counts(drift, words):
    assert _outliers.needs_test(drift, [USUAL]) and words in _outliers.describe_harm(drift, [USUAL])
    assert _outliers.weigh_proposal(drift, drift.loss, drift.moved, [USUAL]).share < 0.03
    assert not _outliers.describe_harm(USUAL._replace(rise=-0.01), [drift])


def test_a_long_round_that_lowers_its_loss_is_limited_and_not_refused():
    bold = USUAL._replace(moved=40.0, rise=-0.1)
    assert not _outliers.describe_harm(bold, [USUAL])
    assert _outliers.weigh_proposal(bold, bold.loss, 40.0, [USUAL]).share == pytest.approx(0.1)


def test_weights_that_explode_behind_a_normalization_layer_do_not_pull():
    """Early in a run, such a member's loss still falls, and stays near the others'."""
    inflated = DIVERGED._replace(rise=-0.02)
    assert _outliers.weigh_proposal(inflated, 1.02 * USUAL.loss, inflated.moved, [USUAL]).share == 0
    with_easier_text = _outliers.weigh_proposal(inflated, 1.0, inflated.moved, [USUAL])
    assert 0 < with_easier_text.share * inflated.moved < 0.01 * USUAL.moved
    assert not _outliers.is_stalled(USUAL._replace(rise=-0.005), [inflated]), "it would follow that member"


@pytest.mark.parametrize(
    "own, peer",
    [((0.1, 0.1), (0.5, 0.5)), ((0.0, 0.0), (0.5, 0.5)), ((0.2, 20.0), (1.0, 100.0))],
    ids=["starts at zero", "stalled at zero", "shrunk"],
)
def test_a_member_with_a_small_norm_refuses_no_sound_peer_with_harder_text(own, peer):
    own, peer = (USUAL._replace(moved=moved, size=size, rise=-0.02) for moved, size in (own, peer))
    assert _outliers.weigh_proposal(peer, 1.2 * own.loss, peer.size - own.size, [own]).share > 0


def test_a_member_that_stalls_near_zero_follows_a_better_one():
    assert _outliers.is_stalled(STALLED._replace(size=1e-3, loss=3.0), [USUAL])


@given(st.floats(0, 1e30), st.none() | st.floats(0, 1e30), st.sampled_from([None, USUAL, DIVERGED]))
def test_no_proposal_pulls_far_and_only_a_worse_one_is_refused(distance, loss, told):
    """Also one that tells nothing of its round."""
    share, reason = _outliers.weigh_proposal(told, loss, distance, [USUAL])
    assert 0 <= share <= 1 and share * distance <= 18.01 * USUAL.moved and bool(reason) == (share < 1)
    assert share > 0 or loss is None or loss > (1 if told is DIVERGED else 1.5) * USUAL.loss


def test_a_member_leaves_after_three_harmful_rounds_in_a_row():
    health = Health((notes := []).append, lead=3)
    for round in (1, 3, 40, 42):
        assert health.record(round, DIVERGED, [USUAL])
        health.check()
    health.record(44, COLLAPSED, [USUAL])
    with pytest.raises(ValueError, match=r"failed 3 times.* shrank the parameters by 60%.* weight decay"):
        health.check()
    assert notes[0].startswith("this member is left out of round 1: its round moved")


def test_a_stall_is_told_once_and_ends():
    health = Health((notes := []).append, lead=3)
    found = []
    for round, drift in enumerate([STALLED] * 5 + [USUAL]):
        assert not health.record(round, drift, [USUAL])
        found.append(health.is_stalled)
    assert found == [False, False, True, True, True, False] and len(notes) == 1
    assert not _outliers.is_stalled(STALLED._replace(loss=1.0), [USUAL]), "it has converged first"


def test_a_stalled_member_with_easier_text_follows_and_refuses_nobody():
    own, sound = STALLED._replace(moved=1e-4, loss=1.0), USUAL._replace(rise=-0.1)
    assert _outliers.weigh_proposal(sound, sound.loss, sound.moved, [own]).share > 0
    assert _outliers.is_stalled(own, [sound])


def test_a_member_that_got_worse_while_cut_off_knows_it():
    health = Health(print, lead=3)
    health.record(0, USUAL, [USUAL])
    assert not health.has_worsened(is_alone=False)
    found = [(health.record(n, DIVERGED, []), health.has_worsened(is_alone=True))[1] for n in (1, 2, 3)]
    assert found == [False, False, True]


def test_a_status_arrives_whole_or_is_refused():
    added = {"drift": DIVERGED, "trouble": "x", "objections": (Objection("0" * 16, 3, 0.5, "y"),)}
    added |= {"sees": ("ada",), "link_secs": 2.0}
    fields = json.loads(status(1, **added).encode())
    heard = lambda fields: dataclasses.replace(Status.decode(json.dumps(fields).encode()), heard_at=None)  # noqa: E731
    assert heard(fields) == status(1, **added)
    with pytest.raises(ValueError, match="its frozen is missing"):
        heard({name: x for name, x in fields.items() if name != "frozen"})


def test_rounds_last_as_long_as_the_shared_link_needs():
    hub = status(0, addresses=("tcp/127.0.0.1:1",), full_secs=6.0)
    friends = [status(n, link_secs=12.0, full_secs=6.0) for n in (1, 2, 3)]
    pace = Pace(gj.Swarm(note=(notes := []).append), proposal_bytes=10**6)
    pace.record_steps(10, 6.0, was_compiled=False)
    assert pace.begin(hub, friends, 10, now=0.0) == (10, pytest.approx(13.8))
    assert "uploads 3 times its own proposals: with one peer each, 4 Mbit/s" in notes[0]
    assert "rounds now last 14 s" in notes[1] and "take 23 local steps" in notes[1]
    one_is_slow = [friends[0], *(dataclasses.replace(x, link_secs=0.1) for x in friends[1:])]
    assert _roster.relay_secs([hub, *one_is_slow]) < 0.2 and _roster.relay_secs([hub, friends[0]]) == 0
