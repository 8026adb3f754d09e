"""One bit an entry: equal to the NumPy float64 reference over several steps."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from pallas_kernels._dispatch import interpret_mode
from tests.helpers import assert_close, long
from tests.pallas_kernels.triton_on_cpu import needs_triton
from tests.reference import onebit as reference_onebit
from tests.reference import scape as reference
from tests.scape_jax.side_by_side import (
    assert_step_matches,
    kernels_of,
    make_batches,
    make_params,
    make_step,
    one_program,
    run,
    schedule,
    state_of,
    worker_gradients,
)

# Five rows of 256, the last one short, and one; two more are filling where four workers own them. The rest travels whole.
SHAPES = {"a": (6, 180), "b": (16, 16), "bias": (7,), "norm/weight": (16, 32), "small": (3, 5)}
ROWS = {"a": 5, "b": 1}
BLOCK = 256


def with_idle_parts(batches: list[dict], num_workers: int) -> list[dict]:
    """Two rows and a column of `a` never have a gradient; after three steps another row has one on the last worker alone."""
    for t, batch in enumerate(batches):
        batch["a"][:, 1:3] = batch["a"][:, :, 7] = 0
        batch["a"][: -(len(batch["a"]) // num_workers) if t >= 3 else None, 4] = 0
        batch["b"][:, 5 if t else 16 :] = 0
    return batches


def owners_rows(x: np.ndarray) -> np.ndarray:
    """(W, R/W, B) -> (rows of all leaves, B); filling rows hold nothing."""
    rows = x.reshape(-1, BLOCK)
    assert not rows[sum(ROWS.values()) :].any()
    return rows[: sum(ROWS.values())]


TURNS = {"density": 0.25, "clip_norm": 1.0, "weight_decay": 0.1, "linger": 3}


@pytest.mark.parametrize(
    ("num_workers", "options", "implementation"),
    [
        (2, TURNS | {"density_warmup_steps": 2}, None),
        pytest.param(2, TURNS, "triton", marks=needs_triton),
        (1, {"density": 1.0, "clip_norm": 1.0}, None),
        (4, {"density": 1.0, "clip_norm": None}, None),
        pytest.param(1, {"density": 0.25, "clip_norm": None, "weight_decay": 0.1}, None, marks=long),
        pytest.param(4, {"density": 0.25, "clip_norm": 1.0, "density_warmup_steps": 4}, None, marks=long),
    ],
)
@interpret_mode()
def test_equals_reference(num_workers: int, options: dict, implementation: str | None) -> None:
    steps = 5 if implementation == "triton" else 8  # its interpreter is slow
    options = {"learning_rate": schedule, "block_size": BLOCK} | options
    params, batches = make_params(shapes=SHAPES), make_batches(num_workers, steps, shapes=SHAPES)
    with_idle_parts(batches, num_workers)
    of_rule = {name: value for name, value in options.items() if name == "linger"}
    of_reference = {name: value for name, value in options.items() if name not in of_rule}
    settings = reference.Settings(num_workers=num_workers, **of_reference)
    ref = reference_onebit.OneBit(params, settings, **of_rule)
    tx = scape_jax.onebit(**options, axis_name="data", implementation=implementation)
    step = make_step(one_program(tx), num_workers)
    records = run(step, params, batches)
    assert bool(kernels_of(step, params, batches[0])) == (implementation == "triton")
    for (found, opt_state, metrics), batch in zip(records, batches, strict=True):
        ref.step(worker_gradients(batch, num_workers))
        assert_step_matches(ref, found, metrics)
        state = state_of(opt_state, scape_jax.OneBitState | scape_jax.LingeringOneBitState)
        for path in ROWS:
            want = np.stack([worker[path].reshape(-1) for worker in ref.residual])
            assert_close(state.residual[path], want, "params", dtype=jnp.float32)
        want = np.concatenate([ref.momentum[path] for path in ROWS])
        assert_close(owners_rows(state.momentum), want, "params", dtype=jnp.float32)


@pytest.mark.parametrize("density", [pytest.param(1.0, marks=long), 0.25])
def test_what_has_no_gradient_stands_still(density: float) -> None:
    """Unused words of a vocabulary, idle experts, masked outputs, a frozen leaf, a unit that is dead in one layer of two;
    their rows of B hold used entries, too.
    """
    shapes = {
        "embedding": (50, 24),
        "expert": (3, 16, 40),
        "head": (24, 50),
        "frozen": (20, 20),
        "layers": (2, 32, 40),
    }
    params, batches = make_params(shapes=shapes), make_batches(2, 12, shapes=shapes)
    for t, batch in enumerate(batches):
        batch["embedding"][:, 41:] = batch["head"][:, :, 41:] = batch["frozen"][:] = batch["layers"][
            :, 1, :, 7
        ] = 0
        batch["expert"][:, 1 if t < 6 else 2] = 0
    tx = scape_jax.onebit(1e-2, density, block_size=BLOCK, axis_name="data")
    records = [record[0] for record in run(make_step(tx, 2), params, batches)]
    halfway, found = records[5], records[-1]
    idle = {"embedding": np.s_[41:], "head": np.s_[:, 41:], "frozen": np.s_[:], "layers": np.s_[1, :, 7]}
    for path, still in idle.items():
        np.testing.assert_array_equal(found[path][still], params[path][still])
    np.testing.assert_array_equal(halfway["expert"][1], params["expert"][1])
    np.testing.assert_array_equal(found["expert"][2], halfway["expert"][2])
    for path, used in {
        "embedding": np.s_[:41],
        "head": np.s_[:, :41],
        "expert": np.s_[:],
        "layers": np.s_[0],
    }.items():
        assert (
            found[path][used] != params[path][used]
        ).mean() > 0.7  # some have gone back to where they were


def rows_that_move(linger: int, grads: np.ndarray) -> list[list[int]]:
    """For each step at density 0.25."""
    tx, params = (
        scape_jax.scale_by_onebit(0.25, block_size=BLOCK, linger=linger),
        {"w": jnp.zeros(grads.shape[1:])},
    )
    state, update, found = tx.init(params), jax.jit(tx.update), []
    for g in grads:
        updates, state = update({"w": jnp.asarray(g, jnp.float32)}, state, params)
        found.append(np.flatnonzero(np.any(updates["w"], axis=1)).tolist())
    return found


def test_a_rare_word_lingers_until_its_gradient_has_arrived() -> None:
    """Word 0 is in every batch, word 1 in the second, and word 2 only in the fourth, which is skipped and takes no turn."""
    grads = np.random.default_rng(0).standard_normal((8, 32, 32))
    grads[:, 3:] = grads[np.arange(8) != 1, 1] = grads[np.arange(8) != 3, 2] = 0
    grads[3, 0, 0] = np.nan
    assert rows_that_move(0, grads) == [[0], [0, 1], [0], [], [0], [0], [0], [0]]
    assert rows_that_move(3, grads) == [[0], [0, 1], [0, 1], [], [0, 1], [0, 1], [0], [0]]


@long
def test_what_lingers_on_one_worker_lingers_after_it_has_left() -> None:
    tx = scape_jax.onebit(1e-2, 0.25, block_size=BLOCK, axis_name="data", linger=3)
    params, (batch,) = make_params(shapes=SHAPES), make_batches(4, 1, shapes=SHAPES)
    batch["a"][: -(len(batch["a"]) // 4), 4] = batch["a"][:, 5] = 0
    ((_, state, _),) = run(make_step(tx, 4), params, [batch])
    new = scape_jax.resize_workers(state, 3)
    assert jax.tree.map(jnp.shape, new) == jax.tree.map(jnp.shape, make_step(tx, 3).init(params))
    steps_left = state_of(new, scape_jax.LingeringOneBitState).steps_left
    np.testing.assert_array_equal(steps_left[:, :6], [[3, 3, 3, 3, 3, 0]] * 3)


def test_nearly_equal_gradients_move_all_alike() -> None:
    """The rotation makes one large entry of them, which a bit cannot tell. The first row of three has others."""
    shape, rng = (3, 32, 128), np.random.default_rng(0)
    tx, params = scape_jax.scale_by_onebit(clip_norm=None), {"w": jnp.zeros(shape)}
    state, update = tx.init(params), jax.jit(tx.update)
    for _ in range(4):
        grads = np.array([0.0, -1.0, 1.0])[:, None, None] + 0.2 * rng.standard_normal(shape)
        updates, state = update({"w": jnp.asarray(grads, jnp.float32)}, state, params)
        assert (np.sign(updates["w"][1:]) == np.sign(grads[1:].mean((1, 2), keepdims=True))).mean() > 0.9
    assert 0.4 < (np.asarray(updates["w"][0]) > 0).mean() < 0.6


@pytest.mark.sampled
@pytest.mark.parametrize("after", [3, 1, 8])
def test_resizing_preserves_the_state(after: int) -> None:
    tx = scape_jax.onebit(1e-2, block_size=BLOCK, axis_name="data")
    ((_, state, _),) = run(make_step(tx, 4), make_params(shapes=SHAPES), make_batches(4, 1, shapes=SHAPES))
    new = scape_jax.resize_workers(state, after)
    like = make_step(tx, after).init(make_params(shapes=SHAPES))
    assert jax.tree.map(jnp.shape, new) == jax.tree.map(jnp.shape, like)
    old, new = (state_of(x, scape_jax.OneBitState) for x in (state, new))
    rows = owners_rows(new.momentum)
    assert rows.any(axis=1).all()
    np.testing.assert_array_equal(rows, owners_rows(old.momentum))
    for path in ROWS:
        np.testing.assert_allclose(new.residual[path].mean(0), old.residual[path].mean(0), atol=1e-6)
