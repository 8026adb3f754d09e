"""Implements a fixed-shape key/value cache for incremental decoding (Pope et al. 2022)."""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
from flax import nnx
from jax import Array

from scape_gasloc.models._config import Config, GPTConfig
from scape_gasloc.models._decoder import Decoder
from scape_gasloc.models._layers import rotary_at


class Cache(NamedTuple):
    """Holds the rotated keys and the values of every layer at positions 0 .. S - 1, in the compute dtype."""

    keys: Array  # (layers, B, S, K, E)
    values: Array  # (layers, B, S, K, E)


def cache_shape(config: Config, rows: int, positions: int) -> tuple[int, ...]:
    """Returns the shape of the cached keys, which is also that of the values."""
    return (config.n_layers, rows, positions, config.kv_heads, config.head_size)


def extend(model: Decoder, cache: Cache, tokens_BxL: Array, start_B: Array) -> tuple[Array, Cache]:
    """Runs the decoder on tokens at positions start .. start + L - 1. Returns features (B, L, D) and the updated cache.

    Earlier contents of these positions are overwritten and later positions ignored. So padding on the right of a row is
    harmless as long as the next call starts where the padding began.
    """
    config, length = model.config, tokens_BxL.shape[1]
    at_BxL = start_B[:, None] + jnp.arange(length)[None]
    x_BxLxD = model.embed(tokens_BxL, config.dtype)
    rotary = None
    if isinstance(config, GPTConfig):
        x_BxLxD += model.positions.embedding[...].at[at_BxL].get(mode="clip").astype(config.dtype)
    else:
        rotary = rotary_at(config, at_BxL)
    positions = cache.keys.shape[2]
    ago_Bx1xLxS = at_BxL[:, None, :, None] - jnp.arange(positions)[None, None, None]
    seen_Bx1xLxS = ago_Bx1xLxS >= 0
    if (window := config.window_in(positions)) is not None:
        seen_Bx1xLxS &= ago_Bx1xLxS < window
    row_Bx1 = jnp.arange(tokens_BxL.shape[0])[:, None]
    graphdef, stacked = nnx.split(model.layers)

    def run(carry: tuple[Array, Cache], layer: tuple[nnx.State, Array]) -> tuple[tuple[Array, Cache], None]:
        (x, cache), (weights, index) = carry, layer

        def attend(q_BxLxHxE: Array, k_BxLxKxE: Array, v_BxLxKxE: Array) -> Array:
            nonlocal cache
            # The whole cache is the scan's carry, so that XLA updates it in place. Padding past its end is dropped.
            where = (index, row_Bx1, at_BxL)
            cache = Cache(
                cache.keys.at[where].set(k_BxLxKxE, mode="drop"),
                cache.values.at[where].set(v_BxLxKxE, mode="drop"),
            )
            return jax.nn.dot_product_attention(
                q_BxLxHxE, cache.keys[index], cache.values[index], mask=seen_Bx1xLxS, implementation="xla"
            )

        x = nnx.merge(graphdef, weights)(x, rotary, attend)
        return (x, cache), None

    layers = (stacked, jnp.arange(config.n_layers))
    unroll = min(config.scan_unroll, config.n_layers)
    (x_BxLxD, cache), _ = jax.lax.scan(run, (x_BxLxD, cache), layers, unroll=unroll)
    return model.final_norm(x_BxLxD), cache
