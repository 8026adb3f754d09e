"""Random keys that are cheap to compile. With Threefry, a check's inputs take longer to compile than all its kernels."""

import math
from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jax.extend.random import define_prng_impl

from _scape_common.arrays.digest import mix_bits


def _hash(key: jax.Array, counter: jax.Array) -> jax.Array:
    return mix_bits(key[0] ^ mix_bits(counter + 1))


def _words(key: jax.Array, shape: Sequence[int]) -> jax.Array:
    return _hash(key, jnp.arange(math.prod(shape), dtype=jnp.uint32).reshape(shape))


_MURMUR = define_prng_impl(
    key_shape=(1,),
    seed=lambda seed: jnp.full(1, seed, jnp.uint32),
    split=lambda key, shape: _words(key, (*shape, 1)),
    random_bits=lambda key, width, shape: _words(key, shape).astype(f"uint{width}"),
    fold_in=lambda key, data: _hash(key, jnp.full(1, data, jnp.uint32)),
)


def make_key(seed: int) -> jax.Array:
    """Returns a key for `jax.random` that is good enough for test inputs of up to 32 bits."""
    return jax.random.key(seed, impl=_MURMUR)
