"""Parameters and moments divided among the workers: what `make_train_step` reports, holds and sends."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import PartitionSpec

import scape_jax
from scape_jax._core.collectives import reduce_scatter
from tests.helpers import assert_close, make_mesh
from tests.scape_jax.side_by_side import BLOCK, make_batches, make_params, make_step, on_host


def run(**options):
    """(exact parameters, metrics) after each step of eight workers."""
    settings = dict(weight_decay=0.1, density=0.1, block_size=BLOCK, axis_name="data") | options
    step = make_step(scape_jax.scape(lambda count: 0.05 / (1 + count), **settings), 8)
    params = make_params()
    state, out = step.init(params), []
    for batch in make_batches(8, 8):
        params, state, metrics = step(params, state, batch)
        figures = {k: float(v) for k, v in (metrics | step.telemetry(state)).items()}
        figures.pop("residual_norm")  # owners hold a part of it
        out.append((on_host(step.weights(params, state)), figures))
    return out


@pytest.mark.long
@pytest.mark.parametrize("options", [{"density_warmup_steps": 3}, {"rule": "paper"}], ids=str)
def test_same_weights_and_telemetry_as_the_replicated_form(options):
    for (params, metrics), (others, theirs) in zip(
        run(sharded=jnp.float32, **options), run(**options), strict=True
    ):
        assert_close(params, others, terms=100)
        assert metrics == pytest.approx(theirs, rel=1e-4, abs=1e-6)


def test_bfloat16_copies_lose_no_decay():
    """Off the mask only the decay acts, 1e-4 a step here: less than half of what bfloat16 resolves."""
    params = {"w": jnp.ones((64, 128))}
    tx = scape_jax.scape(1e-3, 0.01, weight_decay=0.1, axis_name="data", sharded=True, density_warmup_steps=0)
    step = make_step(tx, 2)
    state = step.init(params)
    gradient = np.zeros((2, 64, 128), np.float32)
    for _ in range(50):
        params, state, _ = step(params, state, {"w": gradient})
    assert params["w"].dtype == jnp.bfloat16
    np.testing.assert_allclose(step.weights(params, state)["w"], (1 - 1e-4) ** 50, rtol=1e-5)


def test_worker_holds_the_expected_bytes():
    """4 bytes a parameter for the residual, 8 / W for masters and moments, the masks; 2 for the working copy."""
    size, num_workers = 2**20, 8
    tx = scape_jax.scape(1e-3, 0.1, rule="paper", axis_name="data", sharded=True)
    step, params = make_step(tx, num_workers), {"w": np.zeros((1024, 1024), np.float32)}
    held = lambda tree: sum(x.addressable_shards[0].data.nbytes for x in jax.tree.leaves(tree))  # noqa: E731
    assert held(step.place(params)) == 2 * size
    scalars = 4 + 4 + 4 * 4
    assert held(step.init(params)) == 4 * size + 8 * size // num_workers + size // 8 + size // 64 + scalars


@pytest.mark.long
@pytest.mark.parametrize(
    ("num_workers", "options"),
    [
        (1, {}),
        (2, {}),
        (8, dict(payload_dtype=jnp.bfloat16, codec="index", density_warmup_steps=8)),
    ],
)
def test_closed_form_of_the_bytes_equals_the_jaxpr(num_workers, options):
    tx = scape_jax.scape(1e-3, 0.1, rule="paper", block_size=BLOCK, axis_name="data", sharded=True, **options)
    step = make_step(tx, num_workers)
    step.init(make_params())
    for level, number in ((0, 1), (tx.final_level, None)):
        found, closed = step.collective_bytes(level), step.wire_bytes(number)
        assert found["reduce_scatter"] == closed.reduce_scatter_operand
        assert found["all_reduce"] == closed.all_reduce_operand
        assert found["all_gather"] == closed.all_gather_operand
        assert found["num_reduce_scatter"] == (num_workers > 1)


def test_fewer_bytes_than_the_replicated_form():
    """Values come back in bfloat16."""
    params = {"w": jax.ShapeDtypeStruct((4096, 4096), jnp.float32)}
    sent = [
        scape_jax.wire_bytes(params, num_workers=64, density=0.1, rule="paper", sharded=s)
        for s in (False, True)
    ]
    assert sent[1].values_bytes == pytest.approx(0.75 * sent[0].values_bytes, rel=1e-3)
    assert sent[1].mask_bytes == sent[0].mask_bytes


def test_no_reduce_scatter_on_cpus():
    """The order of its sum would be up to gloo."""
    mesh, x = make_mesh(2), jnp.arange(12.0).reshape(4, 3)
    added = jax.shard_map(
        lambda x: reduce_scatter(x, "data"),
        mesh=mesh,
        in_specs=PartitionSpec("data"),
        out_specs=PartitionSpec("data"),
        check_vma=False,
    )
    program = jax.jit(added).lower(x).compile()
    assert "all-to-all" in program.as_text() and "reduce-scatter" not in program.as_text()
    assert jax.jit(added)(x).tolist() == (x[:2] + x[2:]).reshape(-1).tolist()
