"""Generation with a cache gives the tokens of the forward pass without one; sampling draws from what it may."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc import models
from scape_gasloc.models._generate import sample
from tests.helpers import make_mesh
from tests.scape_gasloc.models.random_models import random_params

LLAMA = dataclasses.replace(models.preset("tiny"), rope_scaling=models.RopeScaling(original_length=16))
GPT = models.preset("tiny_gpt")
PROMPTS = [[3, 1, 4], [1, 5, 9, 2, 6, 5, 3, 5, 8, 9, 7, 9, 3, 2, 3, 8, 4, 6, 2, 6], [60]]
APPLY = jax.jit(models.apply, static_argnums=0)


def without_cache(config, params, prompt, steps):
    """The likeliest next token, each time from all tokens so far. Padding on the right changes nothing before it."""
    tokens = list(prompt)
    for _ in range(steps):
        padded = np.zeros((1, config.max_length), np.int32)
        padded[0, : len(tokens)] = tokens
        tokens.append(int(jnp.argmax(APPLY(config, params, jnp.asarray(padded))[0, len(tokens) - 1])))
    return tokens[len(prompt) :]


@pytest.mark.sampled
@pytest.mark.parametrize("config", [LLAMA, GPT], ids=["llama", "gpt"])
def test_greedy_tokens_are_those_without_a_cache(config, monkeypatch):
    """Rows of three lengths together, up to the model's last position; the long prompt goes through in two pieces."""
    monkeypatch.setattr("models._generate._MAX_CHUNK", 16)
    params = random_params(config)
    steps = config.max_length - len(PROMPTS[1])
    tokens = np.stack(list(models.generate(config, params, PROMPTS, 100)), axis=1)
    assert tokens.shape == (3, steps) and tokens.dtype == np.int32
    for row, prompt in zip(tokens, PROMPTS, strict=True):
        assert row.tolist() == without_cache(config, params, prompt, steps)
    assert len({*tokens.ravel().tolist()}) > 4, "a model that repeats one token would hide a wrong position"


@pytest.mark.long
def test_generation_works_in_bfloat16_and_sharded():
    config = dataclasses.replace(LLAMA, dtype="bfloat16")
    params = random_params(config, std=0.05)
    rows = [PROMPTS[0]] * 2
    spread = jax.sharding.NamedSharding(make_mesh(2), jax.sharding.PartitionSpec("data"))
    placed = jax.device_put(params, jax.sharding.NamedSharding(spread.mesh, jax.sharding.PartitionSpec()))
    tokens = np.stack(list(models.generate(config, placed, rows, 4, sharding=spread)), axis=1)
    assert tokens.tolist() == [without_cache(config, params, rows[0], 4)] * 2


def test_sampling_draws_from_the_allowed_tokens_only():
    logits = jnp.log(jnp.array([[0.4, 0.05, 0.3, 0.25]] * 4000))
    draw = jax.jit(sample, static_argnums=4)

    def shares(temperature=1.0, top_k=0, top_p=1.0):
        tokens = draw(logits, jax.random.key(0), temperature, top_p, top_k)
        return np.bincount(tokens, minlength=4) / 4000

    np.testing.assert_allclose(shares(), [0.4, 0.05, 0.3, 0.25], atol=0.03)
    np.testing.assert_allclose(shares(top_k=2), [4 / 7, 0, 3 / 7, 0], atol=0.03)
    # 0.4 + 0.3 reaches 0.69; of the three that top_k leaves, 0.4 / 0.95 alone does not reach 0.5.
    np.testing.assert_allclose(shares(top_p=0.69), [4 / 7, 0, 3 / 7, 0], atol=0.03)
    np.testing.assert_allclose(shares(top_k=3, top_p=0.5), [4 / 7, 0, 3 / 7, 0], atol=0.03)
    np.testing.assert_allclose(shares(top_p=1e-9), [1, 0, 0, 0])
    squared = np.square([0.4, 0.05, 0.3, 0.25])
    np.testing.assert_allclose(shares(temperature=0.5), squared / squared.sum(), atol=0.03)


@pytest.mark.parametrize("top_p", [1e-60, 0.013, 0.51, 0.95, 1.0])
def test_a_draw_is_that_from_the_sorted_nucleus(top_p):
    """The logits have many ties, of which the first tokens count as likelier, and tokens that are ruled out."""
    logits = np.random.default_rng(0).normal(0, 2, (64, 300)).round().astype(np.float32)
    logits[:, ::7] = -np.inf
    order = np.argsort(-logits, axis=1, stable=True)
    probs = np.exp(np.take_along_axis(logits, order, 1), dtype=np.float64)
    before = (probs.cumsum(1) - probs) / probs.sum(1, keepdims=True)
    nucleus = np.take_along_axis(before < top_p, order.argsort(1), 1)
    key = jax.random.key(1)
    expected = jax.random.categorical(key, np.where(nucleus, logits, -np.inf))
    np.testing.assert_array_equal(jax.jit(sample)(logits, key, 1.0, top_p), expected)


@pytest.mark.long
def test_a_seed_repeats_and_another_differs():
    params = random_params(GPT, std=0.05)

    def text(seed):
        how = models.Sampling(temperature=1.0)
        return np.stack(list(models.generate(GPT, params, [[1, 2]], 12, how, seed=seed))).ravel().tolist()

    assert text(0) == text(0) != text(1)


@pytest.mark.parametrize(
    ("prompts", "how", "message"),
    [
        ([], {}, r"prompts must have 1 to 31 tokens"),
        ([[1], []], {}, r"1 to 31 tokens .*got \[1, 0\]"),
        ([[1] * 32], {}, r"1 to 31 tokens .*got \[32\]"),
        ([[1, 61]], {}, r"got id 61 at position 1"),
        ([[1]], {"temperature": -1.0}, "temperature must be finite and not negative, got -1.0"),
        ([[1]], {"top_k": -1}, "top_k must not be negative"),
        ([[1]], {"top_p": 0.0}, r"top_p must be in \(0, 1\]"),
    ],
)
def test_invalid_generation_arguments_are_refused(prompts, how, message):
    with pytest.raises(ValueError, match=message):
        models.generate(GPT, random_params(GPT), prompts, 3, models.Sampling(**how))
