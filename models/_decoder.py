"""Defines the decoder as a flax.nnx module: embedding, layers, final norm and output head.

Sources: Radford et al. 2019 (GPT-2); Touvron et al. 2023 (Llama). The layers' parameters are stacked on a leading axis, so
that optimizers see few leaves and a scan can run them.
"""

import jax
import jax.numpy as jnp
from flax import nnx
from jax import Array

from scape_gasloc.models._attention import causal_attention
from scape_gasloc.models._config import Config, GPTConfig, LlamaConfig
from scape_gasloc.models._layers import (
    Attend,
    Embedding,
    Layer,
    Rotary,
    float32_product,
    make_norm,
    rotary_at,
)
from scape_gasloc.models._partitioning import Partitioning, remat_gathered


class Head(nnx.Module):
    """Holds the (D, V) output projection of a model whose head is not tied."""

    def __init__(self, config: Config, rngs: nnx.Rngs):
        shape = (config.width, config.vocab_size)
        self.kernel = nnx.Param(config.init_std * jax.random.normal(rngs.params(), shape, jnp.float32))


class Decoder(nnx.Module):
    """Maps tokens (B, L) to logits (B, L, V).

    Parameters are float32 under paths such as ``layers/attention/query/kernel``, with every array below
    ``layers`` stacked on a leading axis of n_layers.
    """

    def __init__(self, config: Config, rngs: nnx.Rngs):
        self.config = config
        self.embed = Embedding(config.vocab_size, config.width, config.init_std, rngs)
        if isinstance(config, GPTConfig):
            self.positions = Embedding(config.max_length, config.width, config.init_std, rngs)
        # Each layer draws from its own key; the result is one Layer whose arrays have a leading layer axis.
        make = nnx.vmap(lambda r: Layer(config, r), in_axes=0, out_axes=0)
        self.layers = nnx.split_rngs(splits=config.n_layers)(make)(rngs)
        self.final_norm = make_norm(config)
        if not config.tied_head:
            self.head = Head(config, rngs)
        self.division: Partitioning | None = None  # set if the parameters are sharded

    def features(self, tokens_BxL: Array, documents_BxL: Array | None = None) -> Array:
        """Returns the activations (B, L, D) after the final norm, which are the input of the head.

        documents_BxL: the document number of each token, increasing along a row. Tokens attend to their own document only,
          and positions count from its start.
        """
        config, length = self.config, _validate_tokens(self.config, tokens_BxL)
        x_BxLxD = self.embed(tokens_BxL, config.dtype)
        rotary, attend = None, causal_attention(config, documents_BxL, self.division)
        positions_BxL = (
            jnp.arange(length)[None] if documents_BxL is None else document_positions(documents_BxL)
        )
        if isinstance(config, LlamaConfig):
            rotary = rotary_at(config, positions_BxL)
        elif documents_BxL is None:
            x_BxLxD += self.positions.embedding[...][None, :length].astype(config.dtype)
        else:
            x_BxLxD += self.positions(positions_BxL, config.dtype)

        return self.final_norm(self._run_layers(x_BxLxD, rotary, attend))

    def _run_layers(self, x_BxLxD: Array, rotary: Rotary | None, attend: Attend) -> Array:
        """Applies all layers, in a scan or unrolled, with the rematerialization that the config and the sharding ask for."""
        config, division = self.config, self.division
        graphdef, stacked = nnx.split(self.layers)
        # Projections of one input are fused into one product, unless they are sharded: concatenating their weights would
        # then communicate, and keep gathered weights in memory.
        fused = division is None or not any(map(division.mesh_axis, ("heads", "ff", "batch")))

        def run(x: Array, one_layer: nnx.State) -> tuple[Array, None]:
            if division is not None:
                x, one_layer = division.rows(x), division.gathered(one_layer)
            return nnx.merge(graphdef, one_layer)(x, rotary, attend, fused), None

        # With FSDP, only a loop keeps XLA from gathering the weights of many layers at once.
        is_fsdp = division is not None and division.mesh_axis("batch") is not None
        unroll = 1 if is_fsdp else config.layers_unrolled
        if config.remat:
            # Inside a loop XLA cannot undo the recomputation by common-subexpression elimination; in
            # unrolled code it can.
            run = jax.checkpoint(run, prevent_cse=unroll > 1)
        elif is_fsdp:
            run = jax.checkpoint(run, prevent_cse=False, policy=remat_gathered)
        if unroll < config.n_layers:
            return jax.lax.scan(run, x_BxLxD, stacked, unroll=unroll)[0]
        # The layers are sliced by `split`. Under a vmap, an unrolled scan or `unstack` would put the layer axis first in the
        # gradients, which costs a transpose.
        leaves, treedef = jax.tree.flatten(stacked)
        traced_once = jax.jit(run)
        for one_layer in zip(*(jnp.split(x, config.n_layers) for x in leaves), strict=True):
            weights = treedef.unflatten([x.reshape(x.shape[1:]) for x in one_layer])
            x_BxLxD, _ = traced_once(x_BxLxD, weights)
        return x_BxLxD

    def _head_kernel(self) -> Array:
        """Returns the head's float32 weights as (D, V)."""
        return self.embed.embedding[...].T if self.config.tied_head else self.head.kernel[...]

    def logits(self, x_BxLxD: Array) -> Array:
        """Applies the head to `features`."""
        return head_product(x_BxLxD, self._head_kernel().astype(self.config.dtype))

    def __call__(self, tokens_BxL: Array) -> Array:
        return self.logits(self.features(tokens_BxL))


def head_product(x_BxLxD: Array, kernel_DxV: Array) -> Array:
    """Returns float32 logits, from operands in the kernel's dtype."""
    x_NxD = x_BxLxD.reshape(-1, x_BxLxD.shape[-1]).astype(kernel_DxV.dtype)
    return float32_product(x_NxD, kernel_DxV).reshape(*x_BxLxD.shape[:-1], -1)


def _validate_tokens(config: Config, tokens_BxL: Array) -> int:
    """Checks the shape and dtype of the input tokens, and returns their length."""
    if tokens_BxL.ndim != 2 or not jnp.issubdtype(tokens_BxL.dtype, jnp.integer):
        raise ValueError(
            f"tokens must be integers of shape (batch, length), got {tokens_BxL.dtype} of shape {tokens_BxL.shape}."
        )
    length = int(tokens_BxL.shape[1])
    if not 1 <= length <= config.max_length:
        raise ValueError(
            f"the input length must be between 1 and max_length, got {length} tokens with max_length "
            f"{config.max_length}. Shorten the sequences or raise max_length in the model config."
        )
    return length


def build(config: Config, rngs: nnx.Rngs | int = 0) -> Decoder:
    """Returns a freshly initialized decoder. `rngs` is an nnx.Rngs or a seed."""
    if not isinstance(config, GPTConfig | LlamaConfig):
        raise ValueError(
            f"config must be a GPTConfig or LlamaConfig, got {config!r}. models.preset(name) gives one."
        )
    return Decoder(config, nnx.Rngs(rngs) if isinstance(rngs, int) else rngs)


def document_positions(documents_BxL: Array) -> Array:
    """Returns each token's position within its document in the row, as int32 (B, L)."""
    positions_BxL = jnp.broadcast_to(jnp.arange(documents_BxL.shape[1]), documents_BxL.shape)
    begins_BxL = jnp.diff(documents_BxL, axis=1, prepend=documents_BxL[:, :1]) != 0
    return positions_BxL - jax.lax.cummax(jnp.where(begins_BxL, positions_BxL, 0), axis=1)
