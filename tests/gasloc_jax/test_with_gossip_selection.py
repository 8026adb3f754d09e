"""`with_gossip` exchanges what a step trains, wherever it stands and whatever it is called."""

import ast
import dataclasses
import re
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from flax.training.dynamic_scale import DynamicScale

import gasloc_jax as gj
from gasloc_jax._with_gossip.dataflow import find_roles
from tests.gasloc_jax.independent_loop import Script, arrays_of, by_gossip, compare, exchanged, in_place
from tests.gasloc_jax.side_by_side import mesh_of
from tests.helpers import assert_bit_equal, assert_close, long, marked_long

ADAM, SGD = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(0.01, eps=1e-3)), optax.sgd(0.1)


def draw(seed, *shape):
    return np.random.default_rng(seed).standard_normal(shape or (4, 4), np.float32) / 2


def batch(i):
    return (draw(100 + i, 16, 4),)


def loss(w, x):
    return jnp.mean((jnp.tanh(x @ w) - x) ** 2)


def update(tx, params, opt_state, loss_fn):
    updates, opt_state = tx.update(jax.grad(loss_fn)(params), opt_state, params)
    return optax.apply_updates(params, updates), opt_state


def two_modules():
    @nnx.jit
    def step(encoder, decoder, rngs, first, second, x):
        x += rngs.normal(x.shape) / 10
        grads = nnx.grad(lambda m: jnp.mean((m[1](m[0](x)) - x) ** 2))((encoder, decoder))
        first.update(encoder, grads[0])
        second.update(decoder, grads[1])

    models = [nnx.Linear(4, 4, rngs=nnx.Rngs(i)) for i in range(2)]
    return Script(
        step,
        (*models, nnx.Rngs(2), *(nnx.Optimizer(x, SGD, wrt=nnx.Param) for x in models)),
        batch,
        "[01]",
        in_place,
    )


def alternating_updates(tx=ADAM):
    """The second gradient is taken at weights that the first optimizer has updated."""

    @jax.jit
    def step(a, b, of_a, of_b, x):
        a, of_a = update(tx, a, of_a, lambda a: loss(a @ b, x))
        b, of_b = update(tx, b, of_b, lambda b: loss(a @ b, x))
        return (a, b), (of_a, of_b)

    state = draw(0), draw(1), tx.init(draw(0)), tx.init(draw(1))
    return Script(step, state, batch, "[01]", lambda result, _: sum(result, ()))


def a_flag_chooses_the_model():
    def step(params, x, name):
        grads = jax.grad(lambda p: loss(p["g"] @ p["d"], x))(params)
        return (params | {name: params[name] - 0.1 * grads[name]},)

    return Script(step, ({"g": draw(0), "d": draw(1)},), lambda i: (*batch(i), "dddg"[i % 4]), "0")


def adapters_after_a_base_that_is_not_returned():
    @jax.jit
    def step(base, lora, opt_state, x):
        return update(ADAM, lora, opt_state, lambda p: loss(base["w"] + p["w"] @ p["w"].T, x))

    lora = {"w": draw(1, 4, 2)}
    return Script(step, ({"w": draw(0)}, lora, ADAM.init(lora)), batch, "1", lambda x, state: (state[0], *x))


def a_base_that_the_optimizer_freezes():
    tx = optax.partition({"base": optax.set_to_zero(), "lora": ADAM}, {"base": "base", "lora": "lora"})
    params = {"base": draw(0, 4, 512), "lora": draw(1, 4, 2)}
    step = jax.jit(
        lambda p, s, x: update(tx, p, s, lambda p: loss(p["base"][:, :4] + p["lora"] @ p["lora"].T, x))
    )
    return Script(step, (params, tx.init(params)), batch, "0/lora")


def master_weights():
    @jax.jit
    def step(state, x):
        scale, is_finite, _, grads = state["scale"].value_and_grad(loss)(state["params"], x)
        master = state["master"] - 0.1 * grads
        new = state | {"master": master, "params": master.astype(jnp.bfloat16)}
        return (optax.tree.where(is_finite, new, state) | {"scale": scale},)

    state = {"params": draw(0).astype(jnp.bfloat16), "master": draw(0), "scale": DynamicScale()}
    return Script(step, (state,), batch, "0/master", after_mixing=lambda x: {"0/params": x["0/master"]})


class Master(NamedTuple):
    weights: Any


def master_weights_in_the_optimizer():
    tx = optax.GradientTransformation(
        Master, lambda g, s, p: ((w := s.weights - 0.1 * g.astype("f")) - p, Master(w))
    )
    step = jax.jit(lambda p, s, x: update(tx, p, s, lambda p: loss(p, x)))
    state = draw(0).astype(jnp.bfloat16), tx.init(draw(0))
    return Script(step, state, batch, "1/weights", after_mixing=lambda x: {"0": x["1/weights"]})


def statistics_a_teacher_and_moments_beside_the_weights():
    @jax.jit
    def step(s, x):
        def loss_fn(w):
            return loss(w, x @ s["teacher"] / s["var"]), 0.9 * s["var"] + 0.1 * (x @ w).var(0, keepdims=True)

        grads, var = jax.grad(loss_fn, has_aux=True)(s["weights"])
        squares = s["squares"] + 0.1 * (grads**2 - s["squares"])
        w = 0.99 * s["weights"] - 0.01 * grads / jnp.sqrt(squares + 1e-3)
        return ({"weights": w, "var": var, "squares": squares, "teacher": 0.9 * s["teacher"] + 0.1 * w},)

    state = {"weights": draw(0), "var": np.ones((1, 4), "f"), "squares": 0 * draw(0), "teacher": draw(0)}
    return Script(step, (state,), batch, "0/weights")


def control_flow_around_the_gradient():
    tx = optax.apply_if_finite(optax.MultiSteps(ADAM, 2), 3)

    @jax.jit
    def step(opt_state, w, x):
        body = lambda carry, x: (update(tx, *carry, jax.checkpoint(lambda w: loss(w, x))), None)  # noqa: E731
        return jax.lax.scan(body, (w, opt_state), x.reshape(2, -1, 4))[0][::-1]

    return Script(step, (tx.init(draw(0)), draw(0)), batch, "1")


def nesterov(w, v, x):
    v = 0.9 * v - 0.1 * jax.grad(loss)(w + 0.9 * v, x)
    return w + v, v


def a_gradient_ahead_of_the_weights():
    return Script(jax.jit(nesterov), (draw(0), 0 * draw(0)), batch, "0")


def a_gradient_by_hand_beside_one_by_jax():
    @jax.jit
    def step(params, opt_state, x):
        updates, opt_state = ADAM.update(
            [jax.grad(loss)(params[0], x), x.T @ x @ params[1]], opt_state, params
        )
        return optax.apply_updates(params, updates), opt_state

    return Script(step, ([draw(0), draw(1)], ADAM.init([draw(0), draw(1)])), batch, "0")


QUICK = two_modules, master_weights, statistics_a_teacher_and_moments_beside_the_weights
SLOW = (
    alternating_updates,
    a_flag_chooses_the_model,
    adapters_after_a_base_that_is_not_returned,
    a_base_that_the_optimizer_freezes,
    master_weights_in_the_optimizer,
    control_flow_around_the_gradient,
    a_gradient_ahead_of_the_weights,
    a_gradient_by_hand_beside_one_by_jax,
)
SCRIPTS = {x.__name__: x for x in QUICK + SLOW}


@pytest.mark.parametrize("name", marked_long(SCRIPTS, *(x.__name__ for x in SLOW)))
def test_three_rounds_equal_an_independent_loop(name):
    assert_close(*compare(SCRIPTS[name]()), "params")


def descend(w, x):
    return w - 0.1 * jax.grad(loss)(w, x)


def periodic_target(a, b, x):
    a = descend(a, x @ b)
    return a, jnp.where(x[0, 0] > 9, a, b)


def pruning_mask(a, b, x):
    a -= 0.1 * jax.grad(lambda a: loss(a * b, x))(a)
    return a, (abs(a) > 0.1).astype(b.dtype)


def statistics_of_adversarial_inputs(a, b, x):
    x += jnp.sign(jax.grad(loss, 1)(a, x - b))
    return a - jax.grad(lambda a: loss(a, x - b))(a), 0.9 * b + 0.1 * x


def one_update_reads_the_other_weights(a, b, x):
    return descend(a, x), descend(b, x) + 0.01 * a


def weights_that_the_model_normalizes(a, b, x):
    grads, a = jax.grad(lambda a: (loss(a, x), a / jnp.linalg.norm(a)), has_aux=True)(a)
    return a - jnp.where(grads > 0, 0.1, -0.1), b


@pytest.mark.parametrize(
    ("step", "trained"),
    [
        (periodic_target, {0}),
        (pruning_mask, {0}),
        (statistics_of_adversarial_inputs, {0}),
        (one_update_reads_the_other_weights, {0, 1}),
        (weights_that_the_model_normalizes, {0}),
    ],
)
def test_an_array_is_trained_only_by_a_gradient_of_its_own(step, trained):
    arrays = draw(0), draw(1), draw(2)
    roles = find_roles(jax.make_jaxpr(step)(*arrays).jaxpr, 0, arrays[:2], {0, 1})
    assert roles.trained == trained and not (roles.copies or roles.coupled or roles.overwritten)


def dual_averaging(state, x):
    total = state["total"] + jax.grad(loss)(state["params"], x)
    return ({"params": -0.1 * total, "total": total},)


AMBIGUOUS = {
    "could not tell from the state": lambda: alternating_updates(SGD),
    "may be weights too": lambda: Script(
        lambda s, x: [nesterov(*s, x)], ((draw(0), 0 * draw(0)),), batch, "0/0"
    ),
    "would undo each exchange": lambda: Script(
        dual_averaging, ({"params": draw(0), "total": draw(1)},), batch, "0"
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize("why", AMBIGUOUS)
def test_an_ambiguous_step_is_given_a_wrt_that_works(why):
    script = AMBIGUOUS[why]()
    with pytest.raises(ValueError, match=why) as refusal:
        by_gossip(script)
    script.wrt = ast.literal_eval(re.search(r"wrt=(\[.*\])", str(refusal.value))[1])
    assert_close(*compare(script), "params")


@long
def test_an_explicit_wrt_wins():
    script = statistics_a_teacher_and_moments_beside_the_weights()
    script.wrt, script.trained = ["0/teacher", "0/weights"], "0/teacher|0/weights"
    assert_close(*compare(script), "params")
    assert exchanged(by_gossip(dataclasses.replace(two_modules(), wrt=["1/bias"]))[0]) == {"1/bias"}
    with pytest.raises(ValueError, match=r"wrt names '0/wieghts'.*'0/weights'"):
        by_gossip(dataclasses.replace(script, wrt=["0/wieghts"]))


@long
@pytest.mark.parametrize(
    "options", [{"payload_dtype": "int8"}, {"payload_dtype": "bfloat16", "explicit": True}]
)
def test_unused_slots_change_nothing_in_a_quantized_exchange(options):
    script = a_base_that_the_optimizer_freezes()
    found, named = (by_gossip(dataclasses.replace(script, wrt=x), **options)[1] for x in (None, "lora"))
    assert set(found[1].anchor) == {"base", "lora"}, "the layout of stored states"
    assert_bit_equal(arrays_of(found), arrays_of(named))
    assert_bit_equal(arrays_of(found)["0/base"][1], script.state[0]["base"])


def test_hand_written_gradients_warn_of_what_stays_local():
    with jax.set_mesh(mesh_of(data=2)):
        step = gj.with_gossip(lambda a, b, x: (a + x.mean(), b + x.mean()), gj.local_sgd("data"), 1)
        state = step.init(draw(0), draw(1))
        assert "first call" in str(step)
        with pytest.warns(UserWarning, match=r"does not call jax.grad.*\['1'\] stay local"):
            step.lower(*state, *batch(0))
    assert str(step).splitlines() == [
        "exchanged: 16 entries in 0",
        "local: 16 entries in 1",
        "a worker sends 64 bytes in an exchange",
    ]
