"""Applies AdamW (Loshchilov & Hutter 2019) or AdamS (arXiv 2505.16363) to one leaf in plain JAX."""

from typing import Any, NamedTuple

import jax.numpy as jnp
from jax import Array


class Numbers(NamedTuple):
    """Holds the scalars of a step, in the order of native.c."""

    ok: Any  # false leaves everything as it is
    factor: Any  # of the gradient
    eta: Any
    lam: Any
    b1: Any
    rest1: Any  # 1 - b1
    b2: Any
    rest2: Any  # 1 - b2
    eps: Any
    m_scale: Any  # the bias corrections
    v_scale: Any
    change: bool  # return the update instead of the parameters


def adam(numbers: Array, g: Array, theta: Array, m: Array, *v: Array) -> tuple[Array, ...]:
    """Takes an AdamW step, or an AdamS step without `v`, and returns theta or its update and the new moments."""
    s = Numbers(*numbers)
    g = s.factor * g
    first, second = s.b1 * m + s.rest1 * g, s.b2 * (v[0] if v else m * m) + s.rest2 * (g * g)
    update = -s.eta * (s.m_scale * first / (jnp.sqrt(s.v_scale * second) + s.eps) + s.lam * theta)
    # -0.0 is the one number that leaves every parameter bit-equal when added.
    update = jnp.where(s.ok, update, -0.0)
    out = jnp.where(s.change, update, jnp.where(update == 0, theta, theta + update))
    return out, jnp.where(s.ok, first, m), *(jnp.where(s.ok, second, old) for old in v)
