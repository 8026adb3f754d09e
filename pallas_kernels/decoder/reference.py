"""Implements the decoder's kernel operations in plain JAX. Axes are named as in models/_layers.py."""

import jax
import jax.numpy as jnp
from jax import Array


def attention(
    q_BxLxHxE: Array, k_BxLxKxE: Array, v_BxLxKxE: Array, documents_BxL: Array, *, window: int | None = None
) -> Array:
    """Computes causal attention among the tokens that have the same document number.

    window: a token sees only this many, itself included.
    """
    same_Bx1xLxL = (documents_BxL[:, :, None] == documents_BxL[:, None, :])[:, None]
    around = None if window is None else (window - 1, 0)
    return jax.nn.dot_product_attention(
        q_BxLxHxE, k_BxLxKxE, v_BxLxKxE, mask=same_Bx1xLxL, is_causal=True, local_window_size=around
    )


def cross_entropy(logits: Array, targets: Array) -> Array:
    """Computes logsumexp(logits) - logits[target] along the last axis. An out-of-range target has the logit 0."""
    # A masked sum instead of a gather: it fuses into the reduction, and its gradient is elementwise instead of a scatter.
    ids = jax.lax.broadcasted_iota(targets.dtype, logits.shape, logits.ndim - 1)
    picked = jnp.sum(jnp.where(ids == targets[..., None], logits, 0.0), axis=-1)
    return jax.nn.logsumexp(logits, axis=-1) - picked


def gelu(x: Array) -> Array:
    """Applies GELU in the tanh approximation, with which GPT-2 was trained."""
    return jax.nn.gelu(x, approximate=True)


def swiglu(gate: Array, up: Array) -> Array:
    return jax.nn.silu(gate) * up


def norm(x: Array, scale: Array, bias: Array | None = None, *, eps: float) -> Array:
    """Applies RMSNorm along the last axis, or LayerNorm if there is a bias, computing in float32."""
    y, along = x.astype(jnp.float32), (None,) * (x.ndim - 1)
    if bias is not None:
        y = y - jnp.mean(y, axis=-1, keepdims=True)
    y = y * jax.lax.rsqrt(jnp.mean(jnp.square(y), axis=-1, keepdims=True) + eps) * scale[along]
    return (y if bias is None else y + bias[along]).astype(x.dtype)


def rotate(x_BxLxHxE: Array, cos: Array, sin: Array) -> Array:
    """Applies rotary embeddings in float32, pairing entry i with i + E/2 as published Llama weights do."""
    a, b = jnp.split(x_BxLxHxE.astype(jnp.float32), 2, axis=-1)
    return jnp.concatenate([a * cos - b * sin, b * cos + a * sin], axis=-1).astype(x_BxLxHxE.dtype)
