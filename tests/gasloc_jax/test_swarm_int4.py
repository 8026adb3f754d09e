"""A swarm in int4 follows the rule of gossip in four bits, and an exchange that fails halfway harms nobody."""

import functools
import subprocess
import sys
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from gasloc_jax._gossip import modulo
from gasloc_jax._gossip.modulo import quantize_on_host
from gasloc_jax._round.fragments import Fragments
from gasloc_jax.swarm import _membership
from gasloc_jax.swarm._access import LARGEST_MESSAGE_BYTES
from gasloc_jax.swarm._modulo_codec import ModuloCodec
from gasloc_jax.swarm._transfers import STALL_SECS, Message, MessageSpec
from tests.gasloc_jax import members
from tests.gasloc_jax.members import LONG_SECS, H, address, at_once, member, until  # noqa: F401
from tests.helpers import assert_close, long

# ruff: noqa: F811
SHAPES = {"bias": (6,), "frozen": (2, 1024), "w": (40, 500)}
SYNCHRONOUS = {"wait_secs": LONG_SECS, "max_age": 8}
MEAN = functools.partial(gj.gasloc, optax.sgd(1.0), payload_dtype="int4")
STEP = gj.make_local_step(
    lambda params, batch: sum(jnp.sum((params[k] - batch[k][0]) ** 2) for k in ("bias", "w")), optax.sgd(0.01)
)
LEFT = 0.08  # of a squared distance after one message: 0.05 on average, and this model has only two chunks


def normal(seed, *leading):
    rng = np.random.default_rng(seed)
    return {k: rng.standard_normal((*leading, *shape), np.float32) for k, shape in SHAPES.items()}


def batches_of(slot, round, workers=1):
    return jax.tree.map(lambda x: x[slot * workers : (slot + 1) * workers], normal(round + 1, 4, H, 1))


def squared(x):
    return float(np.sum(np.square(x, dtype=np.float64)))


@pytest.fixture
def start(member, monkeypatch):
    """Starts members of a model whose leaves are large enough to be quantized."""
    monkeypatch.setattr(members, "batches_of", batches_of)
    return lambda outer=None, options=None, **settings: member(
        outer or MEAN(), options, STEP, **settings
    ).start(normal(0))


def pair(start, **settings):
    a, b = (start(name=name, **settings) for name in "ab")
    a.sees(b), b.sees(a)
    return a, b


def test_the_host_quantizes_like_the_device_and_distances_are_true():
    x, noise = np.random.default_rng(0).standard_normal((2, 600_000), np.float32)
    tree = lambda w: {"equal": x[:1500], "small": x[:3], "w": w}  # noqa: E731
    codec, quantize = ModuloCodec(tree(x), Fragments(1)), jax.jit(modulo.quantize)
    sample, own = codec.offer(tree(x), None, None, 3, True).message

    def answer(w):
        offer = codec.offer(tree(w), None, None, 3, True)
        pieces = quantize_on_host(jax.device_get(jax.tree.leaves(offer.message)), np.asarray(sample))
        return offer.own, codec.form.read(np.frombuffer(b"".join(x.tobytes() for x in pieces), np.uint8))

    for scale in (0.0, 1e-5, 1.0, 1e12):
        theirs, message = answer(x + scale * noise)
        assert_close(message, jax.device_get(jax.tree.leaves(quantize(theirs, sample))), "exact")
        assert codec.distance(own, message) == pytest.approx(scale * squared(noise) ** 0.5, rel=0.05)
    assert codec.distance(own, answer(1e17 * noise)[1]) > 1e19
    for value in (1e21, 1e38, np.inf, np.nan):  # a step of 0 would make this peer look near
        with pytest.raises(ValueError, match="not finite"):
            answer(np.concatenate([[value], x[1:]], dtype="f4"))


@long
def test_a_pair_keeps_its_mean_and_counts_both_messages(start):
    a, b = pair(start, **SYNCHRONOUS)
    for _ in range(2):
        a.step(), b.step()
        x, y = a.params["w"], b.params["w"]
        at_once(a.exchange, b.exchange)
        assert_close(a.params["w"] + b.params["w"], x + y, "params")
        assert squared(a.params["w"] - b.params["w"]) < LEFT * squared(x - y)
    assert_close(a.params["frozen"], normal(0)["frozen"], "exact")
    closed = MEAN().bytes_per_round(normal(0), 2)
    assert a.metrics["wire_bytes"] == closed
    until(lambda: a.swarm.status.bytes_sent == a.swarm.status.bytes_received == 2 * closed)
    b.step(), a.sees(b), a.step()
    assert not [kind for kind, _ in a.swarm._presence.server._parcels if kind == "proposal"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    "count, topology, fragments",
    [
        (2, gj.ring(), 2),
        (3, gj.random_pairs(), 1),
        (3, gj.exponential(), 1),
        (4, gj.ring(), 1),
        (4, gj.exponential(), 1),
    ],
    ids=["fragments", "pairs, one alone", "directed", "ring", "hypercube"],
)
def test_a_synchronous_swarm_matches_make_round(start, count, topology, fragments):
    outer = functools.partial(gj.gasloc, topology=topology, payload_dtype="int4")
    ordinary = gj.make_round(STEP, outer(axis_name="worker"), count, fragments=fragments)
    state = ordinary.init(normal(0))
    for round in range(2):
        state, _ = ordinary(state, batches_of(0, round, count), H)
    join = functools.partial(start, outer(), {"fragments": fragments}, wait_for=count, **SYNCHRONOUS)
    swarm = at_once(*(functools.partial(join, slot=i) for i in range(count)))
    at_once(*(functools.partial(m.train, 2) for m in swarm))
    for i, m in enumerate(swarm):
        expected = np.asarray(ordinary.worker_params(state, i)["w"])
        # Rounding may flip a few symbols. Another rotation would differ by 1e-3.
        assert squared(m.params["w"] - expected) < 2e-5 * squared(expected - normal(0)["w"])


@long
def test_the_complete_graph_works_through_a_relaying_member_of_two_workers(start, monkeypatch):
    monkeypatch.setattr(_membership, "free_address", lambda: None)
    a = start(MEAN(gj.complete(), axis_name="worker"), workers=2, name="a", **SYNCHRONOUS)
    b, c = (start(MEAN(gj.complete()), name=name, **SYNCHRONOUS) for name in "bc")
    a.sees(b, c), b.sees(a, c), c.sees(a, b)
    at_once(a.step, b.step, c.step)
    before = np.stack([m.params["w"] for m in (a, b, c)])
    at_once(a.exchange, b.exchange, c.exchange)
    assert b.swarm.status.addresses == () and sorted(b.swarm.last.on_time) == ["a", "c"]
    after = np.stack([m.params["w"] for m in (a, b, c)])
    assert squared(after - before.mean(0)) < 2 * LEFT * squared(before - before.mean(0))

    large = np.arange(LARGEST_MESSAGE_BYTES, dtype=np.float32)  # the sample of 268 M parameters
    c.swarm._presence.server.offer(1, None, 0, Message([large], 1))
    request = b.swarm._presence.ask_for_sample(MessageSpec.of([large]), c.swarm.status.id, 1)
    assert_close(request.after_rounds(1).arrays, [large], "exact")


@long
def test_a_late_sample_is_answered_from_the_proposal_of_its_round(start):
    a, b = pair(start, patience=0.0)
    a.step(), b.step()
    first_b, half = b.params["w"], (a.params["w"] - b.params["w"]) / 2
    a.exchange(), a.step()
    assert a.swarm.last.on_time == a.swarm.last.missed == ()
    (request,) = (x.request for x in b.round._member._arrivals._expected)
    until(lambda: request.begun_at and request.last_at > request.begun_at + STALL_SECS)  # it is kept alive
    b.swarm.wait_secs, began = LONG_SECS, time.monotonic()
    b.exchange()
    assert b.round._member._arrivals._link_secs[0] <= time.monotonic() - began
    assert squared(b.params["w"] - first_b - half) < LEFT * squared(half)
    until(a.round._member._arrivals._expected[0].request.done.is_set)
    second_a = a.params["w"]
    a.exchange()
    assert a.swarm.last.late == ("b",)
    assert_close(a.params["w"], second_a - 0.9 * (b.params["w"] - first_b), "params")


@long
def test_a_guest_takes_over_two_proposals(start, monkeypatch):
    host = start(name="a", max_age=0, patience=0.0)
    host.train(3)
    guest = start(max_age=0, wait_secs=LONG_SECS)
    received = guest.round._member._await_reply

    def slowly(request):
        host.is_asked("state"), host.train(16), guest.sees(host)
        return received(request)

    monkeypatch.setattr(guest.round._member, "_await_reply", slowly)
    guest.train()
    aged = squared(guest.params["w"] - host.params["w"])
    guest.train(), guest.step(), host.sees(guest)
    assert guest.swarm.status.phase == "joining"
    at_once(guest.exchange, host.train)
    assert squared(guest.params["w"] - host.params["w"]) < LEFT**2 * aged
    assert_close(guest.params["frozen"], normal(0)["frozen"], "exact")
    guest.step()
    assert guest.swarm.status.phase == "training"


@long
def test_invalid_samples_are_refused_and_get_no_answer(start):
    a, b = pair(start, patience=0.0, max_age=8)
    good = np.zeros(*a.round._codec.sample_form.arrays[0])
    samples = {
        "not finite": Message([good + np.nan], 0),
        "its length is": Message([good[1:]], 1),
        "of round 7": Message([good], 7),
    }
    for round, (problem, sample) in enumerate(samples.items()):
        b.swarm._presence.server.offer(round, None, 0, sample)
        request = b.swarm._presence.ask(a.swarm.status, "proposal", a.round._codec.form, round)
        a.train()
        until(request.done.is_set)
        assert request.received == 0
        until(lambda text=problem: any("the sample of b is refused" in x and text in x for x in a.notes))


@long
@pytest.mark.parametrize("factor", [1e4, 1e25, np.nan])
def test_a_diverged_peer_is_left_out(start, factor):
    a, b = pair(start, **SYNCHRONOUS)
    a.step(), b.step()  # so that only the distance gives it away
    b.state = b.state._replace(params=b.state.params | {"w": factor * b.state.params["w"]})
    before = a.params
    at_once(a.exchange, b.exchange)
    if factor == 1e4:
        assert a.swarm.last.limited == ("b",) and squared(a.params["w"] - before["w"]) < squared(before["w"])
    else:
        assert a.swarm.last.missed == ("b",)
        assert_close(a.params, before, "params")


@long
def test_a_proposal_whose_sample_never_comes_is_freed(start):
    a, b = pair(start, patience=0.0, max_age=0)
    b.step(), a.is_asked("proposal")
    a.train(3)
    until(lambda: not a.swarm._presence.server._open)
    b.exchange()
    assert b.swarm.last.missed == ("a",)


DOOMED = """
import sys, threading
from gasloc_jax.swarm import _member
from tests.gasloc_jax.test_swarm_int4 import *

members.batches_of = batches_of
_member.quantize_on_host = lambda *_: (print("has the sample", flush=True), threading.Event().wait())
members.Member(sys.argv[1], MEAN(), None, STEP, name="b", **SYNCHRONOUS).start(normal(0)).train()
threading.Event().wait()
"""


@long
def test_a_peer_that_is_killed_between_the_two_messages_harms_nobody(start, address, pytestconfig):
    a = start(name="a", **SYNCHRONOUS)
    command = [sys.executable, "-c", DOOMED, address]
    with subprocess.Popen(command, cwd=pytestconfig.rootpath, stdout=subprocess.PIPE, text=True) as b:
        try:
            a.is_asked("proposal"), until(lambda: [x.phase for x in a.swarm.members()] == ["training"] * 2)
            a.step()
            before = a.params
            _, (said, _) = at_once(a.exchange, lambda: (b.stdout.readline(), b.kill()))
        finally:
            b.kill()
    assert said == "has the sample\n" and a.swarm.last.missed == ("b",) and a.swarm.last.wait_secs < LONG_SECS
    assert_close(a.params, before, "params")
    a.sees(), a.train()
    until(lambda: not a.swarm._presence.server._open and not a.round._own_by_round)


@long
def test_a_member_of_one_worker_is_told_that_int8_drowns_its_updates(member):
    step = gj.make_local_step(members.loss_fn, optax.sgd(1e-5))
    alone = member(gj.diloco(payload_dtype="int8"), None, step).start()
    with pytest.warns(UserWarning, match="Use int4"):
        alone.train(17)
