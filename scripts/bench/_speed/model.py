"""A Llama as users write it, with a leaf for each matrix, in NNX and in Linen."""

import functools
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from flax import linen as nn
from flax import nnx

LENGTH, ROWS = 64, 8  # of a worker's batch


class Size(NamedTuple):
    layers: int
    width: int
    vocabulary: int
    head: int

    @property
    def leaves(self) -> int:
        return 9 * self.layers + 3

    @property
    def parameters(self) -> int:
        """Of the matrices, without the norms."""
        return self.layers * sum(m * n for m, n in self.matrices.values()) + 2 * self.vocabulary * self.width

    @property
    def matrices(self) -> dict[str, tuple[int, int]]:
        d, kv, ff = self.width, self.width // 2, self.width * 11 // 4
        attention = {"q": (d, d), "k": (d, kv), "v": (d, kv), "o": (d, d)}
        return attention | {"gate": (d, ff), "up": (d, ff), "down": (ff, d)}


def _block(layer: Mapping[str, Any] | nnx.Dict, x: jax.Array, head: int) -> jax.Array:
    h = layer["norm1"](x)
    q, k, v = (layer[name](h).reshape(*x.shape[:2], -1, head) for name in "qkv")
    x += layer["o"](jax.nn.dot_product_attention(q, k, v, is_causal=True).reshape(x.shape))
    h = layer["norm2"](x)
    return x + layer["down"](jax.nn.silu(layer["gate"](h)) * layer["up"](h))


def initializer() -> Callable[..., jax.Array]:
    """Returns an initializer that draws with NumPy, since JAX would compile a program for each shape."""
    rng = np.random.default_rng(0)
    return lambda key, shape, dtype=None: jnp.asarray(0.02 * rng.standard_normal(shape, np.float32))


class NnxLlama(nnx.Module):
    def __init__(self, size: Size):
        rngs, draw = nnx.Rngs(0), initializer()
        linear = functools.partial(nnx.Linear, use_bias=False, kernel_init=draw, rngs=rngs)
        norm = functools.partial(nnx.RMSNorm, size.width, rngs=rngs)

        def make_layer() -> nnx.Dict:
            matrices = {name: linear(*shape) for name, shape in size.matrices.items()}
            return nnx.Dict(matrices, norm1=norm(), norm2=norm())

        self.embed = nnx.Embed(size.vocabulary, size.width, embedding_init=draw, rngs=rngs)
        self.layers = nnx.List([make_layer() for _ in range(size.layers)])
        self.norm, self.head, self.head_size = norm(), linear(size.width, size.vocabulary), size.head

    def __call__(self, tokens: jax.Array) -> jax.Array:
        x = self.embed(tokens)
        for layer in self.layers:
            x = _block(layer, x, self.head_size)
        return self.head(self.norm(x))


class LinenLlama(nn.Module):
    size: Size

    @nn.compact
    def __call__(self, tokens: jax.Array) -> jax.Array:
        linear = functools.partial(nn.Dense, use_bias=False)
        x = nn.Embed(self.size.vocabulary, self.size.width)(tokens)
        for i in range(self.size.layers):
            matrices = {name: linear(n, name=f"{name}_{i}") for name, (_, n) in self.size.matrices.items()}
            norms = {name: nn.RMSNorm(name=f"{name}_{i}") for name in ("norm1", "norm2")}
            x = _block({**matrices, **norms}, x, self.size.head)
        return linear(self.size.vocabulary)(nn.RMSNorm()(x))

    @nn.nowrap
    def abstract_params(self) -> Any:
        return jax.eval_shape(self.init, jax.random.key(0), jnp.zeros((1, LENGTH), jnp.int32))["params"]

    @nn.nowrap
    def loss(self, params: Any, tokens: jax.Array) -> jax.Array:
        return loss(functools.partial(self.apply, {"params": params}), tokens)


def loss(model: Callable[..., Any], tokens: jax.Array) -> jax.Array:
    return optax.softmax_cross_entropy_with_integer_labels(model(tokens[:, :-1]), tokens[:, 1:]).mean()
