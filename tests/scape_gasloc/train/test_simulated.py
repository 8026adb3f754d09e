"""Workers that are simulated on one device take the steps of a mesh."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from scape_gasloc.train import simulated
from tests.helpers import assert_close, long
from tests.quick_compile import quickest_compile  # noqa: F401
from tests.scape_jax.side_by_side import linear_loss, make_batches, make_params, make_step, one_program, run

WORKERS, STEPS = 4, 3
SHAPES = {"bias": (70,), "w": (37, 64)}


METHODS = {
    "adamw": lambda **k: scape_jax.adamw(1e-2, **k),
    "scape": lambda **k: scape_jax.scape(1e-2, 0.1, block_size=64, **k),
    "onebit": lambda **k: scape_jax.onebit(1e-2, 0.5, block_size=1024, **k),
}


@long
@pytest.mark.parametrize("name", METHODS)
def test_simulated_workers_match_a_mesh(name) -> None:
    tx = one_program(METHODS[name](axis_name="data"))
    params, batches = make_params(shapes=SHAPES), make_batches(WORKERS, STEPS, shapes=SHAPES)
    wanted = run(make_step(tx, WORKERS), params, batches)[-1][0]
    steps = simulated.make_steps(linear_loss, tx, WORKERS, "data")
    start = simulated.begin(tx, jax.tree.map(jnp.asarray, params), WORKERS, "data")
    found, losses = steps(start, jax.tree.map(lambda *x: np.stack(x), *batches))
    assert losses.shape == (STEPS,)
    assert_close(found.params, wanted, "params")
