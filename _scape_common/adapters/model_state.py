"""Derives per-worker RNG keys, and synchronizes a model's non-trainable state between workers."""

import math
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.collectives import low_latency
from _scape_common.typing import PyTree


def is_key(x: object) -> bool:
    """Returns whether `x` is an array of typed PRNG keys, as from `jax.random.key`."""
    return jnp.issubdtype(getattr(x, "dtype", jnp.float32), jax.dtypes.prng_key)


def is_raw_key(x: Any) -> bool:
    """Returns whether an array has the shape and dtype of a legacy `jax.random.PRNGKey`."""
    return x.dtype == jnp.uint32 and x.shape == jax.eval_shape(lambda: jax.random.PRNGKey(0)).shape


def split_keys(tree: PyTree) -> tuple[Any, Any]:
    """Splits every PRNG key in a pytree, and returns (the tree to carry on, the tree to use now)."""

    def split(key: jax.Array) -> tuple[jax.Array, jax.Array]:
        both = jax.vmap(jax.random.split)(key.reshape(-1))
        return both[:, 0].reshape(key.shape), both[:, 1].reshape(key.shape)

    leaves, treedef = jax.tree.flatten(tree)
    pairs = [split(x) if is_key(x) else (x, x) for x in leaves]
    return treedef.unflatten([x for x, _ in pairs]), treedef.unflatten([x for _, x in pairs])


def per_worker_keys(tree: PyTree, worker: jax.Array) -> Any:
    """Folds the worker index into every PRNG key. Worker 0 keeps its keys, and so matches a single-device run."""

    def fold_in_worker(key: jax.Array) -> jax.Array:
        # Count down from 2**32, since flax.nnx folds in the number of the draw, which counts up from 0.
        fold = lambda key: jax.random.fold_in(key, jnp.uint32(0) - worker.astype(jnp.uint32))  # noqa: E731
        return jnp.where(worker == 0, key, jax.vmap(fold)(key.reshape(-1)).reshape(key.shape))

    return jax.tree.map(lambda x: fold_in_worker(x) if is_key(x) else x, tree)


def per_worker_key(x: Any, worker: jax.Array) -> Any:
    """Folds the worker index into one array if it is a typed or legacy PRNG key."""
    if is_raw_key(x):
        return jax.random.key_data(per_worker_keys(jax.random.wrap_key_data(x), worker))
    return per_worker_keys(x, worker)


def synchronize_state(tree: PyTree, axes: tuple[str, ...]) -> Any:
    """Averages floating-point leaves over the workers, and broadcasts all other leaves from worker 0.

    Communicates one all-reduce of the tree.
    """
    workers = math.prod(lax.axis_size(a) for a in axes)
    if workers == 1 or not jax.tree.leaves(tree):
        return tree
    is_first = lax.axis_index(axes) == 0

    def to_summand(x: jax.Array) -> jax.Array:
        if _is_floating(x):
            return x.astype(jnp.promote_types(x.dtype, jnp.float32))
        return jnp.where(is_first, _to_bits(x), 0)

    def from_sum(x: jax.Array, total: jax.Array) -> jax.Array:
        return (total / workers).astype(x.dtype) if _is_floating(x) else _from_bits(total, x)

    return jax.tree.map(from_sum, tree, low_latency.psum(jax.tree.map(to_summand, tree), axes))


def broadcast_from(tree: PyTree, is_it: jax.Array, axes: tuple[str, ...], groups: Any = None) -> Any:
    """Broadcasts a pytree, bit for bit, from the one worker of each group on which `is_it` is true, in one all-reduce."""
    sent = jax.tree.map(lambda x: jnp.where(is_it, _to_bits(x), 0), tree)
    return jax.tree.map(_from_bits, lax.psum(sent, axes, axis_index_groups=groups), tree)


def exact_mean(tree: PyTree, axes: tuple[str, ...]) -> Any:
    """Averages like `synchronize_state`, but keeps the exact bits of replicated values. It takes two all-reduces."""
    # Equal values have offsets of exactly 0 from the first worker's, whereas their plain mean may be rounded.
    first = broadcast_from(tree, lax.axis_index(axes) == 0, axes)
    offsets = jax.tree.map(lambda x, base: x - base if _is_floating(x) else x, tree, first)

    def add(base: jax.Array, offset: jax.Array) -> jax.Array:
        return jnp.where(offset == 0, base, base + offset) if _is_floating(base) else base

    return jax.tree.map(add, first, synchronize_state(offsets, axes))


def _is_floating(x: jax.Array) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def _to_bits(x: jax.Array) -> jax.Array:
    """Converts an array of floats, bools or PRNG keys losslessly to integers."""
    if is_key(x):
        return jax.random.key_data(x)
    if _is_floating(x):
        return lax.bitcast_convert_type(x, jnp.dtype(f"uint{8 * x.dtype.itemsize}"))
    return x.astype(jnp.uint32) if x.dtype == jnp.bool_ else x


def _from_bits(bits: jax.Array, like: jax.Array) -> jax.Array:
    if is_key(like):
        return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(like))
    return lax.bitcast_convert_type(bits, like.dtype) if _is_floating(like) else bits.astype(like.dtype)


def unwrap_keys(tree: PyTree) -> Any:
    """Replaces each typed PRNG key in a pytree by its raw uint32 data."""
    return jax.tree.map(lambda x: jax.random.key_data(x) if is_key(x) else x, tree)
