"""Copies in host memory: each part once, whatever the mesh, and untouched by the step that reuses the buffers."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding
from jax.sharding import PartitionSpec as P

from scape_gasloc.checkpoint._snapshot import copy_to_host


@pytest.fixture(scope="module")
def mesh():
    return jax.make_mesh((2, 4), ("worker", "data"), axis_types=(AxisType.Auto,) * 2)


@pytest.mark.parametrize(
    ("spec", "parts"), [(P(), 1), (P("worker"), 2), (P(None, "data"), 4), (P(("worker", "data")), 8)]
)
def test_each_part_is_copied_once(mesh, spec, parts):
    values = np.arange(8 * 12, dtype=np.float32).reshape(8, 12)
    leaf = jax.device_put(values, NamedSharding(mesh, spec))
    (copy,) = copy_to_host({"leaf": leaf}).values()
    assert copy.sharding.memory_kind == "pinned_host"
    assert len(copy.addressable_shards) == parts
    assert sum(shard.data.nbytes for shard in copy.addressable_shards) == values.nbytes
    np.testing.assert_array_equal(copy, values)


def test_a_step_that_reuses_the_buffers_leaves_the_copies_alone(mesh):
    """Without a copy of its own a checkpoint would hold the parameters of a later step."""
    leaves = {
        "replicated": jax.device_put(jnp.full((64, 64), 3.0), NamedSharding(mesh, P())),
        "split": jax.device_put(jnp.full((64, 64), 3.0), NamedSharding(mesh, P("data"))),
    }
    step = jax.jit(lambda tree: jax.tree.map(lambda x: x + 1, tree), donate_argnums=0)
    copies = copy_to_host(leaves)
    leaves = step(step(leaves))
    for name, copy in copies.items():
        assert (np.asarray(copy) == 3).all(), name
        assert (np.asarray(leaves[name]) == 5).all(), name
