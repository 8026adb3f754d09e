"""Distributed Lion against its float64 reference and optax.lion, and what becomes of ties and zeros."""

import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax.sharding import PartitionSpec

import scape_jax
from scape_jax._baselines.vote import majority_vote
from tests.helpers import assert_close, long, make_mesh
from tests.reference import lion as reference_lion
from tests.reference import scape as reference
from tests.scape_jax.side_by_side import make_batches, make_params, make_step, run, state_of, worker_gradients

SHAPES = {"bias": (7,), "table": (9, 70), "temperature": ()}


def voted(x: np.ndarray) -> np.ndarray:
    """(W, *shape) -> (2, *shape), the results of two steps with the same votes."""
    vote = jax.jit(jax.vmap(lambda own, t: majority_vote([own], t, "data")[0], (0, None), axis_name="data"))
    return np.stack([vote(x.astype(np.float32), t)[0] for t in range(2)])


@pytest.mark.parametrize("num_workers", [pytest.param(3, marks=long), 4])
def test_equals_reference(num_workers: int) -> None:
    options: dict = {"learning_rate": lambda count: 0.01 / (1 + count), "weight_decay": 0.1}
    params, batches = make_params(shapes=SHAPES), make_batches(num_workers, 8, shapes=SHAPES)
    for batch in batches:
        table = batch["table"]
        table[:, 1] = table[:, :, 7] = table[1:, 4] = table[:2, :, 9] = table[:, 6, 3] = 0
    batches[3]["table"][1, 0, 0] = np.nan
    ref = reference_lion.DistributedLion(params, reference.Settings(num_workers, b2=0.99, **options))
    step = make_step(scape_jax.distributed_lion(**options, axis_name="data"), num_workers)
    for (found, opt_state, _), batch in zip(run(step, params, batches), batches, strict=True):
        ref.step(worker_gradients(batch, num_workers))
        assert_close(found, ref.params, "params", dtype=jnp.float32)
        momentum = state_of(opt_state, scape_jax.DistributedLionState).momentum
        assert_close(
            momentum, jax.tree.map(lambda *m: np.stack(m), *ref.momentum), "params", dtype=jnp.float32
        )


def test_one_worker_is_optax_lion() -> None:
    """Also in a row that never has a gradient, and in one that has only its momentum."""
    params = make_params(shapes=SHAPES)
    grads = make_batches(20, 1, shapes=SHAPES)[0]
    grads["table"][:, 1] = grads["table"][2:, 3] = 0

    def updates(tx):
        return jax.lax.scan(lambda state, g: tx.update(g, state, params)[::-1], tx.init(params), grads)[1]

    ours = scape_jax.distributed_lion(0.01, weight_decay=0.1, clip_norm=None)
    assert_close(updates(ours), updates(optax.lion(0.01, weight_decay=0.1)))


def test_two_steps_average_to_the_exact_vote() -> None:
    """With ties, rows that few workers have seen, a row and a column that none has, and a single frozen entry."""
    x = np.random.default_rng(0).standard_normal((8, 64, 64))
    x[1:, 0] = x[::2, 1] = x[:, 2] = x[:, :, 5] = x[:, 9, 9] = 0
    steps, exact = voted(x), np.sign(np.sign(x).sum(0))
    np.testing.assert_array_equal(steps.mean(0), exact)
    assert not steps[:, 2].any() and not steps[:, :, 5].any()
    ties = np.where(exact == 0, steps[0], 0)
    assert np.abs(ties).mean() > 0.2 and abs(ties.mean()) < 0.03
    # Random signs give about 8; the same coins in every row give 17.
    assert np.linalg.norm(ties, 2) < 10


def test_compiled_collectives_carry_the_bytes_of_wire_bytes() -> None:
    tx, params = scape_jax.distributed_lion(0.01, axis_name="data"), {"w": jnp.ones((40, 70))}
    update = jax.shard_map(
        lambda g: tx.update({"w": g[0]}, tx.init(params))[0],
        mesh=make_mesh(4),
        in_specs=PartitionSpec("data"),
        out_specs=PartitionSpec(),
    )
    text = jax.jit(update).lower(jnp.ones((4, 40, 70))).compile().as_text()

    def result_bytes(collective: str) -> int:
        (result,) = re.findall(rf"= (.*) {collective}\(", text)
        return sum(4 * np.array(x.split(","), int).prod() for x in re.findall(r"u32\[([\d,]+)\]", result))

    wire = tx.wire(params, num_workers=4)
    assert result_bytes("all-to-all") == wire.reduce_scatter_operand
    assert result_bytes("all-gather") == 4 * wire.all_gather_operand


def test_sends_as_much_as_onebit() -> None:
    params = {"w": jax.ShapeDtypeStruct((768, 2048), jnp.float32)}
    lion, onebit = (
        make(0.01).wire(params, num_workers=8) for make in (scape_jax.distributed_lion, scape_jax.onebit)
    )
    assert lion.total_bytes == pytest.approx(onebit.total_bytes, rel=0.01)


@pytest.mark.parametrize("after", [3, 8])
def test_other_workers_have_the_same_mean_momentum(after: int) -> None:
    momentum = np.random.default_rng(0).standard_normal((4, 5), np.float32)
    state = state_of(scape_jax.distributed_lion(0.01).init(momentum[0]), scape_jax.DistributedLionState)
    new = scape_jax.resize_workers(state._replace(momentum=momentum), after).momentum
    assert new.shape == (after, 5)
    assert_close(new.mean(0), momentum.mean(0), "params")
