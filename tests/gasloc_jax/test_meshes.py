"""Rounds on a mesh as jax.make_mesh makes it, whose axes are explicit."""

from typing import Any

import jax
import optax
import pytest
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

import gasloc_jax
from tests.gasloc_jax.side_by_side import loss_fn, make_batches, make_mesh, make_params, on_host
from tests.helpers import assert_bit_equal

WORKERS = 2


def mean_after_a_round(mesh: Mesh, place: Any) -> Any:
    local_step = gasloc_jax.make_local_step(loss_fn, optax.sgd(0.1))
    run_round = gasloc_jax.make_round(local_step, gasloc_jax.diloco(axis_name="worker"), mesh)
    batches = jax.tree.map(place, make_batches(WORKERS, 2))
    state, _ = run_round(run_round.init(make_params()), batches, 2)
    return on_host(run_round.mean_params(state))


@pytest.mark.long
def test_explicit_mesh_matches_auto_mesh():
    mesh = jax.make_mesh((WORKERS,), ("worker",), devices=jax.devices()[:WORKERS])
    assert mesh.axis_types == (AxisType.Explicit,)
    whole = NamedSharding(mesh, PartitionSpec())
    expected = mean_after_a_round(make_mesh(WORKERS), lambda x: x)
    for place in (lambda x: x, lambda x: jax.device_put(x, whole)):
        assert_bit_equal(mean_after_a_round(mesh, place), expected)
