"""DeMo and SparseLoCo on 1 and 4 devices equal the NumPy float64 reference over several steps; their chunks."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from scape_jax._baselines.chunks import leaf_chunks
from scape_jax._baselines.demo import dct_basis
from tests.helpers import assert_close, long
from tests.reference import chunks as reference_chunks
from tests.reference import scape as reference
from tests.scape_jax.side_by_side import (
    assert_step_matches,
    make_batches,
    make_params,
    make_step,
    run,
    schedule,
    state_of,
    worker_gradients,
)

# Chunks of 8 x 8; a vector for each of two layers; chunks of 3 x 5, whose waves have zeros; a scalar.
SHAPES = {"layers/kernel": (2, 16, 8), "layers/scale": (2, 8), "odd": (3, 10), "temperature": ()}
STEPS = 8
METHODS: dict[str, Any] = {
    "demo": (scape_jax.demo, reference_chunks.DeMo, scape_jax.DemoState),
    "sparseloco": (scape_jax.sparseloco, reference_chunks.SparseLoCo, scape_jax.SparseLoCoState),
}


@pytest.mark.parametrize(
    ("name", "num_workers", "options"),
    [
        ("demo", 4, {"clip_norm": 1.0, "weight_decay": 0.1}),
        pytest.param("demo", 1, {"clip_norm": None}, marks=long),
        pytest.param("demo", 4, {"clip_norm": None, "payload_dtype": "bfloat16"}, marks=long),
        # Adam's first step is as large everywhere, unless for eps: which entries are the largest would be left to rounding.
        pytest.param("sparseloco", 1, {"clip_norm": None, "eps": 1e-2}, marks=long),
        ("sparseloco", 4, {"clip_norm": 1.0, "weight_decay": 0.1, "eps": 1e-2}),
    ],
)
def test_equals_reference(name: str, num_workers: int, options: dict) -> None:
    make, make_reference, kind = METHODS[name]
    options = {"learning_rate": schedule, "density": 0.1, "block_size": 64} | options
    params, batches = make_params(shapes=SHAPES), make_batches(num_workers, STEPS, shapes=SHAPES)
    ref = make_reference(params, reference.Settings(num_workers=num_workers, **options))
    records = run(make_step(make(**options, axis_name="data"), num_workers), params, batches)
    for (found, opt_state, metrics), batch in zip(records, batches, strict=True):
        ref.step(worker_gradients(batch, num_workers))
        assert_step_matches(ref, found, metrics)
        for path, residual in state_of(opt_state, kind).residual.items():
            want = np.stack([worker[path] for worker in ref.residual])
            assert_close(residual, want, "params", dtype=jnp.float32)
    assert all(np.any(ref.residual[0][path]) for path in ("layers/kernel", "odd")), "everything was sent"


def test_chunks_are_blocks_of_their_matrices() -> None:
    x = {
        path: jnp.arange(np.prod(shape, dtype=int), dtype=jnp.float32).reshape(shape)
        for path, shape in SHAPES.items()
    }
    settings = reference.Settings(density=0.1, block_size=64)
    for (path, leaf), chunks in zip(x.items(), leaf_chunks(x, 0.1, 64), strict=True):
        rows = chunks.split(leaf)
        want = [chunk.reshape(-1) for chunk in reference_chunks.chunks(path, np.asarray(leaf), settings)]
        np.testing.assert_array_equal(rows, np.stack(want))
        np.testing.assert_array_equal(chunks.join(rows), leaf)
    assert [c.sides for c in leaf_chunks(x, 0.1, 64)] == [(8, 8), (1, 8), (3, 5), (1, 1)]
    assert [c.keep for c in leaf_chunks(x, 0.1, 64)] == [6, 6, 2, 1]


def test_the_transform_is_orthonormal() -> None:
    for n in (1, 5, 64):
        np.testing.assert_allclose(dct_basis(n) @ dct_basis(n).T, np.eye(n), atol=1e-6)
    assert dct_basis(5)[1, 2] == 0


def test_fewer_workers_keep_their_moments() -> None:
    """Corrected like a residual, a second moment could be negative."""
    rng = np.random.default_rng(0)
    draw = lambda: {"w": jnp.asarray(rng.random((4, 3)), jnp.float32)}  # noqa: E731
    state = scape_jax.sparseloco(1e-3).init({"w": jnp.zeros(3)})
    inner = state_of(state, scape_jax.SparseLoCoState)
    four = inner._replace(m=draw(), v=draw(), residual=draw())
    two, six = (scape_jax.resize_workers(four, n) for n in (2, 6))
    np.testing.assert_array_equal(two.v["w"], four.v["w"][:2])
    np.testing.assert_allclose(two.residual["w"].mean(0), four.residual["w"].mean(0), rtol=1e-6)
    np.testing.assert_array_equal(six.m["w"][:4], four.m["w"])
    assert jax.tree.map(jnp.shape, six.v) == {"w": (6, 3)}
