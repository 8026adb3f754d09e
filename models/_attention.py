"""Computes causal attention, also within packed documents, by cuDNN where it can run and by XLA elsewhere.

Axes are named as in _layers.py.
"""

import functools
from typing import Literal

import jax
import jax.numpy as jnp
from jax import Array

from _scape_common.mesh.shared_map import is_batched
from pallas_kernels import capability
from scape_gasloc.models._config import Config
from scape_gasloc.models._layers import Attend, float32_product
from scape_gasloc.models._partitioning import Partitioning

_WIDEST_HEAD = 128  # that cuDNN trains on every card
# Far beyond the scores of any model, and small enough that the rounding of a multiple cannot overflow an exponential.
_PENALTY = 2.0**22


def attention_implementation(config: Config) -> Literal["xla", "cudnn"]:
    """Returns the configured attention backend. The default is cuDNN where it can run, and XLA elsewhere."""
    if config.attention is not None:
        return config.attention
    on_gpu = jax.default_backend() == "gpu" and (capability() or 0) >= 8
    return "cudnn" if on_gpu and fits_cudnn(config) else "xla"


def fits_cudnn(config: Config) -> bool:
    """Returns whether cuDNN's flash attention (Ampere or newer) supports the model: bfloat16, head size 8, 16, .. 128."""
    return config.dtype == "bfloat16" and config.head_size % 8 == 0 and config.head_size <= _WIDEST_HEAD


def causal_attention(
    config: Config, documents_BxL: Array | None = None, division: Partitioning | None = None
) -> Attend:
    """Returns the attention function, which keeps to the config's sliding window and to each token's document."""
    attend, masks = functools.partial(_attend, config), () if documents_BxL is None else (documents_BxL,)
    if division is not None:
        return division.on_own_heads(attend, *masks)
    return lambda q, k, v: attend(q, k, v, *masks)


def needs_mask(config: Config, length: int) -> bool:
    """Returns whether cuDNN needs a mask of L x L entries to separate documents, since the heads cannot be widened."""
    return config.head_size + _document_entries(length) > _WIDEST_HEAD


def _attend(config: Config, q: Array, k: Array, v: Array, documents_BxL: Array | None = None) -> Array:
    """Computes causal attention for queries (B, L, H, E) and keys and values (B, L, K, E), by XLA or cuDNN."""
    length, window = q.shape[1], config.window_in(q.shape[1])
    # Under a vmap cuDNN takes a mask only for each head, which saves little memory.
    has_mask_per_head = documents_BxL is not None and needs_mask(config, length) and is_batched()
    if attention_implementation(config) == "xla" or (has_mask_per_head and config.attention is None):
        return _attend_by_xla(q, k, v, _visible(length, window, documents_BxL))
    # JAX differentiates cuDNN's attention only at even lengths, so an odd one gets a dummy token at the end, which causal
    # attention hides from the others. The result loses it again, and the entries that `separate_documents` adds to heads.
    even = jax.tree.map(lambda x: jnp.concatenate([x, x[:, : length % 2]], axis=1), (q, k, v, documents_BxL))
    return _attend_by_cudnn(config, window, *even)[:, :length, :, : config.head_size]


def _attend_by_cudnn(
    config: Config, window: int | None, q: Array, k: Array, v: Array, documents_BxL: Array | None
) -> Array:
    """Runs cuDNN's flash attention. Documents are kept apart by extra entries in the heads, or by a mask if those do not
    fit.
    """
    mask = None
    if documents_BxL is not None and needs_mask(config, q.shape[1]):
        # The mask takes over the window, since not every version of cuDNN takes both.
        mask, window = _visible(q.shape[1], window, documents_BxL)[:, None], None
        mask = jnp.repeat(mask, q.shape[2] if is_batched() else 1, axis=1)  # one for each head under a vmap
    elif documents_BxL is not None:
        q, k, v = separate_documents(q, k, v, documents_BxL)
    return jax.nn.dot_product_attention(
        q,
        k,
        v,
        mask=mask,
        scale=config.head_size**-0.5,
        is_causal=True,
        local_window_size=None if window is None else (window - 1, 0),
        implementation="cudnn",
    )


def _visible(length: int, window: int | None, documents_BxL: Array | None) -> Array:
    """Returns which keys each query attends to, as (B or 1, L, L)."""
    visible_1xLxL = jnp.tri(length, dtype=bool)[None]
    if window is not None:
        visible_1xLxL &= ~jnp.tri(length, k=-window, dtype=bool)[None]
    if documents_BxL is None:
        return visible_1xLxL
    return visible_1xLxL & (documents_BxL[:, :, None] == documents_BxL[:, None, :])


def _attend_by_xla(q_BxLxHxE: Array, k_BxLxKxE: Array, v_BxLxKxE: Array, visible_BxLxL: Array) -> Array:
    """Computes attention with the queries of a group as the Q rows of one matrix.

    `jax.nn.dot_product_attention` transposes the scores of grouped heads, which takes a third of a step on a CPU.
    """
    (batch, length, heads, size), kv_heads = q_BxLxHxE.shape, k_BxLxKxE.shape[2]
    q_BxKxQxE = q_BxLxHxE.swapaxes(1, 2).reshape(batch, kv_heads, -1, size)
    scores_BxKxQxL = float32_product(q_BxKxQxE, k_BxLxKxE.transpose(0, 2, 3, 1)) * size**-0.5
    bias_Bx1xQxL = jnp.tile(jnp.where(visible_BxLxL, 0.0, -jnp.inf), (1, heads // kv_heads, 1))[:, None]
    weights_BxKxQxL = jax.nn.softmax(scores_BxKxQxL + bias_Bx1xQxL).astype(v_BxLxKxE.dtype)
    return (weights_BxKxQxL @ v_BxLxKxE.swapaxes(1, 2)).reshape(batch, heads, length, size).swapaxes(1, 2)


def _document_entries(length: int) -> int:
    """Returns the bits that number the documents of a row, rounded up to cuDNN's multiple of 8."""
    return -(-(length - 1).bit_length() // 8) * 8


def separate_documents(q: Array, k: Array, v: Array, documents_BxL: Array) -> tuple[Array, Array, Array]:
    """Appends entries to each head, with which plain causal attention cannot attend to an earlier document.

    The documents of a row are numbered in order, and each bit of that number gets an entry. It is 1 in a query whose number
    has the bit, and very negative in a key whose number lacks it. An earlier document lacks at least one bit of the
    query's, so its scores become very negative. Within a document all these products are 0.
    """
    number_BxL = jnp.cumsum(jnp.diff(documents_BxL, axis=1, prepend=documents_BxL[:, :1]) != 0, axis=1)
    count = _document_entries(q.shape[1])
    bits_BxLx1xE = number_BxL[..., None, None] >> jnp.arange(count)[None, None, None] & 1

    def widen(x: Array, entries: Array) -> Array:
        return jnp.concatenate([x, jnp.broadcast_to(entries, (*x.shape[:3], count)).astype(x.dtype)], axis=-1)

    return widen(q, bits_BxLx1xE), widen(k, _PENALTY * (bits_BxLx1xE - 1)), widen(v, jnp.zeros(()))
