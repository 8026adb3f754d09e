"""rule="compensated": its plain form, what it learns, and its warm-up. test_backends.py runs it on every backend."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from scape_jax.plain import compensated_step
from tests.helpers import assert_close, long, make_mesh
from tests.reference import scape as reference
from tests.scape_jax.side_by_side import make_batches, make_params, make_step, run, worker_gradients

SHAPES = {"w": (24, 64)}


def test_plain_form_matches_the_reference():
    options = {"density": 0.1, "learning_rate": 0.01, "weight_decay": 0.1, "clip_norm": 1.0, "b1": 0.6}
    params = make_params(shapes=SHAPES)
    ref = reference.Compensated(params, reference.Settings(4, selection="leaf", block_size=64, **options))
    theta = jnp.asarray(params["w"])
    state = theta, 0 * theta, jnp.zeros((4, *theta.shape)), jnp.ones(theta.shape, bool), jnp.ones(theta.shape)
    step = jax.jit(lambda *arguments: compensated_step(*arguments, **options))
    for t, batch in enumerate(make_batches(4, 10, shapes=SHAPES), start=1):
        state = step(*state, batch["w"], t)
        ref.step(worker_gradients(batch, 4))
        np.testing.assert_array_equal(state[3], ref.mask["w"])
        assert_close(state[0], ref.params["w"], "params", dtype=jnp.float32)
    assert ref.clip_factor < 1 and state[-1].max() > 1 / (
        1 - 0.6
    )  # so both parts of the step length were used


@long
@pytest.mark.parametrize("sharded", [False, "float32"])
def test_an_entry_that_waits_longer_than_ages_count_matches_the_reference(sharded):
    options = {"density": 0.02, "learning_rate": 0.01, "block_size": 64, "density_warmup_steps": 0}
    shapes = {"w": (2, 64)}
    params, batches = make_params(shapes=shapes), make_batches(2, 320, shapes=shapes)
    for t, batch in enumerate(batches):
        batch["w"][:, 0, 3] = 50 * (t >= 300)
    ref = reference.Compensated(params, reference.Settings(2, **options), sharded=bool(sharded))
    for batch in batches:
        ref.step(worker_gradients(batch, 2))
    step = make_step(scape_jax.scape(**options, rule="compensated", sharded=sharded, axis_name="data"), 2)
    found = run(step, step.place(params), batches)
    assert found[295][1].age["w"].reshape(-1)[3] == 255 and found[-1][1].age["w"].reshape(-1)[3] < 10
    assert_close(found[-1][0], ref.params, "params", terms=320, dtype=jnp.float32)


@pytest.mark.parametrize(
    ("rule", "starves"), [("compensated", False), pytest.param("paper", True, marks=long)]
)
def test_words_that_only_one_worker_reads_are_learned(rule, starves):
    rng = np.random.default_rng(0)
    classes, languages = rng.integers(0, 8, 128), rng.permutation(128).reshape(2, 64)
    start = {"embed": 0.02 * rng.standard_normal((128, 16), np.float32)}
    head = rng.standard_normal((16, 8), np.float32)

    def loss(params, words):
        logits = params["embed"][words] @ head
        return optax.softmax_cross_entropy_with_integer_labels(logits, jnp.asarray(classes)[words]).mean()

    tx = scape_jax.scape(0.02, 0.1, rule=rule, block_size=64, density_warmup_steps=0, axis_name="data")
    batches = np.concatenate([rng.choice(language, (150, 16)) for language in languages], axis=1)
    params, _, metrics = run(scape_jax.make_train_step(loss, tx, make_mesh(2)), start, list(batches))[-1]
    unmoved = np.mean((params["embed"] == start["embed"]).all(axis=1))
    assert (unmoved > 0.2 and metrics["loss"] > 0.3) if starves else (unmoved == 0 and metrics["loss"] < 0.1)


def test_it_warms_up_by_default_and_then_sends_the_published_bytes():
    params = {"w": jax.ShapeDtypeStruct((1024, 4096), jnp.float32)}
    ours, published = (scape_jax.scape(1e-3, 0.01, rule=rule) for rule in ("compensated", "paper"))

    def sent(tx, step):
        return tx.wire(params, num_workers=8, step=step).total_bytes

    assert sent(ours, 100) > 10 * sent(published, 100)
    assert sent(ours, 2000) == pytest.approx(sent(published, 2000), abs=16)
    assert sent(scape_jax.scape(1e-3, 0.01, rule="compensated", density_warmup_steps=0), 100) == sent(
        ours, 2000
    )
