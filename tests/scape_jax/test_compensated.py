"""The default rule: its plain form, what it learns, and its warm-up. test_backends.py runs it on every backend."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import scape_jax
from scape_jax._scape.compensated import codec
from scape_jax.plain import compensated_step, look_ahead
from tests.helpers import assert_close, long, make_mesh
from tests.reference import scape as reference
from tests.reference.compensated import Compensated, quantize_int8
from tests.scape_jax.side_by_side import (
    linear_loss,
    make_batches,
    make_params,
    make_step,
    mask_in_use,
    run,
    worker_gradients,
)

SHAPES = {"w": (24, 64)}


def test_copies_of_one_gradient_agree_as_one_worker_and_close_gradients_as_many():
    values = 3 + np.random.default_rng(0).random((8, 2, codec.BLOCK), np.float32)
    for of_workers, z in ((values[[0] * 8], 1.0), (values, 2.4)):
        np.testing.assert_allclose(codec.decode_agreement(codec.encode_agreement(of_workers)), z, rtol=1e-6)


def test_plain_form_matches_the_reference():
    options = {"density": 0.1, "learning_rate": 0.01, "weight_decay": 0.1, "clip_norm": 1.0, "b1": 0.6}
    params = make_params(shapes=SHAPES)
    ref = Compensated(params, reference.Settings(4, block_size=64, **options))
    ref.count_exchanges = lambda t: 1  # the plain form has no warm-up
    theta = jnp.asarray(params["w"])
    first_of_window = (np.arange(theta.size) % 10 == 0).reshape(theta.shape)
    state = theta, 0 * theta, jnp.zeros((4, *theta.shape)), first_of_window, jnp.ones(theta.shape)
    step = jax.jit(lambda *arguments: compensated_step(*arguments, **options))
    for t, batch in enumerate(make_batches(4, 10, shapes=SHAPES), start=1):
        state = step(*state, batch["w"], t)
        ref.step(worker_gradients(batch, 4))
        np.testing.assert_array_equal(np.flatnonzero(state[3]), ref.pending["w"])
        assert_close(state[0], ref.params["w"], "params", dtype=jnp.float32)
    points = look_ahead(state[0], state[2], state[4], 300, learning_rate=0.01, b1=0.6)
    assert_close(points, np.stack([x["w"] for x in ref.points(0.01, 300)]), "params", dtype=jnp.float32)
    # So both parts of the step length were used.
    assert ref.clip_factor < 1 and state[-1].max() > 1 / (1 - 0.6)


def test_int8_matches_the_reference_and_keeps_small_values_of_any_scale():
    rng = np.random.default_rng(0)
    blocks = rng.standard_normal((200, codec.BLOCK)) * 10 ** rng.uniform(-30, 30, (200, 1))
    blocks[:, 0], blocks[:, 1], blocks[0] = 0, 1e-3 * np.abs(blocks).max(1), 0
    blocks = np.float32(blocks)
    found = np.asarray(jax.jit(lambda x: codec.decode(codec.encode(x, jnp.int8), jnp.int8))(blocks))
    assert (
        np.isclose(found.reshape(-1), quantize_int8(np.float64(blocks.reshape(-1))), 1e-6, 0).mean() > 0.999
    )
    assert not found[:, 0].any() and not found[0].any()
    np.testing.assert_allclose(found[:, 1], blocks[:, 1], rtol=0.4)
    assert (np.abs(found - blocks) <= 0.012 * np.abs(blocks).max(1, keepdims=True)).all()


def test_an_entry_that_waits_longer_than_ages_count_matches_the_reference():
    options = {
        "density": 1 / 64,
        "learning_rate": 1e-3,
        "clip_norm": None,
        "block_size": 64,
        "density_warmup_steps": 0,
    }
    lively, sudden = np.zeros((2, 1, 1, 64), np.float32)
    lively[..., 0], sudden[..., 3] = 1, 50
    params, batches = {"w": np.ones((1, 64), np.float32)}, [{"w": lively}] * 300 + [{"w": sudden}] * 2
    ref = Compensated(params, reference.Settings(1, **options))
    for batch in batches:
        ref.step(worker_gradients(batch, 1))
    found = run(make_step(scape_jax.scape(**options, axis_name="data"), 1), params, batches)
    assert found[295][1].age["w"][0, 3] == 254 and found[-1][1].age["w"][0, 3] == 0
    assert_close(found[-1][0], ref.params, "params", terms=320, dtype=jnp.float32)


@pytest.mark.parametrize(
    ("options", "starves"), [({}, False), pytest.param({"rule": "paper"}, True, marks=long)]
)
def test_words_that_only_one_worker_reads_are_learned(options, starves):
    rng = np.random.default_rng(0)
    classes, languages = rng.integers(0, 8, 128), rng.permutation(128).reshape(2, 64)
    start = {"embed": 0.02 * rng.standard_normal((128, 16), np.float32)}
    head = rng.standard_normal((16, 8), np.float32)

    def loss(params, words):
        logits = params["embed"][words] @ head
        return optax.softmax_cross_entropy_with_integer_labels(logits, jnp.asarray(classes)[words]).mean()

    tx = scape_jax.scape(0.02, 0.1, **options, block_size=64, density_warmup_steps=0, axis_name="data")
    batches = np.concatenate([rng.choice(language, (150, 16)) for language in languages], axis=1)
    params, _, metrics = run(scape_jax.make_train_step(loss, tx, make_mesh(2)), start, list(batches))[-1]
    unmoved = np.mean((params["embed"] == start["embed"]).all(axis=1))
    assert (unmoved > 0.2 and metrics["loss"] > 0.3) if starves else (unmoved == 0 and metrics["loss"] < 0.1)


def test_rare_large_gradients_are_not_clipped_while_their_mean_is_below_the_limit():
    tx = scape_jax.scape(0.01, block_size=64, axis_name="data")
    gradients = np.zeros((4, 2, 64), np.float32)
    gradients[0] = 1.9 / np.sqrt(128)
    ((_, state, metrics),) = run(make_step(tx, 4), {"w": gradients[1]}, [{"w": gradients}])
    assert metrics["clip_factor"] == 1
    np.testing.assert_allclose(state.h["w"][0], 0.1 * gradients.mean(0), rtol=0.02)


def test_the_warm_up_sends_the_entries_that_its_closed_form_counts():
    shapes = {"w": (40, 64)}
    tx = scape_jax.scape(0.01, 0.05, block_size=64, density_warmup_steps=6, axis_name="data")
    step = scape_jax.make_train_step(linear_loss, tx, make_mesh(2), telemetry=True)
    records = run(step, make_params(shapes=shapes), make_batches(2, 8, shapes=shapes))
    of_each_window = [20, 4, 3, 2, 2, 1, 1, 1]  # all, and then 5^(1 - t/6), rounded
    assert [round(20 * float(x["density"])) for *_, x in records] == of_each_window
    assert [20 * step.wire_bytes(t).density for t in range(1, 9)] == pytest.approx(of_each_window)
    assert [x["wire_bytes"] for *_, x in records] == [step.wire_bytes(t).total_bytes for t in range(1, 9)]
    # Beyond its first exchange, a step repeats the branch without the control scalars.
    again, more = step.collective_bytes(0), step.wire_bytes(5).all_gather_operand
    assert more - step.wire_bytes().all_gather_operand == again["all_gather"]


@pytest.mark.parametrize("rule", ["compensated", pytest.param("paper", marks=long)])
def test_telemetry_of_a_users_own_step_adds_up_over_its_leaves(rule):
    shapes = {"b": (7,), "v": (8, 64), "w": (24, 64)}
    tx = optax.chain(
        scape_jax.scape(0.01, 0.125, block_size=64, density_warmup_steps=0, rule=rule, axis_name="data")
    )
    records = run(make_step(tx, 2), make_params(shapes=shapes), make_batches(2, 4, shapes=shapes))
    (before, last), state = (mask_in_use(x[1][0], x[0]) for x in records[-2:]), records[-1][1]
    with jax.set_mesh(make_mesh(2)):
        whole, leaves = scape_jax.telemetry(state, "data"), scape_jax.telemetry(state, "data", per_leaf=True)
    assert [float(x["density"]) for x in leaves.values()] == [1, 0.125, 0.125]
    squares = {path: np.sum(np.where(last[path], 0, h) ** 2) / 2 for path, h in state[0].h.items()}
    assert {path: x["residual_norm"] ** 2 for path, x in leaves.items()} == pytest.approx(squares, rel=1e-5)
    assert whole["residual_norm"] ** 2 == pytest.approx(sum(squares.values()), rel=1e-5)
    if rule == "compensated":
        assert leaves["w"]["mask_overlap"] == pytest.approx(np.sum(before["w"] & last["w"]) / last["w"].sum())
        assert whole["max_age"] == 3
