"""Whether gradients or parameters are finite, in one read of each array."""

import jax
import jax.numpy as jnp


def any_nonfinite(leaves: list[jax.Array]) -> jax.Array:
    """float32 (): 1 if an entry of any leaf is NaN or infinite, or the sum of squares overflows, else 0.

    Reads each leaf once: a sum of squares is the fastest reduction that NaN and infinity cannot pass unseen.
    """
    total = sum((jnp.sum(jnp.square(x.astype(jnp.float32))) for x in leaves), jnp.zeros((), jnp.float32))
    return flag_of_squares(total)


def flag_of_squares(total: jax.Array) -> jax.Array:
    """float32 (): 1 if a sum of squares is not finite, else 0."""
    return jnp.where(jnp.isfinite(total), 0.0, 1.0).astype(jnp.float32)
