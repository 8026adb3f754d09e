"""State that workers share: random keys, of which each worker has its own, and what all go on with after a step."""

import math
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels.workers._links import few_trips


def is_key(x: Any) -> bool:
    """Whether it holds typed keys, as jax.random.key makes them."""
    return jnp.issubdtype(getattr(x, "dtype", jnp.float32), jax.dtypes.prng_key)


def is_raw_key(x: Any) -> bool:
    """Whether an array is like a key of jax.random.PRNGKey, which no type tells from other numbers."""
    return x.dtype == jnp.uint32 and x.shape == jax.eval_shape(lambda: jax.random.PRNGKey(0)).shape


def split_keys(tree: Any) -> tuple[Any, Any]:
    """(the tree to go on with, the tree to use now), as in `key, now = jax.random.split(key)` for each key in it."""

    def split(key: jax.Array) -> tuple[jax.Array, jax.Array]:
        both = jax.vmap(jax.random.split)(key.reshape(-1))
        return both[:, 0].reshape(key.shape), both[:, 1].reshape(key.shape)

    leaves, treedef = jax.tree.flatten(tree)
    pairs = [split(x) if is_key(x) else (x, x) for x in leaves]
    return treedef.unflatten([x for x, _ in pairs]), treedef.unflatten([x for _, x in pairs])


def own_keys(tree: Any, worker: jax.Array) -> Any:
    """The tree with keys of its own for each worker. Worker 0 keeps those given: alone it draws as without this library."""

    def own(key: jax.Array) -> jax.Array:
        # Counted from the top, since flax.nnx folds in the number of the draw, from 0.
        fold = lambda key: jax.random.fold_in(key, jnp.uint32(0) - worker.astype(jnp.uint32))  # noqa: E731
        return jnp.where(worker == 0, key, jax.vmap(fold)(key.reshape(-1)).reshape(key.shape))

    return jax.tree.map(lambda x: own(x) if is_key(x) else x, tree)


def own_key(x: Any, worker: jax.Array) -> Any:
    """`own_keys` of one array, which may also be a raw key."""
    if is_raw_key(x):
        return jax.random.key_data(own_keys(jax.random.wrap_key_data(x), worker))
    return own_keys(x, worker)


def agreed(tree: Any, axes: tuple[str, ...]) -> Any:
    """What all workers go on with: the mean of floating-point arrays, and of everything else what worker 0 has.

    Communicates one all-reduce of the tree.
    """
    workers = math.prod(lax.axis_size(a) for a in axes)
    if workers == 1 or not jax.tree.leaves(tree):
        return tree
    is_first = lax.axis_index(axes) == 0

    def term(x: jax.Array) -> jax.Array:
        if _is_floating(x):
            return x.astype(jnp.promote_types(x.dtype, jnp.float32))
        return jnp.where(is_first, _bits(x), 0)

    def result(x: jax.Array, total: jax.Array) -> jax.Array:
        return (total / workers).astype(x.dtype) if _is_floating(x) else _from_bits(total, x)

    return jax.tree.map(result, tree, few_trips.psum(jax.tree.map(term, tree), axes))


def of_one(tree: Any, is_it: jax.Array, axes: tuple[str, ...]) -> Any:
    """The tree, bit for bit, of the one worker for which `is_it`, on all. Communicates one all-reduce of the tree."""
    sent = jax.tree.map(lambda x: jnp.where(is_it, _bits(x), 0), tree)
    return jax.tree.map(_from_bits, lax.psum(sent, axes), tree)


def exact_mean(tree: Any, axes: tuple[str, ...]) -> Any:
    """As `agreed`, but what is equal on all workers keeps its bits. Communicates two all-reduces of the tree."""
    first = of_one(tree, lax.axis_index(axes) == 0, axes)
    apart = agreed(jax.tree.map(lambda x, one: x - one if _is_floating(x) else x, tree, first), axes)
    return jax.tree.map(
        lambda one, d: jnp.where(d == 0, one, one + d) if _is_floating(one) else one, first, apart
    )


def _is_floating(x: jax.Array) -> bool:
    return jnp.issubdtype(x.dtype, jnp.floating)


def _bits(x: jax.Array) -> jax.Array:
    """Whole numbers from which `_from_bits` makes `x` again."""
    if is_key(x):
        return jax.random.key_data(x)
    if _is_floating(x):
        return lax.bitcast_convert_type(x, jnp.dtype(f"uint{8 * x.dtype.itemsize}"))
    return x.astype(jnp.uint32) if x.dtype == jnp.bool_ else x


def _from_bits(bits: jax.Array, like: jax.Array) -> jax.Array:
    if is_key(like):
        return jax.random.wrap_key_data(bits, impl=jax.random.key_impl(like))
    return lax.bitcast_convert_type(bits, like.dtype) if _is_floating(like) else bits.astype(like.dtype)


def numbers_of(tree: Any) -> Any:
    """The tree with the numbers behind its keys, which few functions take as they are."""
    return jax.tree.map(lambda x: jax.random.key_data(x) if is_key(x) else x, tree)
