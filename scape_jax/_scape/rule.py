"""Computes SCAPE's moment and update on the kept entries, from their mean gradient, for each value of `rule`.

Source: arXiv 2607.01678, Algorithm 1, the lines of m_t, v_t and u_t. All backends call these functions, except for the GPU
kernels, which fuse `update_kept` into their last pass and get `step_length` as a table. An entry was last sent tau steps
ago, where tau = age + 1.

`rule="compensated"`, ours: the paper's rule gives a returning entry the same step however long it has waited. Here

    v_t = b2 m_{t-1}^2 + (1-b2) (ghat / s)^2,  s = min(tau, sqrt(tau / (1-b1)))

makes that step s times as long. Dense AdamS moves an entry in a straight line for about 1 / (1-b1) steps and diffuses
after that, so s is the distance that the entry has missed. The rule's other two parts are in `selection.py` and
`clipping.py`.

`rule="replay"`, ours: an entry that waited tau steps takes the tau steps of AdamS that it missed at once, each with the mean
of the gradients that arrived meanwhile. Its moment is frozen while it waits.

    r = clip(mean_n sum of the gradients since)    reduce-scatter
    g = r / tau;  m_t = b1^tau m + (1 - b1^tau) g
    u_t = (r + (m - m_t) b1 / (1-b1)) / (sqrt(b2 m^2 + (1-b2) g^2) + eps), within [-tau, tau] where tau > 1

The numerator is the sum of the moment over these steps. With tau = 1 everywhere it is AdamS.

`rule="replay_adam"` is the same with Adam's second moment. What is known of the tau gradients is their sum, so

    v_t = b2^tau v + (1 - b2^tau) r^2 / tau

whose second part is the mean square of gradients that are mostly noise; where they agree it is tau times that, and the step
is shorter than tau of Adam's.
"""

from typing import Any

import jax
import jax.numpy as jnp

from pallas_kernels.apply_pass import coefficients, direction
from scape_jax._core.adams import adams_rule
from scape_jax._scape.options import ScapeOptions


def step_length(opts: ScapeOptions, tau: Any) -> Any:
    """Returns s, which divides a waiting entry's gradient in v_t, and so makes its step s times as long."""
    if opts.compensates:
        return jnp.minimum(tau, jnp.sqrt(tau / (1 - opts.b1)))
    return tau**opts.staleness_power


def update_kept(
    opts: ScapeOptions, t: jax.Array, ghat: jax.Array, m_prev: jax.Array, clip_factor: jax.Array, age: Any
) -> tuple[jax.Array, jax.Array]:
    """Computes AdamS's (m_t, u_t) on kept entries from their mean gradient and, if given, their staleness `age`."""
    clipped = clip_factor * ghat
    in_v = clipped if age is None else clipped / step_length(opts, age.astype(jnp.float32) + 1)
    return adams_rule(
        ghat if opts.clip_order == "paper" else clipped,
        m_prev,
        t,
        b1=opts.b1,
        b2=opts.b2,
        eps=opts.eps,
        bias_correction=opts.bias_correction,
        g_in_v=in_v,
    )


def replay_missed_steps(
    opts: ScapeOptions,
    t: jax.Array,
    r: jax.Array,
    m_prev: jax.Array,
    v_prev: Any,
    clip_factor: jax.Array,
    age: Any,
) -> tuple[jax.Array, Any, jax.Array]:
    """Computes (m_t, v_t, u_t) for entries that were not sent for `age` steps, from their summed mean gradient `r`."""
    r, tau = clip_factor * r, age.astype(jnp.float32) + 1
    g, decay = r / tau, opts.b1**tau
    m = decay * m_prev + (1 - decay) * g
    moment_sum = r + (m_prev - m) * (opts.b1 / (1 - opts.b1))
    c = coefficients(t, b1=opts.b1, b2=opts.b2, eps=opts.eps)
    if v_prev is None:
        v, u = None, direction(moment_sum, m_prev, g, c, opts.bias_correction)
    else:
        decay = opts.b2**tau
        v = decay * v_prev + (1 - decay) * r * g
        u = moment_sum / c.m_part / (jnp.sqrt(v * c.v_scale) + c.eps)
    return m, v, jnp.where(tau > 1, jnp.clip(u, -tau, tau), u)
