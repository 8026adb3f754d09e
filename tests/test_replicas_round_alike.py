"""Two things that are exact on a CPU and not on an accelerator must not be in an update or an exchange.

A GPU adds floats that meet in a scatter in any order, so that replicas drift; and at the default precision a GPU multiplies
float32 matrices with 10 bits, a TPU with 7.
"""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from jax import lax
from jax.extend.core import subjaxprs
from jax.sharding import Mesh, PartitionSpec

import gasloc_jax
from gasloc_jax import plain
from tests.helpers import long
from tests.scape_jax.contract_table import COMMUNICATING, make_params

QUICK = ("topk adamw", "scape", "onebit")
OUTER = {
    "gasloc": lambda: gasloc_jax.gasloc(axis_name="w"),
    "spice": lambda: gasloc_jax.gasloc(
        topology=gasloc_jax.random_ring(peers=2), payload_density=0.25, axis_name="w"
    ),
    "diloco": lambda: gasloc_jax.diloco(axis_name="w"),
}


def inexact(jaxpr, one_message=0):
    """one_message: so many terms are known to go to different entries."""
    found, constants = [x for inner in subjaxprs(jaxpr) for x in inexact(inner, one_message)], set()
    for x in jaxpr.eqns:
        name = x.primitive.name
        if name == "broadcast_in_dim" and not x.invars[0].aval.shape:
            constants.add(x.outvars[0])
        if name == "scatter-add":
            terms = x.invars[2]
            in_any_order = terms in constants or not jnp.issubdtype(terms.aval.dtype, jnp.floating)
            is_exact = in_any_order or x.params["unique_indices"] or terms.aval.size <= one_message
        elif name == "dot_general":
            is_exact = x.params["precision"] == (lax.Precision.HIGHEST,) * 2
        else:
            continue
        found += [] if is_exact else [f"{name} {x.outvars[0].aval}"]
    return found


def update_of_four_workers(tx, params):
    update = lambda x: tx.update(x, tx.init(x), x)[0]  # noqa: E731
    mesh = Mesh(np.array(jax.devices()[:4]), ("w",))
    mapped = jax.shard_map(
        update, mesh=mesh, in_specs=PartitionSpec(), out_specs=PartitionSpec(), check_vma=False
    )
    return jax.make_jaxpr(mapped)(params).jaxpr


@pytest.mark.parametrize("name", [x if x in QUICK else pytest.param(x, marks=long) for x in COMMUNICATING])
def test_optimizers_use_no_inexact_ops(name):
    found = inexact(update_of_four_workers(COMMUNICATING[name]("w"), make_params()))
    # Whitening's factor and its product with a root in bfloat16 are each worker's own, and need no more bits.
    own = ("[1,8,8]", "[8,24]", "[1,5,5]", "[5,13]") if name.startswith("whitened") else ()
    assert found == [f"dot_general float32{shape}" for shape in own]


@pytest.mark.parametrize("name", OUTER)
def test_outer_optimizers_use_no_inexact_ops(name):
    assert not inexact(update_of_four_workers(OUTER[name](), jnp.ones((64, 64))), one_message=64 * 64 // 4)


def test_plain_round_uses_no_inexact_ops():
    theta, inner = jnp.ones((2, 3, 4)), optax.sgd(0.1)
    rest = jax.vmap(inner.init)(theta), jnp.ones((2, 5, 3, 4)), jnp.array([5, 3]), jnp.full((2, 2), 0.5)
    one_round = lambda x: plain.gasloc_round(x, x, *rest, lambda x, y: jnp.sum(x * y), inner)  # noqa: E731
    assert not inexact(jax.make_jaxpr(one_round)(theta).jaxpr)
