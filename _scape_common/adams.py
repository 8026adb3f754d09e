"""Implements the elementwise AdamS rule (arXiv 2505.16363).

m_t = b1 m_{t-1} + (1 - b1) g_t
v_t = b2 m_{t-1}^2 + (1 - b2) g_t^2
u_t = m_t / (sqrt(v_t) + eps)
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.typing import Scalar

BIAS_CORRECTIONS = ("both", "none", "momentum")
# The root of the smallest normal float32. A square below that is rounded to 0, so a smaller eps could meet 0 / 0.
MIN_EPS = 1.1e-19


class Coefficients(NamedTuple):
    """Holds the rule's scalar coefficients for one step, so that powers are not computed for each entry."""

    b1: Any
    rest1: Any  # 1 - b1
    b2: Any
    rest2: Any  # 1 - b2
    eps: Any
    m_part: Any  # 1 - b1^t
    v_scale: Any  # 1 / (1 - b2^t)


def usable_eps(eps: Scalar) -> Any:
    """Returns max(eps, MIN_EPS), so that an entry whose gradients are all zero gets a zero update instead of NaN."""
    return jnp.maximum(eps, MIN_EPS) if isinstance(eps, jax.Array) else max(eps, MIN_EPS)


def coefficients(step: Scalar, *, b1: Scalar, b2: Scalar, eps: Scalar) -> Coefficients:
    """Returns the AdamS coefficients of step t, counted from 1."""
    return Coefficients(b1, 1 - b1, b2, 1 - b2, usable_eps(eps), 1 - b1**step, 1 / (1 - b2**step))


def adams(
    g: jax.Array, m_prev: jax.Array, g_in_v: jax.Array, c: Coefficients, bias_correction: str
) -> tuple[jax.Array, jax.Array]:
    """Computes AdamS's (m_t, u_t) from the gradient for m, the old moment and the gradient for v, in float32.

    bias_correction: "none" (the formula above), "both" (m_t by 1 - b1^t and v_t by 1 - b2^t) or "momentum"
    (m_{t-1} and m_t, both by 1 - b1^t).
    """
    m = c.b1 * m_prev + c.rest1 * g
    m_hat, m_prev_hat = m, m_prev
    if bias_correction != "none":
        m_hat = m / c.m_part
    if bias_correction == "momentum":
        m_prev_hat = m_prev / c.m_part
    v = c.b2 * jnp.square(m_prev_hat) + c.rest2 * jnp.square(g_in_v)
    if bias_correction == "both":
        v = v * c.v_scale
    return m, m_hat / (jnp.sqrt(v) + c.eps)
