"""Computes inverse square roots of symmetric matrices.

A decomposition is slow on accelerators, so they take the coupled Newton-Schulz iteration (Higham, Functions of Matrices,
6.35). Each step is scaled as far as the known bounds on the eigenvalues allow (Chen and Chow, ANL/MCS-P5059-0114), which
halves the number of steps. On a CPU those products take five times as long as LAPACK's decomposition of a wide matrix.
"""

import functools
import math
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.custom_batching import sequential_vmap

from _scape_common.mesh.axis import varying_like
from _scape_common.typing import Scalar

# This fraction of a factor's Frobenius norm is added to its eigenvalues. It bounds the condition number, and with it the
# number of steps and the rounding errors, for any size and rank.
FLOOR = 1e-5
MARGIN = 1.01  # for rounding: a scaled step throws an eigenvalue above the bound to the wrong side of 0
NARROW = 128  # up to which LAPACK is no faster, and loading it only delays the start


@functools.cache
def newton_schulz_scales() -> tuple[float, ...]:
    """Returns the scale of each Newton-Schulz step, until all singular values have converged from [low, 1] to 1."""
    # A step maps x to s x (3 - (s x)^2) / 2. This s gives both ends of [low, 1] the same image, which is the next `low`.
    low, scales = math.sqrt(FLOOR / 2), []
    while low < 0.999:
        scales.append(math.sqrt(3 / (1 + low + low * low)))
        low = scales[-1] * low * (3 - (scales[-1] * low) ** 2) / 2
    return tuple(scales)


def inverse_root(factor: jax.Array, eps: Scalar) -> jax.Array:
    """Computes (F + (eps mean eigenvalue + FLOOR |F|) I)^(-1/2) for stacked F, up to a scalar. It is I where F is 0."""
    identity = jnp.broadcast_to(jnp.eye(factor.shape[-1], dtype=factor.dtype), factor.shape)
    norm = jnp.linalg.norm(factor, axis=(1, 2), keepdims=True)
    damping = eps * jnp.sum(factor * identity, (1, 2), keepdims=True) / factor.shape[-1] + FLOOR * norm
    # The Frobenius norm bounds the eigenvalues, so this puts them below 1, as the iteration requires.
    start = jnp.where(norm > 0, (factor + damping * identity) / (MARGIN * (norm + damping)), identity)
    if factor.shape[-1] <= NARROW:
        return inverse_root_by_newton_schulz(start)
    return lax.platform_dependent(start, cpu=inverse_root_by_eigh, default=inverse_root_by_newton_schulz)


def inverse_root_by_eigh(start: jax.Array) -> jax.Array:
    """Computes inverse square roots by eigendecomposition, for eigenvalues between FLOOR / 2 and 1."""
    # jaxlib's batched eigh waits for XLA's thread pool, which deadlocks once all of its threads wait like that.
    one_by_one = sequential_vmap(functools.partial(jnp.linalg.eigh, symmetrize_input=False))
    values, vectors = jax.vmap(one_by_one)(start)
    return (vectors * lax.rsqrt(jnp.maximum(values, FLOOR / 2))[:, None]) @ vectors.mT


def inverse_root_by_newton_schulz(start: jax.Array) -> jax.Array:
    """Computes inverse square roots by the coupled Newton-Schulz iteration."""
    identity = jnp.broadcast_to(jnp.eye(start.shape[-1], dtype=start.dtype), start.shape)
    # In the reduced precision of tensor cores the smallest eigenvalues would turn negative, and then grow without bound.
    product = functools.partial(jnp.matmul, precision="highest")

    def step(roots: tuple[jax.Array, jax.Array], stretch: jax.Array) -> Any:
        root, inverse = roots
        change = stretch / 2 * (3 * identity - stretch**2 * product(inverse, root))
        return (product(root, change), product(change, inverse)), None

    (_, inverse), _ = lax.scan(
        step, (start, varying_like(identity, start)), jnp.array(newton_schulz_scales(), start.dtype)
    )
    return inverse
