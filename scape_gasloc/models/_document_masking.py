"""Isolates the documents packed into one row, by restarting positions and masking attention between them."""

import jax
import jax.numpy as jnp
from jax import Array

from _scape_common.mesh.shared_map import is_batched
from scape_gasloc.models._config import Config
from scape_gasloc.models._layers import Attend, attention_implementation, prefer_cpu_kernel
from scape_gasloc.models._partitioning import Partitioning


def document_positions(documents_BxL: Array) -> Array:
    """Returns each token's position within its document in the row, as int32 (B, L)."""
    positions_BxL = jnp.broadcast_to(jnp.arange(documents_BxL.shape[1]), documents_BxL.shape)
    begins_BxL = jnp.diff(documents_BxL, axis=1, prepend=documents_BxL[:, :1]) != 0
    return positions_BxL - jax.lax.cummax(jnp.where(begins_BxL, positions_BxL, 0), axis=1)


def document_attention(config: Config, documents_BxL: Array, division: Partitioning | None = None) -> Attend:
    """Returns a causal attention function that does not cross document boundaries."""
    implementation, length = attention_implementation(config), documents_BxL.shape[1]
    # cuDNN takes no mask of an odd length in training, and under a vmap only one for each head, which saves little memory.
    is_vmapped = is_batched()
    if config.attention is None and (length % 2 or is_vmapped):
        implementation = "xla"
    same_Bx1xLxL = (documents_BxL[:, :, None] == documents_BxL[:, None, :])[:, None]
    if (window := config.window_in(length)) is not None:
        # Part of the mask, since not every version of cuDNN takes a window beside one.
        same_Bx1xLxL &= ~jnp.tri(length, k=-window, dtype=bool)[None, None]

    def attend(q_BxLxHxE: Array, k_BxLxKxE: Array, v_BxLxKxE: Array, same_Bx1xLxL: Array) -> Array:
        masks = q_BxLxHxE.shape[2] if implementation == "cudnn" and is_vmapped else 1
        mask = jnp.repeat(same_Bx1xLxL, masks, axis=1)
        return jax.nn.dot_product_attention(
            q_BxLxHxE, k_BxLxKxE, v_BxLxKxE, mask=mask, is_causal=True, implementation=implementation
        )

    if division is not None:
        return division.on_own_heads(attend, same_Bx1xLxL)
    return prefer_cpu_kernel(config, lambda q, k, v: attend(q, k, v, same_Bx1xLxL), documents_BxL)
