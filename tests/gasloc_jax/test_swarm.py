"""A swarm is GASLoC while nobody is missing, and goes on when somebody is."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
import scape_jax
from gasloc_jax.swarm import _membership
from gasloc_jax.swarm._access import free_address
from tests.gasloc_jax.members import LONG_SECS, STEP, H, address, at_once, member, until  # noqa: F401
from tests.gasloc_jax.side_by_side import loss_fn, make_batches, make_params, on_host
from tests.helpers import assert_close, long, marked_long

# ruff: noqa: F811
SYNCHRONOUS = {"wait_secs": LONG_SECS, "max_age": 8}
MEAN = functools.partial(gj.gasloc, optax.sgd(1.0))  # whose new parameters are the mixed proposals
# Name -> members, the outer optimizer's arguments, options of the round.
CASES = {
    "int8, fragments": (2, {"payload_dtype": "int8"}, {"fragments": 2}),
    "bfloat16 in pairs, one alone": (3, {"payload_dtype": "bfloat16"}, {}),
    "spice in int8": (2, {"payload_density": 0.003, "payload_dtype": "int8"}, {}),
    "complete, two": (2, {"topology": gj.complete()}, {}),
    "complete": (3, {"topology": gj.complete()}, {}),
    "rings in int8": (4, {"topology": gj.random_ring(3), "payload_dtype": "int8"}, {}),
    "in turn, fragments": (4, {"topology": gj.exponential()}, {"fragments": 3}),
    "spice on a ring": (3, {"topology": gj.ring(), "payload_density": 0.003}, {}),
    "spice, one alone": (3, {"payload_density": 0.003}, {}),
}


def minus(a, b):
    return jax.tree.map(np.subtract, a, b)


def pair(member, outer=MEAN, **settings):
    a, b = (member(outer(), name=name, **settings).start() for name in "ab")
    a.sees(b), b.sees(a)
    return a, b


def take_over(joiner, donor):
    """One round of the joiner, and the round of the donor at whose end it hands over."""
    at_once(joiner.train, lambda: (donor.is_asked("state"), donor.train()))


@pytest.mark.parametrize("case", marked_long(CASES, *list(CASES)[4:]))
def test_complete_swarm_matches_make_round(member, case):
    count, arguments, options = CASES[case]
    ordinary = gj.make_round(STEP, gj.gasloc(axis_name="worker", **arguments), count, **options)
    state = ordinary.init(make_params())
    for round in range(4):
        state, _ = ordinary(state, jax.tree.map(lambda x: x[:count], make_batches(8, H, seed=round)), H)
    members = [
        member(gj.gasloc(**arguments), options, slot=i, wait_for=count, **SYNCHRONOUS) for i in range(count)
    ]
    at_once(*(lambda m=m: m.start().train(4) for m in members))
    for i, m in enumerate(members):
        assert_close(m.params, on_host(ordinary.worker_params(state, i)), "params", terms=4)
    assert sum(m.swarm.status.bytes_received for m in members) % members[0].round._codec.form.size == 0

    at_once(*(m.finish for m in members))
    assert_close(members[0].params, on_host(ordinary.mean_params(state)), "params", terms=4)
    assert_close(members[0].params, members[-1].params, "exact")


def test_bytes_match_the_closed_form(member):
    outer = functools.partial(gj.gasloc, payload_dtype="int8")
    a, b = pair(member, outer, **SYNCHRONOUS)
    at_once(lambda: a.train(3), lambda: b.train(3))
    closed = outer().bytes_per_round(make_params(), 2)
    assert a.metrics["wire_bytes"] == a.round.wire_bytes(make_params()) == closed
    until(lambda: a.swarm.status.bytes_sent == a.swarm.status.bytes_received == 3 * closed)


def test_a_late_proposal_is_mixed_as_a_difference_of_its_round(member):
    a, b = pair(member, patience=0.0)
    a.step(), b.step()
    first_a, first_b = a.params, b.params
    a.exchange()
    assert a.swarm.last.on_time == () and a.swarm.last.missed == ()
    assert_close(a.params, first_a, "params")
    b.has_received(), b.exchange()
    assert b.swarm.last.on_time == ("a",)
    assert_close(b.params, jax.tree.map(lambda x, y: (x + y) / 2, first_a, first_b), "params")

    a.has_received(), a.step()
    second = a.params
    a.exchange()
    assert a.swarm.last.late == ("b",)
    assert_close(
        a.params, jax.tree.map(lambda y, d: y + 0.9 * d / 2, second, minus(first_b, first_a)), "params"
    )


def test_a_silent_peer_is_given_up_and_then_left_out(member):
    a, _ = pair(member, patience=0.0, max_age=1)
    missed = []
    for _ in range(6):
        a.train()
        missed.append(a.swarm.last.missed)
    assert missed == [(), ("b",), ("b",), ("b",), (), ()]


def test_mean_is_over_the_peers_that_answered(member):
    a, b, c = (member(MEAN(gj.ring()), name=name, **SYNCHRONOUS).start() for name in "abc")
    a.sees(b, c), b.sees(a, c)
    a.step(), b.step()
    mean = jax.tree.map(lambda x, y: (x + y) / 2, a.params, b.params)
    c.swarm.close()
    at_once(a.exchange, b.exchange)
    assert (a.swarm.last.on_time, a.swarm.last.missed) == (("b",), ("c",))
    assert a.swarm.last.wait_secs < LONG_SECS
    assert_close(a.params, mean, "params")
    a.sees(b), a.step()
    assert "c is gone" in a.notes


@pytest.mark.sampled
@pytest.mark.parametrize("rounds, seed, fragments", [(2, 0, 2), (0, 1, 1)], ids=["ahead", "other parameters"])
def test_a_joiner_takes_parameters_and_momentum(member, rounds, seed, fragments):
    a = member(None, {"fragments": fragments}, name="a").start()
    a.train(rounds)
    b = member(None, {"fragments": fragments}).start(make_params(seed))
    assert (b.swarm.status.phase, b.swarm.slot) == ("joining", 1)
    take_over(b, a)
    assert b.swarm.round == a.swarm.round == rounds + 1 and b.metrics["local_steps"] == 1
    learned = lambda m: on_host((m.state.params, m.state.anchor, m.state.outer.outer, m.state.round))  # noqa: E731
    assert_close(learned(b), learned(a), "exact")
    assert any(np.any(x) for x in jax.tree.leaves(b.state.outer.outer))
    assert f"took the model of a after round {rounds + 1}" in b.notes


def guest_of(member, monkeypatch, *arguments):
    """A host, and a joiner whose model took three rounds to arrive."""
    host = member(*arguments, name="a", max_age=0, patience=0.0).start()
    host.train(3)
    guest = member(*arguments, max_age=0, wait_secs=LONG_SECS).start()
    received = guest.round._member._await_reply

    def slowly(request):
        host.is_asked("state"), host.train(4), guest.sees(host)
        return received(request)

    with monkeypatch.context() as patch:
        patch.setattr(guest.round._member, "_await_reply", slowly)
        guest.train()
    assert guest.swarm.round == 6
    return host, guest


@long
def test_a_model_that_aged_on_its_way_is_replaced_before_it_is_offered(member, monkeypatch):
    host, guest = guest_of(member, monkeypatch, MEAN())
    guest.step()
    assert guest.swarm.status.phase == "joining"
    guest.exchange()
    assert_close(guest.params, host.params, "params")
    guest.step()
    assert guest.swarm.status.phase == "training"


@long
@pytest.mark.parametrize(
    "density, fragments, rounds", [(None, 3, 3), (0.25, 1, 4)], ids=["fragments", "spice"]
)
def test_a_guest_stays_until_it_has_had_all_and_does_not_run_ahead(
    member, monkeypatch, density, fragments, rounds
):
    host, guest = guest_of(member, monkeypatch, MEAN(payload_density=density), {"fragments": fragments})
    guest.swarm.wait_secs = 0.0
    guest.train()
    for _ in range(rounds - 1):
        guest.step()
        assert guest.swarm.status.phase == "joining"
        at_once(guest.exchange, lambda: (host.is_asked("proposal"), host.train()))
        assert guest.swarm.last.on_time == ("a",)
    guest.step()
    assert guest.swarm.status.phase == "training"


@long
def test_a_member_whose_model_is_refused_holds_nobody_up(member):
    bad = member(name="bad").start()
    bad.train(5)
    bad.state = bad.state._replace(params=jax.tree.map(lambda x: x + 1e30, bad.state.params))
    good = member().start()
    take_over(good, bad)
    assert "the state of bad is refused" in good.notes[-2]
    good.train()
    assert good.metrics["local_steps"] == H and good.swarm.status.phase == "training"


@long
def test_the_last_mean_waits_for_a_member_that_lags(member):
    a, b = pair(member, patience=0.0)
    b.train(), a.train(4), a.sees(b)
    at_once(lambda: a.finish(4), lambda: (b.is_asked("final"), b.finish(4)))
    assert_close(a.params, b.params, "exact")
    assert a.notes[-1] == b.notes[-1] == "the last model is the mean of a, b"


@long
def test_a_fast_member_that_was_cut_off_does_not_replace_the_swarms_model(member, monkeypatch):
    a, b, c = (member(name=name, patience=0.0, max_age=0).start() for name in "abc")
    with monkeypatch.context() as cut:
        for one, seen in ((a, "b"), (b, "a"), (c, "")):
            network = one.swarm._presence._network
            cut.setattr(
                network, "others", lambda f=network.others, seen=seen: [x for x in f() if x.name == seen]
            )
        c.train(28)
        for _ in range(24):
            a.sees(b), a.train(), b.sees(a), b.train()
    a.sees(b, c)
    before = a.params
    a.state = a.round.catch_up(a.state)
    assert a.swarm.round == int(a.state.round[0]) == 27 and "c is ahead with less work" in a.notes[-1]
    assert_close(a.params, before, "exact")
    c.sees(a, b), take_over(c, a)
    assert_close(c.params, a.params, "exact")


@long
def test_a_restored_state_continues_alone_or_leads(member):
    ordinary = gj.make_round(STEP, gj.gasloc(), 1)
    state = ordinary.init(make_params())
    for _ in range(5):
        state, _ = ordinary(state, make_batches(1, H), H)
    seat = str(free_address())
    old = member(join=[seat], listen=str(free_address()), name="old", join_secs=0.1)
    old.round.abstract_state(make_params())
    old.state = old.round.join(state)
    assert old.swarm.round == 5 and "training alone" in old.notes[0]
    new = member(join=seat).start()
    new.sees(old)
    take_over(new, old)
    assert_close(new.params, old.params, "exact")


def test_a_member_that_comes_back_at_once_keeps_its_model(member):
    a, b = pair(member, **SYNCHRONOUS)
    at_once(lambda: a.train(3), lambda: b.train(3))
    b.swarm.close()
    assert b.swarm.lineage == a.swarm.lineage == {"origin": a.swarm.status.origin, "work": 6}
    b.round.join(b.state)
    assert b.swarm.status.phase == "training" and b.swarm.status.work == 6
    b.swarm.close()
    b.swarm.lineage = None
    b.round.join(b.state)
    assert b.swarm.status.phase == "joining"


@long
def test_a_guest_at_the_end_takes_the_others_mean(member, monkeypatch):
    host, guest = guest_of(member, monkeypatch, MEAN(), {"fragments": 3})
    host.sees(guest)
    at_once(
        lambda: host.finish(7),
        lambda: (until(lambda: guest.swarm.members()[0].phase == "leaving"), guest.finish(7)),
    )
    assert_close(guest.params, host.params, "exact")


# Members that pass no addresses on stay apart in one of four attempts.
@long
@pytest.mark.parametrize(
    "attempt", [*range(6), *(pytest.param(x, marks=pytest.mark.weekly) for x in range(6, 30))]
)
def test_members_that_start_at_once_all_connect(member, attempt):
    member().start()
    members = at_once(*(member().start for _ in range(3)))
    until(lambda: all(len(m.swarm.members()) == 4 for m in members))


def test_members_find_each_other_after_the_first_has_gone(member):
    a, b, c = (member().start() for _ in range(3))
    b.sees(a, c)
    a.swarm.close()
    b.sees(c)
    d = member().start()  # takes the first one's address
    d.sees(b, c)


@long
def test_a_member_that_lost_everybody_looks_where_it_knew_them(member):
    a, b, c = (member().start() for _ in range(3))
    b.sees(a, c)
    network = b.swarm._presence._network
    until(lambda: len(network._known) == 2)
    a.swarm.close()
    network._close_session()
    b.sees(c)


@long
def test_members_that_cannot_listen_meet_through_one_that_does(member, monkeypatch):
    """As behind two home routers."""
    monkeypatch.setattr(_membership, "free_address", lambda: None)
    start = lambda name: member(MEAN(gj.complete()), name=name, **SYNCHRONOUS).start()  # noqa: E731
    a, b, c = map(start, "abc")
    a.sees(b, c), b.sees(a, c), c.sees(a, b)
    at_once(a.train, b.train, c.train)
    assert b.swarm.status.addresses == () and sorted(b.swarm.last.on_time) == ["a", "c"]
    assert_close(b.params, c.params, "params")
    a.swarm.close()
    b.sees()
    again = start("a")
    b.sees(again, c)


@long
def test_a_slower_member_takes_fewer_steps(member):
    fast = member(round_secs=0.0, adapt=True).start()
    slow = member(round_secs=1.0, adapt=True, patience=0.0).start()
    fast.sees(slow), fast.train(2), slow.train(2), fast.train(), slow.sees(fast), slow.train()
    assert (fast.metrics["local_steps"], slow.metrics["local_steps"]) == (H, 1)


@long
@pytest.mark.parametrize("inside", ["shared workers", "scape in islands"])
def test_a_member_of_several_workers_offers_their_mean(member, inside):
    step, mesh = STEP, gj.shared_mesh({"worker": 2}, jax.devices()[1:2])
    if inside == "scape in islands":
        step = gj.make_local_step(loss_fn, scape_jax.scape(0.1, 0.5, axis_name="data"))
        mesh = gj.make_mesh(2, 2, jax.devices()[4:])
    many = member(MEAN(axis_name="worker"), step=step, workers=mesh, **SYNCHRONOUS).start()
    one = member(MEAN(), **SYNCHRONOUS).start()
    many.sees(one), many.step(), one.step()
    mean = jax.tree.map(lambda x, y: (x + y) / 2, many.params, one.params)
    at_once(many.exchange, one.exchange)
    assert_close([many.params, one.params], [mean, mean], "params")


@long
def test_an_onlooker_gets_the_mean_model(member, address):
    a, b = pair(member, about={"model": "toy"}, patience=0.0)
    with gj.Onlooker(address) as onlooker:
        assert [x.name for x in onlooker.members()] == ["a", "b"] and onlooker.about() == {"model": "toy"}
        serve = lambda: [(m.is_asked("params"), m.train()) for m in (a, b)]  # noqa: E731
        (mean, senders), _ = at_once(lambda: onlooker.mean_params(make_params()), serve)
        with pytest.raises(ValueError, match=r"a model of 67 numbers .* has 3 numbers"):
            onlooker.mean_params({"w": jnp.ones(3)})
    assert len(senders) == len(a.swarm.members()) == 2
    assert_close(mean, jax.tree.map(lambda x, y: (x + y) / 2, a.params, b.params))
