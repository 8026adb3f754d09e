"""Lets the replicas inside a node share the sending of their worker's messages.

After a dense all-reduce inside the node, all of its devices compute the same message. Each sends one shard of it to the
other nodes, and the results are all-gathered over the node's fast links. The optimizer's state and results are those of a
worker with one device, so a checkpoint does not depend on the number of replicas.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.collectives import low_latency
from _scape_common.typing import PyTree

_MIN_SHARDED_ENTRIES = 64  # for a few scalars, another collective would cost more than their copies
# Unlike a ContextVar, this is part of the key under which JAX caches a trace.
_replica_axes = jax.make_user_context(())


def shard_messages(fn: Callable[..., Any], axes: tuple[str, ...]) -> Callable[..., Any]:
    """Wraps a mapped function whose arguments are replicated over `axes`, so that `send_shards` divides its messages."""

    def call(*args: Any, **options: Any) -> Any:
        with _replica_axes(axes):
            return fn(*args, **options)

    return call if axes else fn


def replica_axes() -> tuple[str, ...]:
    """Returns the axes that `shard_messages` was given, inside its function."""
    return _replica_axes.value


def send_shards(
    collective: Callable[[PyTree], PyTree], tree: PyTree, lead: int = 0, until: jax.Array | None = None
) -> Any:
    """Applies a collective between workers to this replica's shard of each array, and all-gathers the results.

    The collective may change only leading axes, of which its operands have `lead`. Its results are not used before
    `until`, a true scalar from `is_computed`, so that XLA leaves it in flight for that long.
    """

    def send(tree: PyTree) -> Any:
        results = collective(tree)
        return results if until is None else jax.tree.map(lambda x: jnp.where(until, x, 0), results)

    axes = _replica_axes.value
    if not axes:
        return send(tree)
    replicas = lax.axis_size(axes)

    def take_shard(x: jax.Array) -> jax.Array:
        if x.size < _MIN_SHARDED_ENTRIES:
            return x
        x = lax.collapse(x, lead)
        x = jnp.pad(x, [(0, 0)] * lead + [(0, -x.shape[-1] % replicas)])
        size = x.shape[-1] // replicas
        return lax.dynamic_slice_in_dim(x, lax.axis_index(axes) * size, size, lead)

    def join_shards(shard: jax.Array, like: jax.Array) -> jax.Array:
        if like.size < _MIN_SHARDED_ENTRIES:
            return shard
        whole = lax.collapse(jnp.moveaxis(low_latency.all_gather(shard, axes), 0, -2), shard.ndim - 1)
        return whole[..., : math.prod(like.shape[lead:])].reshape(*shard.shape[:-1], *like.shape[lead:])

    # Nested collectives already get a shard.
    with _replica_axes(()):
        return jax.tree.map(join_shards, send(jax.tree.map(take_shard, tree)), tree)
