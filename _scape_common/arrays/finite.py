"""Detects NaN and infinity in gradients or parameters, reading each array once."""

import jax
import jax.numpy as jnp


def any_nonfinite(leaves: list[jax.Array]) -> jax.Array:
    """Returns 1.0 if any leaf holds NaN or infinity, or if the sum of squares overflows, and 0.0 otherwise.

    A sum of squares is the fastest reduction that propagates both NaN and infinity.
    """
    total = sum((jnp.sum(jnp.square(x.astype(jnp.float32))) for x in leaves), jnp.zeros((), jnp.float32))
    return nonfinite_flag(total)


def nonfinite_flag(total: jax.Array) -> jax.Array:
    """Returns 1.0 if the sum of squares `total` is not finite, and 0.0 otherwise."""
    return jnp.where(jnp.isfinite(total), 0.0, 1.0).astype(jnp.float32)


def is_computed(x: jax.Array) -> jax.Array:
    """Returns True by a NaN test that XLA cannot fold, which gives its consumers a data dependency on `x`."""
    if x.size == 0:
        return jnp.ones((), bool)
    first = jnp.ravel(x)[0].astype(jnp.float32)
    return (first == first) | (first != first)
