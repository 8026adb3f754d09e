"""Implements a decoder layer's norms, rotary embeddings, attention and MLP, with long sums in float32.

Sources: Ba et al. 2016 (LayerNorm); Zhang & Sennrich 2019 (RMSNorm); Su et al. 2021 (rotary); Shazeer 2020
(SwiGLU). Names end in their axes: B batch, L length, D width, H query heads, K key/value heads, E entries of
a head, N flattened batch and length, V vocabulary.
"""

import math
from collections.abc import Callable, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax import Array

from scape_gasloc.models._config import Config, GPTConfig, LlamaConfig, RopeScaling

Rotary = tuple[Array, Array]
# (queries BxLxHxE, keys BxLxKxE, values BxLxKxE) -> BxLxHxE
Attend = Callable[[Array, Array, Array], Array]


def float32_product(a: Array, b: Array) -> Array:
    """Multiplies matrices of the compute dtype, and keeps the float32 sums."""
    # Without the named algorithm the backward pass would multiply its float32 cotangent with a bfloat16 operand, which
    # falls off the fast path of tensor cores.
    algorithm = jax.lax.DotAlgorithmPreset.BF16_BF16_F32 if b.dtype == jnp.bfloat16 else None
    return jnp.matmul(a, b, precision=algorithm, preferred_element_type=jnp.float32)


def _normalize(x: Array, scale: Array, eps: float) -> Array:
    """Scales float32 vectors along the last axis to a root mean square of 1, and then by `scale`."""
    mean_square = jnp.mean(jnp.square(x), axis=-1, keepdims=True)
    return x * jax.lax.rsqrt(mean_square + eps) * scale[(None,) * (x.ndim - 1)]


class LayerNorm(nnx.Module):
    """Applies layer normalization in float32, and returns the input's dtype."""

    def __init__(self, width: int, eps: float):
        self.scale = nnx.Param(jnp.ones(width, jnp.float32))
        self.bias = nnx.Param(jnp.zeros(width, jnp.float32))
        self.eps = eps

    def __call__(self, x: Array) -> Array:
        y = x.astype(jnp.float32)
        y = _normalize(y - jnp.mean(y, axis=-1, keepdims=True), self.scale[...], self.eps)
        return (y + self.bias[...][(None,) * (x.ndim - 1)]).astype(x.dtype)


class RMSNorm(nnx.Module):
    """Applies RMS normalization in float32, and returns the input's dtype."""

    def __init__(self, width: int, eps: float):
        self.scale = nnx.Param(jnp.ones(width, jnp.float32))
        self.eps = eps

    def __call__(self, x: Array) -> Array:
        return _normalize(x.astype(jnp.float32), self.scale[...], self.eps).astype(x.dtype)


def make_norm(config: Config) -> LayerNorm | RMSNorm:
    norm = LayerNorm if isinstance(config, GPTConfig) else RMSNorm
    return norm(config.width, config.norm_eps)


class Embedding(nnx.Module):
    """Looks up embeddings in a float32 table, so that its gradient accumulates in float32 too."""

    def __init__(self, entries: int, width: int, std: float, rngs: nnx.Rngs):
        self.embedding = nnx.Param(std * jax.random.normal(rngs.params(), (entries, width), jnp.float32))

    def __call__(self, ids: Array, dtype: str) -> Array:
        # An id outside the table gives NaN: loud in the logits, where clipping would read the wrong token. Unsigned, since
        # negative ones would count from the end.
        ids = ids.astype(jnp.uint32)
        return jnp.take(self.embedding[...], ids, axis=0, mode="fill", fill_value=jnp.nan).astype(dtype)


def rotary_frequencies(head_dim: int, theta: float, scaling: RopeScaling | None = None) -> np.ndarray:
    """Returns the rotation angle per position for each of the head_dim / 2 pairs, in float64."""
    freq = theta ** (-np.arange(0, head_dim, 2, dtype=np.float64) / head_dim)
    if scaling is None:
        return freq
    if scaling.kind == "linear":
        return freq / scaling.factor
    turns = scaling.original_length * freq / (2 * math.pi)  # full turns over the original context
    kept = (turns - scaling.low_freq_factor) / (scaling.high_freq_factor - scaling.low_freq_factor)
    kept = np.clip(kept, 0.0, 1.0)  # 1: fast, unchanged; 0: slow, divided by the factor
    return freq * kept + freq / scaling.factor * (1.0 - kept)


def rotary_at(config: LlamaConfig, positions_BxL: Array) -> Rotary:
    """Returns the rotary cos and sin tables for these positions, as float32 (B, L, 1, E/2)."""
    freq = rotary_frequencies(config.head_size, config.rope_theta, config.rope_scaling)
    at_BxLx1x1 = positions_BxL.astype(jnp.float32)[..., None, None]
    angle = at_BxLx1x1 * jnp.asarray(freq, jnp.float32)[None, None, None]
    return jnp.cos(angle), jnp.sin(angle)


def rotate(x_BxLxHxE: Array, cos: Array, sin: Array) -> Array:
    """Applies rotary embeddings in float32, pairing entry i with i + E/2 as published Llama weights do."""
    a, b = jnp.split(x_BxLxHxE.astype(jnp.float32), 2, axis=-1)
    return jnp.concatenate([a * cos - b * sin, b * cos + a * sin], axis=-1).astype(x_BxLxHxE.dtype)


class Linear(nnx.Module):
    """Computes x @ kernel (+ bias) in the compute dtype. The kernel is (in, out).

    Leading axes are flattened first. The weight gradient then contracts one axis, which XLA:CPU turns into
    one matrix product; contracting batch and length as two axes makes it write transposed copies of the
    activations (twice the time of an MLP).
    """

    def __init__(
        self, fan_in: int, fan_out: int, config: Config, std: float, rngs: nnx.Rngs, *, has_bias: bool = False
    ):
        has_bias |= isinstance(config, GPTConfig)
        self.dtype = config.dtype
        self.kernel = nnx.Param(std * jax.random.normal(rngs.params(), (fan_in, fan_out), jnp.float32))
        self.bias = nnx.Param(jnp.zeros(fan_out, jnp.float32)) if has_bias else None

    def __call__(self, x: Array) -> Array:
        return _fused_product(x, [self])


def _fused_product(x: Array, linears: Sequence[Linear]) -> Array:
    """Returns the outputs of linear layers side by side. Their weights are concatenated while they are cast."""
    dtype = linears[0].dtype
    kernel = jnp.concatenate([linear.kernel[...].astype(dtype) for linear in linears], axis=1)
    y = x.reshape(-1, x.shape[-1]).astype(dtype) @ kernel
    if biases := [linear.bias[...] for linear in linears if linear.bias is not None]:
        y += jnp.concatenate(biases).astype(dtype)[None]
    return y.reshape(*x.shape[:-1], -1)


def _project(x: Array, linears: Sequence[Linear], fused: bool) -> Sequence[Array]:
    """Applies linear layers to one input. If `fused`, that is one product in each pass, and no sum of their gradients."""
    if not fused:
        return [linear(x) for linear in linears]
    return jax.lax.split(
        _fused_product(x, linears), [linear.kernel.shape[1] for linear in linears], x.ndim - 1
    )


def _residual_std(config: Config) -> float:
    return config.init_std / math.sqrt(2 * config.n_layers)


class Attention(nnx.Module):
    """Computes causal grouped-query self-attention, with H query heads and K key/value heads."""

    def __init__(self, config: Config, rngs: nnx.Rngs):
        self.config = config
        inner, inner_kv = config.n_heads * config.head_size, config.kv_heads * config.head_size
        self.query, self.key, self.value = (
            Linear(config.width, entries, config, config.init_std, rngs, has_bias=config.has_qkv_bias)
            for entries in (inner, inner_kv, inner_kv)
        )
        self.out = Linear(inner, config.width, config, _residual_std(config), rngs)
        if config.has_qk_norm:
            self.query_norm = RMSNorm(config.head_size, config.norm_eps)
            self.key_norm = RMSNorm(config.head_size, config.norm_eps)

    def __call__(self, x_BxLxD: Array, rotary: Rotary | None, attend: Attend, fused: bool) -> Array:
        batch, length, _ = x_BxLxD.shape
        q_BxLxHxE, k_BxLxKxE, v_BxLxKxE = (
            y.reshape(batch, length, -1, self.config.head_size)
            for y in _project(x_BxLxD, (self.query, self.key, self.value), fused)
        )
        if self.config.has_qk_norm:
            q_BxLxHxE, k_BxLxKxE = self.query_norm(q_BxLxHxE), self.key_norm(k_BxLxKxE)
        if rotary is not None:
            q_BxLxHxE, k_BxLxKxE = rotate(q_BxLxHxE, *rotary), rotate(k_BxLxKxE, *rotary)
        y_BxLxHxE = attend(q_BxLxHxE, k_BxLxKxE, v_BxLxKxE)
        return self.out(y_BxLxHxE.reshape(batch, length, -1))


class GeluMLP(nnx.Module):
    """Computes down(gelu(up(x))), with the tanh approximation that GPT-2 was trained with."""

    def __init__(self, config: Config, rngs: nnx.Rngs):
        self.up = Linear(config.width, config.ff_width, config, config.init_std, rngs)
        self.down = Linear(config.ff_width, config.width, config, _residual_std(config), rngs)

    def __call__(self, x_BxLxD: Array, fused: bool) -> Array:
        (up,) = _project(x_BxLxD, (self.up,), fused)
        return self.down(jax.nn.gelu(up, approximate=True))


class SwiGLU(nnx.Module):
    """Computes down(silu(gate(x)) * up(x))."""

    def __init__(self, config: Config, rngs: nnx.Rngs):
        self.gate = Linear(config.width, config.ff_width, config, config.init_std, rngs)
        self.up = Linear(config.width, config.ff_width, config, config.init_std, rngs)
        self.down = Linear(config.ff_width, config.width, config, _residual_std(config), rngs)

    def __call__(self, x_BxLxD: Array, fused: bool) -> Array:
        gate, up = _project(x_BxLxD, (self.gate, self.up), fused)
        return self.down(jax.nn.silu(gate) * up)


class Layer(nnx.Module):
    """Computes x + attention(norm(x)), then x + mlp(norm(x))."""

    def __init__(self, config: Config, rngs: nnx.Rngs):
        self.attention_norm = make_norm(config)
        self.attention = Attention(config, rngs)
        self.mlp_norm = make_norm(config)
        self.mlp = GeluMLP(config, rngs) if isinstance(config, GPTConfig) else SwiGLU(config, rngs)

    def __call__(self, x_BxLxD: Array, rotary: Rotary | None, attend: Attend, fused: bool) -> Array:
        x_BxLxD = x_BxLxD + self.attention(self.attention_norm(x_BxLxD), rotary, attend, fused)
        return x_BxLxD + self.mlp(self.mlp_norm(x_BxLxD), fused)
