"""Steps that touch their gradients: `compress` in a chain refuses them, and calling it first gives the dense result."""

import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from tests.helpers import assert_bit_equal, assert_close, long, make_mesh

draw = functools.partial(np.random.default_rng(0).standard_normal, dtype=np.float32)
# So narrow that nothing is quantized, and results can equal the dense ones.
PARAMS, X = {"base": draw((6, 4)), "adapter": draw((6, 4))}, draw((16, 6))
EXCHANGE = scape_jax.compress(axis_name="data")
CHAIN = optax.chain(EXCHANGE, optax.sgd(1.0))
REFUSAL = r"test_gradient_audit.py:\d+ uses gradients that have not been averaged"
STYLES = ["jit", "pmap", "pmap with jax.grad", "shard_map with jax.grad"]


def loss_fn(params, x):
    return jnp.mean((x @ (params["base"] + params["adapter"])) ** 2)


def lower(style, use_gradients, loss_fn=loss_fn, wrap=lambda grad_fn: grad_fn):
    """Lowers a step that passes its gradients to `use_gradients`, and returns it with its arguments."""
    grad_fn = scape_jax.value_and_grad(loss_fn, axis_name="data")
    if style.endswith("jax.grad"):
        grad_fn = jax.value_and_grad(loss_fn)

    def step(params, x):
        return use_gradients(wrap(grad_fn)(params, x)[1], params)

    if style.startswith("shard_map"):
        step = jax.shard_map(step, in_specs=(jax.P(), jax.P("data")), out_specs=jax.P(), check_vma=False)
    if not style.startswith("pmap"):
        with jax.set_mesh(make_mesh(4)):
            return jax.jit(step).lower(PARAMS, X), (PARAMS, X)
    args = jax.tree.map(lambda p: np.stack([p] * 4), PARAMS), X.reshape(4, 4, 6)
    return jax.pmap(step, axis_name="data").lower(*args), args


def update(grads, params, tx=CHAIN):
    return tx.update(grads, tx.init(params), params)[0]


def test_the_workers_gradients_may_be_read_by_asking_for_them():
    read = lambda grads, params: (update(grads, params), jnp.abs(grads["base"].value).max(axis=(1, 2)))  # noqa: E731
    lowered, args = lower("jit", read)
    wanted = [np.abs(jax.grad(loss_fn)(PARAMS, x)["base"]).max() for x in X.reshape(4, 4, 6)]
    np.testing.assert_allclose(lowered.compile()(*args)[1], wanted, rtol=1e-5)


MISTAKES = {
    "index": lambda g: g.at[:2].set(0),
    "clip by value": lambda g: jnp.clip(g, -1, 1),
    "zero NaNs": jnp.nan_to_num,
    "zero non-finite entries": lambda g: jnp.where(jnp.isfinite(g), g, 0),
    "prune by a product": lambda g: g * np.broadcast_to(PARAMS["base"] > 0, g.shape),
    "prune by where": lambda g: jnp.where(PARAMS["base"] > 0, g, 0),
    "flatten and index": lambda g: g.ravel().at[0].set(0).reshape(g.shape),
}


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize("mistake", MISTAKES)
def test_editing_gradients_before_the_chain_is_refused(style, mistake):
    with pytest.raises(ValueError, match=REFUSAL):
        lower(style, lambda grads, params: update(jax.tree.map(MISTAKES[mistake], grads), params))


def test_a_mask_of_entire_rows_is_accepted():
    mask_rows = lambda g: g * np.broadcast_to(PARAMS["base"][:, :1] > 0, g.shape)  # noqa: E731
    assert lower(next(iter(STYLES)), lambda grads, params: update(jax.tree.map(mask_rows, grads), params))


@pytest.mark.parametrize("style", STYLES)
def test_reading_gradients_is_refused_even_after_the_update(style):
    with pytest.raises(ValueError, match=REFUSAL):
        lower(style, lambda grads, params: (update(grads, params), optax.tree.norm(grads)))


def accumulated(grad_fn):
    def total(params, x):
        add = lambda total, x: (optax.tree.add(total, grad_fn(params, x)[1]), None)  # noqa: E731
        return None, jax.lax.scan(add, optax.tree.zeros_like(params), x.reshape(2, -1, 6))[0]

    return total


@pytest.mark.parametrize(
    ("style", "wrap"), [("jit", jax.jit), (STYLES[2], jax.jit), (STYLES[2], accumulated)]
)
def test_gradients_are_followed_out_of_and_into_nested_functions(style, wrap):
    nested = lambda grads, params: jax.jit(functools.partial(update))(grads, params)  # noqa: E731
    lower(style, nested, wrap=wrap)
    with pytest.raises(ValueError, match=REFUSAL):
        lower(style, lambda grads, params: (nested(grads, params), optax.tree.norm(grads)), wrap=wrap)


def test_overflow_check_is_refused_unless_it_covers_all_workers():
    def step(grads, params, combine=lambda flag: flag):
        return update(grads, params), combine(jnp.isfinite(jax.tree.leaves(grads)[0]).all())

    lower("jit", step)
    lower("pmap", functools.partial(step, combine=lambda flag: jax.lax.pmin(flag, "data")))
    for wrong in (step, functools.partial(update, tx=optax.apply_if_finite(CHAIN, 3))):
        with pytest.raises(ValueError, match=REFUSAL + ".*pmin"):
            lower("pmap", wrong)


def test_added_terms_are_refused_only_if_they_differ_between_workers():
    lower("pmap", lambda grads, params: update(optax.tree.add_scale(grads, 0.1, params), params))
    add_noise = lambda g: g + jax.random.normal(jax.random.key(0), g.shape)  # noqa: E731
    with pytest.raises(ValueError, match=REFUSAL):
        lower("jit", lambda grads, params: update(jax.tree.map(add_noise, grads), params))


@pytest.mark.parametrize("style", STYLES[1:])
def test_clipping_before_compress_is_refused_under_pmap(style):
    with pytest.raises(ValueError, match=REFUSAL):
        lower(style, functools.partial(update, tx=optax.chain(optax.clip_by_global_norm(1.0), CHAIN)))


def test_gradients_from_another_jit_are_audited():
    with jax.set_mesh(make_mesh(4)), pytest.raises(ValueError, match=REFUSAL):
        grads = jax.eval_shape(scape_jax.value_and_grad(loss_fn, axis_name="data"), PARAMS, X)[1]
        jax.jit(lambda grads, params: (update(grads, params), optax.tree.norm(grads))).lower(grads, PARAMS)


@pytest.mark.parametrize("style", STYLES)
def test_linear_edits_and_whitening_are_accepted(style):
    def step(grads, params):
        scale = optax.tree.norm(params)
        grads = jax.tree.map(
            lambda g: jnp.where(scale > 0, (g + 2 * g).astype(jnp.bfloat16) / scale, 0), grads
        )
        return update(grads, params, optax.chain(scape_jax.whiten(axis_name="data"), CHAIN))

    assert "audit" not in lower(style, step)[0].as_text()


def test_audit_leaks_no_tracer_under_the_leak_checker():
    with jax.checking_leaks():
        assert "all_to_all" in lower("pmap with jax.grad", update)[0].as_text()


@pytest.mark.parametrize("style", STYLES[:2])
def test_exchanging_first_matches_the_dense_step(style):
    def dense_lines(grads):
        norm = optax.tree.norm(grads)
        return norm, [jax.tree.map(lambda g, f=f: f(g / norm), grads) for f in MISTAKES.values()]

    program, args = lower(style, lambda g, params: dense_lines(EXCHANGE.update(g, EXCHANGE.init(params))[0]))
    with jax.set_mesh(make_mesh(4) if style == "jit" else None):
        found = jax.device_get(program.compile()(*args))
    found = found if style == "jit" else jax.tree.map(lambda x: x[0], found)
    assert_close(found, jax.jit(lambda: dense_lines(jax.grad(loss_fn)(PARAMS, X)))(), "model")


@long
def test_loss_scaling_under_pmap_survives_an_overflow_on_one_worker():
    target, tx = draw((32, 32)) / 6, optax.adam(1e-2)

    @functools.partial(jax.pmap, axis_name="data")
    def step(w, opt_state, exchange_state, scale, x):
        scaled = lambda w: scale * jnp.mean((jnp.float16(x) @ jnp.float16(w) - x @ target) ** 2)  # noqa: E731
        local = jax.grad(scaled)(w) / scale
        grads, exchange_state = EXCHANGE.update(local, exchange_state)
        finite = jnp.isfinite(grads).all()
        updates, new_state = tx.update(grads, opt_state)
        w, opt_state = optax.tree.where(finite, (w + updates, new_state), (w, opt_state))
        return w, opt_state, exchange_state, scale * jnp.where(finite, 1.0, 0.5)

    init = jax.pmap(lambda w: (w, tx.init(w), EXCHANGE.init(w), jnp.float32(2**12)), axis_name="data")
    state, batches = init(np.zeros((4, 32, 32), np.float32)), draw((60, 4, 8, 32))
    batches[[5, 20], 2] *= 1000
    for x in batches:
        state = jax.block_until_ready(step(*state, x))
    w, *_, scale = jax.device_get(state)
    assert_bit_equal(w[:3], w[1:])
    assert scale.tolist() == [2**10] * 4 and np.mean((w[0] - target) ** 2) < 0.05 * np.mean(target**2)


def test_dynamic_scale_of_flax_skips_on_all_workers_with_the_advised_pmin():
    scale = pytest.importorskip("flax.training.dynamic_scale").DynamicScale()

    def step(x):
        _, is_finite, _, grads = scale.value_and_grad(loss_fn)(PARAMS, x)
        return jnp.where(jax.lax.pmin(is_finite, "data"), sum(update(grads, PARAMS, EXCHANGE).values()), 0)

    step, x = jax.pmap(step, "data"), X.reshape(4, 4, 6).copy()
    assert np.asarray(step(x)).all()
    x[2] *= 1e20
    assert not np.asarray(step(x)).any()


@long
def test_a_pruned_dense_run_continues_from_its_state_with_a_separate_exchange():
    tx, mask, x = optax.adam(1e-2), draw((64, 64)) > 0, draw((64, 64))
    loss = lambda w, x: jnp.mean((x @ w - x) ** 2)  # noqa: E731

    def apply(grads, w, opt_state):
        updates, opt_state = tx.update(grads * mask, opt_state)
        return w + updates, opt_state

    def step(w, opt_state):
        return apply(
            update(scape_jax.value_and_grad(loss, axis_name="data")(w, x)[1], w, EXCHANGE), w, opt_state
        )

    saved = jax.device_get(jax.jit(lambda w: apply(jax.grad(loss)(w, x), w, tx.init(w)))(mask * x / 8))
    with jax.set_mesh(make_mesh(4)):
        w, opt_state = jax.device_get(jax.jit(step)(*saved))
    assert jax.tree.map(np.shape, (w, opt_state)) == jax.tree.map(np.shape, saved)
    assert not w[~mask].any() and loss(w, x) < loss(saved[0], x)


def freeze_base(tx):
    return optax.partition(
        {"train": tx, "frozen": optax.set_to_zero()}, {"base": "frozen", "adapter": "train"}
    )


def stopped_loss(params, x):
    return loss_fn(params | {"base": jax.lax.stop_gradient(params["base"])}, x)


@pytest.mark.parametrize("style", STYLES)
@pytest.mark.parametrize(
    ("tx", "loss"),
    [(optax.chain(EXCHANGE, freeze_base(optax.adam(0.1))), loss_fn), (CHAIN, stopped_loss)],
    ids=["set_to_zero", "stop_gradient"],
)
def test_sending_frozen_parameters_warns_until_the_advice_is_followed(style, tx, loss):
    with pytest.warns(UserWarning, match=r"50% .* frozen parameters, such as 'base'.*optax\.partition"):
        lower(style, functools.partial(update, tx=tx), loss)
    lower(style, functools.partial(update, tx=freeze_base(CHAIN)), loss)


def test_frozen_advice_works_with_a_separate_exchange():
    def step(grads, params):
        grads = update(grads, params, freeze_base(EXCHANGE))
        updates = update(grads, params, freeze_base(optax.adamw(0.1)))
        return optax.apply_updates(params, updates), optax.tree.norm(grads)

    lower("jit", step, stopped_loss)


@pytest.mark.parametrize("workers", [4, 16])
def test_make_train_step_warns_of_frozen_parameters(workers):
    step = scape_jax.make_train_step(loss_fn, optax.chain(EXCHANGE, freeze_base(optax.adam(0.1))), workers)
    with pytest.warns(UserWarning, match="frozen parameters"):
        step.lower(PARAMS, step.abstract_state(PARAMS), X)
