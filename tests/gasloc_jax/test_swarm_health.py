"""A member that diverges, collapses or stalls harms nobody else, and both sides are told."""

import jax
import optax
import pytest

import gasloc_jax as gj
from tests.gasloc_jax.members import address, at_once, member, until  # noqa: F401
from tests.gasloc_jax.side_by_side import loss_fn, make_params
from tests.gasloc_jax.test_swarm import MEAN, SYNCHRONOUS, take_over
from tests.helpers import assert_close, long

# ruff: noqa: F811


def near_the_end():
    """Parameters that fit the batches, from which zero is far and much worse."""
    return jax.tree.map(lambda x: x + 10, make_params())


def shifted_loss(params, batch):
    return loss_fn(jax.tree.map(lambda x: x - 10, params), batch)


def pair(member, inner, outer=MEAN):
    steps = (gj.make_local_step(shifted_loss, x) for x in (optax.sgd(0.01), inner))
    ada, eve = (
        member(outer(), step=step, name=name, **SYNCHRONOUS).start(near_the_end())
        for name, step in zip(("ada", "eve"), steps, strict=True)
    )
    ada.sees(eve), eve.sees(ada)
    return ada, eve


def hears_the_steps_of(one, other):
    until(lambda: other.swarm.status.drift in [x.drift for x in one.swarm.members()])


@long
@pytest.mark.parametrize(
    "inner, words",
    [
        (optax.sgd(10.0), "times as far as usual"),
        (optax.adamw(0.01, weight_decay=50.0), "and raised the loss"),
    ],
    ids=["diverges", "collapses"],
)
def test_a_harmful_round_is_left_out_and_the_third_ends_its_member(member, inner, words):
    ada, eve = pair(member, inner)
    for attempt in range(3):
        ada.step(), hears_the_steps_of(eve, ada), eve.step()
        own = ada.params
        at_once(ada.exchange, eve.exchange)
        assert_close(ada.params, own, "params")
        assert words in eve.notes[-1] and eve.notes[-1].startswith("this member is left out")
        if attempt < 2:
            catch_up = lambda: setattr(eve, "state", eve.round.catch_up(eve.state))  # noqa: E731
            ada.sees(eve), eve.sees(ada)
            at_once(catch_up, lambda: (ada.is_asked("state"), ada.train()))
            assert_close(eve.params, ada.params, "exact")
    with pytest.raises(ValueError, match=r"failed 3 times.* It leaves, and the others train on"):
        eve.round.catch_up(eve.state)
    assert any(x.startswith("eve is left out") and words in x for x in ada.notes)


@long
def test_a_member_that_does_not_notice_is_refused_and_told(member):
    """It steps first, so it has nothing to compare with."""
    ada, eve = pair(member, optax.sgd(10.0))
    eve.step(), ada.step()
    own = ada.params
    at_once(ada.exchange, eve.exchange)
    assert_close(ada.params, own, "params")
    assert ada.swarm.last.missed == ("eve",) and ada.notes[-1].startswith("the proposal of eve is refused")
    until(lambda: any(x.objections for x in eve.swarm.members() if x.name == "ada"))
    take = lambda: setattr(eve, "state", eve.round.catch_up(eve.state))  # noqa: E731
    at_once(take, lambda: (ada.is_asked("state"), setattr(ada.swarm, "wait_secs", 0.0), ada.train()))
    assert any("ada refuses its proposal" in x for x in eve.notes)
    assert_close(eve.params, ada.params, "exact")


@long
def test_a_broken_member_is_not_in_the_last_mean(member):
    ada, eve = pair(member, optax.sgd(10.0))
    ada.step(), hears_the_steps_of(eve, ada), eve.step()
    own = ada.params
    at_once(ada.exchange, eve.exchange), ada.sees(eve)
    at_once(ada.finish, eve.finish)
    assert_close([ada.params, eve.params], [own, own], "params")


@long
def test_a_stalled_member_only_follows(member):
    ada, eve = pair(member, optax.sgd(0.0))
    for _ in range(3):
        ada.step(), hears_the_steps_of(eve, ada), eve.step()
        at_once(ada.exchange, eve.exchange)
    assert "steps hardly change its model" in eve.notes[-1]
    for _ in range(2):
        eve.step(), ada.sees(eve), ada.step()
        own = ada.params
        at_once(ada.exchange, eve.exchange)
        assert_close([ada.params, eve.params], [own, own], "params")
    ada.round.catch_up(ada.state)
    assert ada.notes[-1] == "eve is left out: its steps hardly change its model"
    assert not any("of its weight" in x for x in ada.notes + eve.notes)


@long
def test_a_member_with_another_optimizer_and_other_data_counts_fully(member):
    ada, eve = pair(member, optax.adam(0.03), gj.gasloc)
    for _ in range(12):
        at_once(ada.train, eve.train)
        assert [m.swarm.last.on_time + m.swarm.last.limited for m in (ada, eve)] == [("eve",), ("ada",)]


@long
@pytest.mark.parametrize("has_begun", [False, True])
def test_a_model_that_is_brought_counts_or_its_member_is_told(member, has_begun):
    ada = member(name="ada").start()
    ada.train(2 * has_begun)
    bob = member(name="bob", pretrained=True, patience=0.0).start(make_params(1))
    ada.sees(bob)
    take_over(*((bob, ada) if has_begun else (ada, bob)))
    assert_close(ada.params, bob.params, "exact")
    assert any("started from are not used" in x for x in bob.notes) == has_begun
