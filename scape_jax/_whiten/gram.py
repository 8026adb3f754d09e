"""Computes Gram matrices in plain JAX. They are symmetric, so a CPU skips most of the upper triangle."""

import functools

import jax
import jax.numpy as jnp
from jax import lax

_PARTS = 4
_WIDE = 512  # below it, the smaller products lose what they save


def gram(stack: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Returns G G^T (K, n, n) and the diagonal of G^T G (K, m) for K matrices with n <= m, transposing tall ones."""
    axis = 2 if stack.shape[1] > stack.shape[2] else 1
    return _gram_matrices(stack, axis), jnp.sum(stack * stack, axis)


def _gram_matrices(stack: jax.Array, axis: int) -> jax.Array:
    whole = functools.partial(_blockwise_gram, axis=axis, parts=1)
    if stack.shape[axis] < _WIDE:
        return whole(stack)
    return lax.platform_dependent(
        stack, cpu=functools.partial(_blockwise_gram, axis=axis, parts=_PARTS), default=whole
    )


def _blockwise_gram(stack: jax.Array, axis: int, parts: int) -> jax.Array:
    """Returns the Gram matrices along `axis`. They are symmetric, so only the lower of parts x parts blocks are computed."""
    product = functools.partial(jnp.einsum, "kim,kjm->kij" if axis == 1 else "kmi,kmj->kij")
    if parts == 1:
        return product(stack, stack)
    blocks = jnp.array_split(stack, parts, axis)
    lower = {(i, j): product(blocks[i], blocks[j]) for i in range(parts) for j in range(i + 1)}
    return jnp.block(
        [[lower[i, j] if j <= i else lower[j, i].mT for j in range(parts)] for i in range(parts)]
    )
