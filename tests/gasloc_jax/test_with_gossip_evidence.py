"""`with_gossip` gives the same weights however a step names, orders and places things."""

import functools
import itertools

import jax
import numpy as np
import optax
import pytest

import gasloc_jax as gj
from tests.gasloc_jax.independent_loop import Script, by_gossip, compare, exchanged
from tests.gasloc_jax.side_by_side import mesh_of
from tests.gasloc_jax.test_with_gossip_selection import ADAM, SGD, batch, draw, loss, update
from tests.helpers import assert_close

ORDERS = list(itertools.permutations(("student", "teacher", "opt_state")))


def distillation(arguments, results, decay):
    """Returns a script whose step takes and returns its state in these orders. With decay 1 the teacher is frozen."""

    def step(*args):
        s, x = dict(zip(arguments, args, strict=False)), args[-1]
        s["student"], s["opt_state"] = update(
            ADAM, s["student"], s["opt_state"], lambda w: loss(w, x @ s["teacher"])
        )
        if decay < 1:
            s["teacher"] = optax.incremental_update(s["student"], s["teacher"], 1 - decay)
        return tuple(s[name] for name in results)

    state = {"student": draw(0), "teacher": draw(1), "opt_state": ADAM.init(draw(0))}
    carry = lambda result, _: [result[results.index(name)] for name in arguments]  # noqa: E731
    return Script(step, tuple(map(state.get, arguments)), batch, str(arguments.index("student")), carry)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("arguments", "results", "decay"),
    [
        (ORDERS[i], ORDERS[j], decay)
        for i, j in ((2, 0), (0, 2), (2, 2), (3, 4), (4, 5), (5, 1))
        for decay in (0.9, 1)
    ],
)
def test_the_order_of_arguments_and_results_does_not_matter(arguments, results, decay):
    assert_close(*compare(distillation(arguments, results, decay)), "params")


def test_results_in_the_wrong_order_are_refused_once_they_were_exchanged():
    script = distillation(ORDERS[0], ORDERS[2], 0.9)
    with jax.set_mesh(mesh_of(data=2)):
        step = gj.with_gossip(script.step, gj.local_sgd("data"), 1, wrt=["0"])
        state = script.carry(step(*step.init(*script.state), *batch(0)), None)
        with pytest.raises(ValueError, match="Return them in the order of the arguments"):
            step(*state, *batch(1))


def test_a_previous_value_that_the_step_returns_last_keeps_its_place():
    def step(w, previous, x):
        return w - 0.1 * jax.grad(loss)(w, x) + 0.5 * (w - previous), w

    assert_close(*compare(Script(step, (draw(0), draw(0)), batch, "0", wrt=["0"])), "params")


def test_a_refusal_advises_only_what_is_trained():
    def step(frozen, w, x, flag):
        return frozen, update(SGD, w, SGD.init(w), lambda w: loss(w, x @ frozen))[0]

    with pytest.raises(ValueError, match=r"wrt=\['1'\]"):
        by_gossip(Script(step, (draw(0), draw(1)), lambda i: (*batch(i), True), "1"))


def test_a_scalar_statistic_stays_local_and_a_scalar_weight_does_not():
    def step(s, x):
        variance = 0.9 * s["variance"] + 0.1 * x.var()
        loss_fn = lambda p: loss(p["gain"] * p["w"], x / variance)  # noqa: E731
        model, opt_state = update(ADAM, s["model"], s["opt_state"], loss_fn)
        return ({"model": model, "opt_state": opt_state, "variance": variance},)

    model = {"w": draw(0), "gain": np.float32(1)}
    state = {"model": model, "opt_state": ADAM.init(model), "variance": np.float32(1)}
    assert exchanged(by_gossip(Script(step, (state,), batch, ""))[0]) == {"0/model/w", "0/model/gain"}


@pytest.mark.sampled
@pytest.mark.parametrize("entries", [40, 16])
def test_a_replicated_table_stays_whole_beside_a_sharded_batch(entries):
    """The weights are replicated too, but fit only as a part of the batch."""

    def step(w, x, weights, table):
        return w - 0.1 * jax.grad(loss)(w, x * weights), table.sum()

    with jax.set_mesh(mesh_of(data=4)):
        gossip = gj.with_gossip(step, gj.local_sgd("data"), 2)
        x, table = jax.device_put(*batch(0), jax.P("data")), np.arange(entries, dtype="f")
        call = functools.partial(
            gossip, gossip.init(draw(0)), x, *jax.device_put((draw(1, 16, 1), table), jax.P())
        )
        if entries == 40:
            assert call()[1] == table.sum()
        else:
            with pytest.warns(UserWarning, match=r"\['3'\] have as many rows as the batch"):
                assert call()[1] == table.sum()


@pytest.mark.sampled
@pytest.mark.parametrize(("frozen_steps", "resumes"), [(3, False), (3, True), (4, False)])
def test_weights_that_are_unfrozen_later_start_from_their_present_values(frozen_steps, resumes):
    def step(params, opt_state, x, is_frozen):
        body = lambda p: jax.lax.stop_gradient(p["body"]) if is_frozen else p["body"]  # noqa: E731
        return update(ADAM, params, opt_state, lambda p: loss(body(p) @ p["head"], x))

    def train(first):
        gossip = gj.with_gossip(step, gj.gasloc(axis_name="data"), 2)
        params, opt_state = gossip.init(first, ADAM.init(first))
        params = jax.tree.map(
            lambda x, old: jax.device_put(np.stack([x] * 2), old.sharding), pretrained, params
        )
        for i in range(8):
            if resumes and i == frozen_steps:
                gossip.init(first, ADAM.init(first))
            params, opt_state = gossip(params, opt_state, *batch(i), i < frozen_steps)
        return jax.device_get(params)

    pretrained, fresh = ({"body": draw(i), "head": draw(i + 1)} for i in (0, 2))
    with jax.set_mesh(mesh_of(data=2)):
        assert_close(train(fresh), train(pretrained), "params")


@pytest.mark.parametrize("has_flag", [False, True])
def test_no_weight_inherits_another_s_residual_when_other_ones_are_exchanged(has_flag):
    """After a round, `a` takes the first bucket from `b`, or with a flag leaves it to `b`. Neither affects the other."""

    def step(params, opt_state, x, is_late=None):
        a, b = params["a"], params["b"] - 0.1 * jax.grad(loss)(params["b"], x)
        if is_late:  # which shows that it is a statistic
            a = 0.9 * a + x.mean()
        elif len(x) == 4:  # a worker's rows of the second batch
            a = a - 0.1 * jax.grad(loss)(a, x)
        return {"a": a, "b": b}, opt_state

    def train(first):
        gossip = gj.with_gossip(step, gj.gasloc(axis_name="data", payload_dtype="bfloat16"), 1)
        state, x = gossip.init(first, SGD.init(first)), draw(3, 16, 256)
        for args in [(x, False), (x, True)] if has_flag else [(x,), (x[:8],)]:
            state = gossip(*state, *args)
        return jax.device_get(state[0])

    def large(seed):  # enough for a bucket of its own
        return draw(seed, 256, 256) / 8

    other, watched = ("a", "b") if has_flag else ("b", "a")
    with jax.set_mesh(mesh_of(data=2)):
        results = [train({watched: large(0), other: large(seed)})[watched] for seed in (1, 2)]
    np.testing.assert_array_equal(*results)


@pytest.mark.sampled
@pytest.mark.parametrize("name", ["model", "params"])
@pytest.mark.parametrize("norm", [optax.tree.norm, lambda g: jax.numpy.linalg.norm(g.reshape(2, -1), axis=1)])
def test_a_loss_weight_that_follows_a_gradient_s_norm_stays_local(name, norm):
    def step(s, x):
        size = norm(jax.grad(loss)(s[name], x))
        w, opt_state = update(ADAM, s[name], s["opt_state"], lambda w: s["weight"].sum() * loss(w, x))
        return ({name: w, "opt_state": opt_state, "weight": 0.5 * s["weight"] + 0.5 / size},)

    state = {name: draw(0), "opt_state": ADAM.init(draw(0)), "weight": 10 + 0 * norm(draw(0))}
    assert_close(*compare(Script(step, (state,), batch, f"0/{name}", lambda result, _: result)), "params")
