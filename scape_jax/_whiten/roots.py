"""Inverse square roots of symmetric matrices by matrix products alone; a decomposition is slow on accelerators.

The coupled Newton-Schulz iteration (Higham, Functions of Matrices, 6.35). Each step is stretched as far as the known bounds
on the eigenvalues allow (Chen and Chow, ANL/MCS-P5059-0114), which halves the number of steps.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from scape_jax._core.worker_types import varying_like

# Of a factor's Frobenius norm, added to its eigenvalues. It bounds the condition number, and with it the number of steps and
# the rounding errors, however wide the matrix and however low its rank.
FLOOR = 1e-5
_MARGIN = 1.01  # for rounding: a stretched step throws an eigenvalue above the bound to the wrong side of 0


@functools.cache
def stretches() -> tuple[float, ...]:
    """The factor of each step, until all roots of eigenvalues have come from [low, 1] to 1."""
    low, found = math.sqrt(FLOOR / 2), []
    while low < 0.999:
        found.append(math.sqrt(3 / (1 + low + low * low)))
        low = found[-1] * low * (3 - (found[-1] * low) ** 2) / 2
    return tuple(found)


def inverse_root(factor: jax.Array, eps: Any) -> jax.Array:
    """(F + (eps mean eigenvalue + FLOOR |F|) I)^(-1/2) up to a number, of each F in (count, n, n); I where F is 0."""
    identity = jnp.broadcast_to(jnp.eye(factor.shape[-1], dtype=factor.dtype), factor.shape)
    norm = jnp.linalg.norm(factor, axis=(1, 2), keepdims=True)
    damping = eps * jnp.sum(factor * identity, (1, 2), keepdims=True) / factor.shape[-1] + FLOOR * norm
    start = jnp.where(norm > 0, (factor + damping * identity) / (_MARGIN * (norm + damping)), identity)
    # In the reduced precision of tensor cores the smallest eigenvalues would turn negative, and then grow without bound.
    product = functools.partial(jnp.matmul, precision="highest")

    def step(roots: tuple[jax.Array, jax.Array], stretch: jax.Array) -> Any:
        root, inverse = roots
        change = stretch / 2 * (3 * identity - stretch**2 * product(inverse, root))
        return (product(root, change), product(change, inverse)), None

    (_, inverse), _ = lax.scan(
        step, (start, varying_like(identity, factor)), jnp.array(stretches(), factor.dtype)
    )
    return inverse
