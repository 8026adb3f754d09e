"""Generates tokens with a key/value cache. Per cache size it compiles a decode step and a prefill per power-of-two chunk.

The cache has a fixed shape (Pope et al. 2022).
"""

import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from flax import nnx
from jax import Array
from numpy.typing import ArrayLike

from scape_gasloc.models._config import Config, GPTConfig
from scape_gasloc.models._decoder import Decoder
from scape_gasloc.models._functional import Params, merge
from scape_gasloc.models._layers import rotary_at
from scape_gasloc.models._token_checks import check_tokens

_MAX_CHUNK = 512  # bounds the memory of a long prompt's attention
_MIN_CHUNK = 16
_SMALLEST_CACHE = 64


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
    pos_BxL = start_B[:, None] + jnp.arange(length)[None]
    x_BxLxD = model.embed(tokens_BxL, config.dtype)
    rotary = None
    if isinstance(config, GPTConfig):
        x_BxLxD += model.positions.embedding[...].at[pos_BxL].get(mode="clip").astype(config.dtype)
    else:
        rotary = rotary_at(config, pos_BxL)
    positions = cache.keys.shape[2]
    ago_Bx1xLxS = pos_BxL[:, None, :, None] - jnp.arange(positions)[None, None, None]
    mask_Bx1xLxS = ago_Bx1xLxS >= 0
    if (window := config.window_in(positions)) is not None:
        mask_Bx1xLxS &= ago_Bx1xLxS < window
    row_Bx1 = jnp.arange(tokens_BxL.shape[0])[:, None]
    graphdef, stacked = nnx.split(model.layers)

    def run(carry: tuple[Array, Cache], layer: tuple[nnx.State, Array]) -> tuple[tuple[Array, Cache], None]:
        (x, cache), (weights, index) = carry, layer

        def attend(q_BxLxHxE: Array, k_BxLxKxE: Array, v_BxLxKxE: Array) -> Array:
            nonlocal cache
            # The whole cache is the scan's carry, so that XLA updates it in place. Padding past its end is dropped.
            where = (index, row_Bx1, pos_BxL)
            cache = Cache(
                cache.keys.at[where].set(k_BxLxKxE, mode="drop"),
                cache.values.at[where].set(v_BxLxKxE, mode="drop"),
            )
            return jax.nn.dot_product_attention(
                q_BxLxHxE, cache.keys[index], cache.values[index], mask=mask_Bx1xLxS, implementation="xla"
            )

        # Fused projections would copy the weights for each token.
        x = nnx.merge(graphdef, weights)(x, rotary, attend, fused=False)
        return (x, cache), None

    layers = (stacked, jnp.arange(config.n_layers))
    (x_BxLxD, cache), _ = jax.lax.scan(run, (x_BxLxD, cache), layers, unroll=config.layers_unrolled)
    return model.final_norm(x_BxLxD), cache


class Sampling(NamedTuple):
    """Configures how the next token is sampled.

    Attributes:
      temperature: divides the logits. 0 takes the likeliest token.
      top_k: draw from the k likeliest tokens only. 0 disables it.
      top_p: draw from the fewest tokens whose probabilities add up to p. 1 disables it.
    """

    temperature: float = 0.0
    top_k: int = 0
    top_p: float = 1.0

    def check(self) -> None:
        if not 0 <= self.temperature < math.inf:
            raise ValueError(
                f"temperature must be finite and not negative, got {self.temperature}. 0 takes the likeliest token."
            )
        if self.top_k < 0:
            raise ValueError(f"top_k must not be negative, got {self.top_k}. 0 draws from all tokens.")
        if not 0 < self.top_p <= 1:
            raise ValueError(f"top_p must be in (0, 1], got {self.top_p}. 1 draws from all tokens.")


def generate(
    config: Config,
    params: Params,
    prompts: Sequence[ArrayLike],
    max_new_tokens: int,
    sampling: Sampling = Sampling(),  # noqa: B008 - immutable
    *,
    seed: int = 0,
    sharding: jax.sharding.NamedSharding | None = None,
) -> Iterator[np.ndarray]:
    """Yields the next token of every prompt, step by step: arrays (B,) of int32.

    Ends after `max_new_tokens`, or when the longest row has `config.max_length` tokens. To stop earlier, such as at an
    end-of-text token, stop iterating. The next step already runs while the caller handles a token.

    Args:
      prompts: token ids, at least one each; their lengths may differ.
      sharding: of an array with the prompts along its first axis, to spread them over devices; parameters stay where they
        are.
    """
    sampling.check()
    lengths = np.array([np.size(prompt) for prompt in prompts], np.int32)
    if not lengths.size or lengths.min() < 1 or lengths.max() >= config.max_length:
        raise ValueError(
            f"prompts must have 1 to {config.max_length - 1} tokens (max_length - 1), got {lengths.tolist()}. Start "
            "with the end-of-text token where there is no text, and shorten a long one."
        )
    rows = [check_tokens(prompt, config.vocab_size) for prompt in prompts]
    steps = min(max_new_tokens, config.max_length - int(lengths.max()))
    return _prefill_and_decode(config, params, rows, lengths, steps, sampling, seed, sharding)


def _prefill_and_decode(
    config: Config,
    params: Params,
    prompts: list[np.ndarray],
    lengths: np.ndarray,
    steps: int,
    sampling: Sampling,
    seed: int,
    sharding: jax.sharding.Sharding | None,
) -> Iterator[np.ndarray]:
    """Fills the key/value cache with the prompts in chunks, then yields each row's next token `steps` times."""
    longest = int(lengths.max())
    cache_length = min(_next_power_of_two(longest + steps, _SMALLEST_CACHE), config.max_length)
    prefill, sample_first, step = _jit_decoding_fns(config, sampling.temperature == 0, int(sampling.top_k))

    # One sharding from the start: an array that gets it later would have the programs compiled twice.
    sharding = sharding or _replicated_sharding(params)

    def place(array: np.ndarray) -> Array:
        return jax.device_put(array, sharding)

    start = place(np.zeros(len(prompts), np.int32))
    # `last_BxD` gets the features of each prompt's last token, from whichever chunk has it.
    cache, last_BxD = _jit_empty_cache(config, cache_length, sharding)(start)
    for begin in range(0, longest, _MAX_CHUNK):
        chunk = min(_MAX_CHUNK, _next_power_of_two(longest - begin, _MIN_CHUNK))
        tokens = np.zeros((len(prompts), chunk), np.int32)
        for row, ids in zip(tokens, prompts, strict=True):
            part = ids[begin : begin + chunk]
            row[: part.size] = part
        cache, last_BxD = prefill(params, cache, last_BxD, place(tokens), start + begin, place(lengths))
    key, settings = jax.random.key(seed), (np.float32(sampling.temperature), np.float32(sampling.top_p))
    token, next_position_B = sample_first(params, last_BxD, key, settings), place(lengths)
    for number in range(1, steps + 1):
        # The next step is started before this token is fetched, so that the device does not wait for the caller.
        current = token
        if number < steps:
            token, cache, next_position_B = step(
                params, cache, token, next_position_B, jax.random.fold_in(key, number), settings
            )
        yield np.asarray(current)


def _next_power_of_two(number: int, minimum: int) -> int:
    return max(minimum, 1 << (number - 1).bit_length())


def _replicated_sharding(params: Params) -> jax.sharding.Sharding:
    """Returns a sharding that replicates over the parameters' devices."""
    sharding = getattr(jax.tree.leaves(params)[0], "sharding", None)
    if isinstance(sharding, jax.sharding.NamedSharding):
        return jax.sharding.NamedSharding(sharding.mesh, jax.sharding.PartitionSpec())
    return sharding or jax.sharding.make_single_device_sharding(jax.devices()[0])


@functools.lru_cache(maxsize=16)
def _jit_empty_cache(config: Config, positions: int, sharding: jax.sharding.Sharding) -> Any:
    """Returns a jitted function that makes zeros for the cache and for the last tokens' features (B, D), sharded by rows.

    Its argument is any array (B,), which only gives the number of rows.
    """

    def make(start_B: Array) -> tuple[Cache, Array]:
        shape = cache_shape(config, start_B.shape[0], positions)
        cache = Cache(jnp.zeros(shape, config.dtype), jnp.zeros(shape, config.dtype))
        return cache, jnp.zeros((start_B.shape[0], config.width), config.dtype)

    by_rows = sharding
    if isinstance(sharding, jax.sharding.NamedSharding):
        by_rows = jax.sharding.NamedSharding(sharding.mesh, jax.sharding.PartitionSpec(None, *sharding.spec))
    return jax.jit(make, out_shardings=(by_rows, sharding))


@functools.lru_cache(maxsize=16)
def _jit_decoding_fns(config: Config, greedy: bool, top_k: int) -> tuple[Any, Any, Any]:
    """Returns the jitted prefill, sampling and decode-step functions. They update the cache in place."""

    @functools.partial(jax.jit, donate_argnums=(1, 2))
    def prefill(
        params: Params, cache: Cache, last_BxD: Array, tokens_BxL: Array, start_B: Array, lengths_B: Array
    ) -> tuple[Cache, Array]:
        x_BxLxD, cache = extend(merge(config, params), cache, tokens_BxL, start_B)
        # Rows whose prompt ends in this chunk take the features of that token, and the others keep `last_BxD`.
        end_B = lengths_B - 1 - start_B
        here_B = (end_B >= 0) & (end_B < tokens_BxL.shape[1])
        end_Bx1x1 = jnp.clip(end_B, 0, tokens_BxL.shape[1] - 1)[:, None, None]
        end_BxD = jnp.take_along_axis(x_BxLxD, end_Bx1x1, axis=1)[:, 0]
        return cache, jnp.where(here_B[:, None], end_BxD, last_BxD)

    def next_token(params: Params, last_BxD: Array, key: Array, settings: tuple[Array, ...]) -> Array:
        logits_BxV = merge(config, params).logits(last_BxD[:, None])[:, 0]
        if greedy:
            return jnp.argmax(logits_BxV, axis=-1).astype(jnp.int32)
        temperature, top_p = settings
        return sample(logits_BxV, key, temperature, top_p, top_k)

    @functools.partial(jax.jit, donate_argnums=1)
    def step(
        params: Params, cache: Cache, token_B: Array, at_B: Array, key: Array, settings: tuple[Array, ...]
    ) -> tuple[Array, Cache, Array]:
        x_Bx1xD, cache = extend(merge(config, params), cache, token_B[:, None], at_B)
        return next_token(params, x_Bx1xD[:, 0], key, settings), cache, at_B + 1

    return prefill, jax.jit(next_token), step


def sample(logits_BxV: Array, key: Array, temperature: Array, top_p: Array, top_k: int = 0) -> Array:
    """Samples a token for each row with top-k and nucleus (top-p) filtering, without sorting the vocabulary.

    It takes the largest logit after adding Gumbel noise. If that token lies outside the nucleus, it and all less likely
    ones are excluded, and the largest of the rest is taken, and so on. That needs about 1 - log(p) draws, where a sort
    would take as long as a small model's step.
    """
    if 0 < top_k < logits_BxV.shape[-1]:
        logits_BxK, ids_BxK = jax.lax.top_k(logits_BxV, top_k)
        drawn_B = sample(logits_BxK, key, temperature, top_p)
        return jnp.take_along_axis(ids_BxK, drawn_B[:, None], axis=-1)[:, 0]
    logits_BxV = (logits_BxV - logits_BxV.max(-1, keepdims=True)) / temperature
    probs_BxV = jax.nn.softmax(logits_BxV)
    ids_1xV = jnp.arange(logits_BxV.shape[-1])[None]

    def draw(scores_BxV: Array) -> tuple[Array, Array]:
        """Returns the scores of the tokens that are left, and whether any row must draw again."""
        drawn_Bx1 = jnp.argmax(scores_BxV, axis=-1, keepdims=True)
        drawn_logit_Bx1 = jnp.take_along_axis(logits_BxV, drawn_Bx1, axis=-1)
        likelier_BxV = (logits_BxV > drawn_logit_Bx1) | (
            (logits_BxV == drawn_logit_Bx1) & (ids_1xV < drawn_Bx1)
        )
        mass_above_Bx1 = jnp.sum(probs_BxV, axis=-1, where=likelier_BxV, keepdims=True)
        # The likeliest token always stays, even if p rounds to 0.
        outside_Bx1 = (mass_above_Bx1 >= top_p) & (mass_above_Bx1 > 0)
        return jnp.where(outside_Bx1 & ~likelier_BxV, -jnp.inf, scores_BxV), outside_Bx1.any()

    # The loop's state is (the noisy scores, whether to draw again).
    first = logits_BxV + jax.random.gumbel(key, logits_BxV.shape), jnp.bool(True)
    scores_BxV, _ = jax.lax.while_loop(lambda x: x[1], lambda x: draw(x[0]), first)
    return jnp.argmax(scores_BxV, axis=-1).astype(jnp.int32)
