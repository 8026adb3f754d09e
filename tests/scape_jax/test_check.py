"""`value_and_grad(...).check` is quiet about a step that is right, and names the cause of one that is not."""

import contextlib
import itertools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from flax import nnx
from jax.sharding import PartitionSpec as P

from tests.helpers import assert_bit_equal, long, make_mesh
from tests.scape_jax.own_steps import Module, batch_of, mesh_of, module_loss, numbers
from tests.scape_jax.test_value_and_grad import ours

draw = np.random.default_rng(0).standard_normal
W, X = draw((8, 8), np.float32) / 3, draw((16, 12, 8), np.float32)


def dropout(key, h):
    return h * jax.random.bernoulli(key, 0.7, h.shape)


def normalised(h):
    return (h - h.mean((0, 1), keepdims=True)) / h.std((0, 1), keepdims=True)


# What a model may do to its activations without an error, and without hiding a mistake.
HARMLESS = {
    "nothing": lambda key, h: h,
    "both": lambda key, h: dropout(key, normalised(h)),
    "dropout": dropout,
    "dropout of tokens in a scan": lambda key, h: jax.lax.scan(
        jax.checkpoint(lambda h, key: (dropout(key, h.reshape(-1, 8)).reshape(h.shape), None)),
        h,
        jax.random.split(key),
    )[0],
    "noise for each row": lambda key, h: (
        h + jax.vmap(jax.random.normal)(jax.random.split(key, len(h)))[:, None, None]
    ),
    "batch statistics": lambda key, h: normalised(h),
    "statistics under vmap": lambda key, h: jax.vmap(
        lambda x: x - jax.lax.pmean(x, "rows"), axis_name="rows"
    )(h),
    "bfloat16": lambda key, h: (h.astype(jnp.bfloat16) @ W.astype(jnp.bfloat16)).astype(jnp.float32),
}
CAVEATS = dict.fromkeys(["both", "batch statistics", "statistics under vmap"], "statistics of the batch")


def recurrent(h):
    return jax.lax.scan(lambda last, now: (jnp.tanh(last @ W + now),) * 2, jnp.zeros_like(h[0]), h)[1]


def contrastive(h):
    scores = h[:, 0] @ h[:, 1].T
    return jnp.mean(jax.nn.logsumexp(scores, 1) - jnp.diagonal(scores))


# name -> (the loss of the activations, what the error says)
MISTAKES = {
    "none": (lambda h: jnp.mean(jnp.cos(h)), None),
    "fixed divisor": (lambda h: jnp.cos(h).sum() / 16 + 3.0, "fixed divisor.* 1/4 of the rows.* len"),
    "time first": (lambda h: jnp.mean(recurrent(h) ** 2), "axis 1.* pass batch_axis=1"),
    "contrastive": (contrastive, "compares rows with each other"),
    "mean of pairs": (lambda h: jnp.mean(jnp.cos(h[:, 0] @ h[:, 1].T)), "compares rows with each other"),
}


# Each difference alone and with one mistake; each mistake alone and with the most differences.
CASES = dict.fromkeys(
    [
        *itertools.product(["both", "nothing"], MISTAKES),
        *itertools.product(HARMLESS, ["none"]),
        *zip(list(HARMLESS)[2:], itertools.cycle(list(MISTAKES)[1:])),
    ]
)


@pytest.mark.sampled
@pytest.mark.parametrize(("harmless", "mistake"), list(CASES))
def test_harmless_differences_do_not_hide_mistakes(harmless, mistake):
    of_activations, words = MISTAKES[mistake]
    grad_fn = ours(lambda w, x, key: of_activations(HARMLESS[harmless](key, x @ w)))
    if mistake == "time first" and harmless not in (
        "nothing",
        "dropout",
        "bfloat16",
        "batch statistics",
        "both",
    ):
        words = "batch_axis="
    with jax.set_mesh(mesh_of()):
        if words is None:
            caveat = CAVEATS.get(harmless)
            with pytest.warns(UserWarning, match=caveat) if caveat else contextlib.nullcontext():
                assert grad_fn.check(W, X, jax.random.key(0)) is None
        else:
            with pytest.raises(ValueError, match=words):
                grad_fn.check(W, X, jax.random.key(0))


@long
@pytest.mark.parametrize(
    "loss",
    [lambda h: jnp.sqrt(jnp.mean(h[:, 0, 0] ** 4)), lambda h: jnp.mean((h - jnp.roll(h, 1, (0, 1))) ** 2)],
    ids=["root", "neighbours"],
)
def test_unexplained_difference_is_refused(loss):
    with (
        jax.set_mesh(mesh_of()),
        pytest.raises(ValueError, match="must be a mean of terms that each depend on one row"),
    ):
        ours(lambda w, x: (loss(x @ w), jnp.std(x @ w)), has_aux=True).check(W, X)


@long
def test_batch_axis_may_be_another_axis():
    def loss_fn(w, batch, first):
        out = recurrent(batch["x"] @ w + first[None])
        return jnp.mean(out**2 * batch["weight"][None, :, None]), out

    args = W, {"x": X[:5], "weight": X[0, :, 0]}, X[1]
    with jax.set_mesh(mesh_of()):
        grad_fn = ours(loss_fn, has_aux=True, batch_axis=(1, 0))
        grad_fn.check(*args)
        np.testing.assert_allclose(grad_fn(*args)[0][1], loss_fn(*args)[1], atol=1e-5)
        with pytest.raises(ValueError, match=r"equally many rows.* batch_axis="):
            ours(loss_fn)(*args)
        with pytest.raises(ValueError, match=r"batch_axis=2 does not fit .*\(12, 8\)"):
            ours(loss_fn, batch_axis=2)(*args)


@pytest.mark.parametrize(
    "made", ["inside", pytest.param("by Keras", marks=long), pytest.param("of the rows", marks=long)]
)
def test_identical_random_numbers_on_all_workers_are_refused(made):
    def loss_fn(w, x, step, seed):
        key = {"inside": jax.random.fold_in(jax.random.key(0), step), "by Keras": seed * 1}.get(made)
        key = jax.random.key(x.sum().astype(int)) if key is None else key
        same_for_all = jax.random.normal(jax.random.key(1), (8, 8))
        return jnp.mean(dropout(key, x @ w @ same_for_all) ** 2)

    args = W, X, jnp.int32(3), np.array([7, 0], np.uint32)
    with jax.set_mesh(mesh_of()):
        if made == "inside":
            with pytest.raises(ValueError, match=r"same random numbers.* Make it outside"):
                ours(loss_fn).check(*args)
        else:
            ours(loss_fn).check(*args)


@long
@pytest.mark.parametrize(("kind", "accumulate"), [("auto", 2), ("explicit", 1)])
def test_a_module_passes_and_stays_as_it_was(kind, accumulate):
    with jax.set_mesh(mesh_of(kind, data=2, model=2)):
        model = Module(nnx.Rngs(0))
        before = numbers(model)
        with pytest.warns(UserWarning, match="statistics of the batch"):
            ours(module_loss, accumulate=accumulate).check(model, jax.device_put(batch_of(0), P("data")))
    assert_bit_equal(numbers(model), before)


@long
def test_without_a_mesh_all_devices_are_workers():
    with pytest.raises(ValueError, match=f"1/{jax.device_count()} of the rows"):
        ours(lambda w, x: jnp.sum((x @ w) ** 2)).check(W, X)


@long
def test_loss_with_collectives_is_checked():
    def loss_fn(w, x):
        h = x @ w
        return jnp.mean(jnp.cos(h - jax.lax.pmean(h.mean(), "data")))

    ours(loss_fn).check(W, X)
    with pytest.raises(ValueError, match="fixed divisor"):
        ours(lambda w, x: loss_fn(w, x) * len(x) / 16).check(W, X)


@long
def test_sum_mistaken_for_a_mean_is_refused():
    def loss_fn(w, x):
        return jnp.mean((x @ w) ** 2), {"total": jnp.cumsum(x**2)[-1], "perplexity": jnp.exp(jnp.mean(x))}

    with (
        jax.set_mesh(mesh_of()),
        pytest.raises(ValueError, match=r"value \['total'\] .* a value for each row"),
    ):
        ours(loss_fn, has_aux=True).check(W, X)


def test_check_refuses_calls_it_cannot_compare():
    grad_fn = ours(lambda w, x: optax.l2_loss(x @ w).mean())
    with jax.set_mesh(mesh_of()):
        with pytest.raises(ValueError, match="before the loop"):
            jax.jit(grad_fn.check)(W, X)
        with pytest.raises(ValueError, match="not finite"), jax.disable_jit():
            jax.jit(grad_fn.check)(W, X * np.nan)


def test_standardized_advantages_warn_with_the_size_of_the_error():
    grad_fn = ours(lambda w, x: jnp.mean(jnp.cos(x @ w) * normalised(x)))
    with jax.set_mesh(mesh_of()), pytest.warns(UserWarning, match=r"off by \d+\.\d%.* advantages"):
        grad_fn.check(W, X)


def test_small_mistake_warns_in_bfloat16_and_is_refused_in_float32():
    def check(dtype):
        def loss_fn(w, x):
            h = jnp.square((x @ w).astype(dtype).astype(jnp.float32))
            return h.mean() + 1e-5 * h.sum()

        ours(loss_fn).check(W, X)

    with jax.set_mesh(mesh_of()):
        with pytest.warns(UserWarning, match="model in float32"):
            check(jnp.bfloat16)
        with pytest.raises(ValueError, match="sum over the rows"):
            check(jnp.float32)


def test_single_worker_warns_that_nothing_was_compared():
    with jax.set_mesh(make_mesh(1)), pytest.warns(UserWarning, match="compared nothing"):
        ours(lambda w, x: jnp.sum(x @ w)).check(W, X)
