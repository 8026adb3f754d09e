"""The fast forward pass and loss against the float64 reference, and against central differences.

Catches a wrong norm, activation, rotary pairing, mask, head grouping, scale, residual or label shift.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc import models
from tests.helpers import assert_close
from tests.reference import decoder as reference
from tests.scape_gasloc.models.random_models import of_family, random_params

TINY = models.LlamaConfig(
    vocab_size=23, max_length=16, n_layers=2, width=24, n_heads=6, n_kv_heads=2, ff_width=40, dtype="float32"
)
SCALED = models.RopeScaling(factor=4.0, low_freq_factor=1.0, high_freq_factor=4.0, original_length=16)
CONFIGS = {
    "gpt": models.GPTConfig(
        vocab_size=23, max_length=16, n_layers=2, width=24, n_heads=3, ff_width=40, dtype="float32"
    ),
    "llama": TINY,
    "llama_unrolled": dataclasses.replace(TINY, n_layers=3, scan_unroll=2, n_kv_heads=1),
    "llama_tied": dataclasses.replace(TINY, tied_head=True),
    "llama_wide_heads": dataclasses.replace(TINY, head_dim=10, n_kv_heads=3, rope_theta=100.0),
    "llama_linear": dataclasses.replace(TINY, rope_scaling=models.RopeScaling(kind="linear", factor=4.0)),
    "llama_scaled": dataclasses.replace(TINY, rope_theta=50.0, head_dim=16, rope_scaling=SCALED),
    "qwen2": of_family("qwen2", tied_head=True),
    "qwen3": of_family("qwen3", head_dim=12, norm_eps=0.01),
    "mistral": of_family("mistral", sliding_window=5),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", CONFIGS)
def test_logits_match_reference(name):
    config = CONFIGS[name]
    params = random_params(config)
    tokens = np.random.default_rng(1).integers(0, config.vocab_size, (2, 16), dtype=np.int32)
    got = jax.jit(models.apply, static_argnums=0)(config, params, jnp.asarray(tokens))
    want = np.stack([reference.logits(config, params, row) for row in tokens])
    assert_close(got, want, "model", dtype=jnp.float32)


@pytest.mark.parametrize(("name", "chunk"), [pytest.param("gpt", None, marks=pytest.mark.long), ("llama", 6)])
def test_loss_and_weights_match_reference(name, chunk):
    config = dataclasses.replace(CONFIGS[name], loss_chunk=chunk)
    params = random_params(config)
    rng = np.random.default_rng(2)
    tokens = rng.integers(0, config.vocab_size, (3, 17), dtype=np.int32)
    losses = np.stack([reference.token_losses(config, params, row) for row in tokens])
    loss = jax.jit(models.loss_fn(config))
    assert_close(loss(params, {"tokens": tokens}), losses.mean(), "model", dtype=jnp.float32)
    weighted = jax.jit(jax.value_and_grad(models.loss_fn(config)))
    per_target = rng.uniform(0, 2, losses.shape).astype(np.float32)
    want = (losses * per_target).sum() / per_target.sum()
    got, _ = weighted(params, {"tokens": tokens, "weight": per_target})
    assert_close(got, want, "model", dtype=jnp.float32)
    value, grads = weighted(params, {"tokens": tokens, "weight": np.zeros_like(per_target)})
    assert float(value) == 0.0 and not any(np.any(g) for g in jax.tree.leaves(grads))
    per_row = np.array([1.0, 0.0, 1.0], np.float32)
    total, weight = jax.jit(models.loss_sums_fn(config))(params, {"tokens": tokens, "weight": per_row})
    assert_close(total, losses[[0, 2]].sum(), "model", dtype=jnp.float32)
    assert float(weight) == 32.0


@pytest.mark.parametrize("name", ["gpt", "llama_tied", "qwen2", "qwen3", "mistral"])
@pytest.mark.long
def test_gradient_matches_central_differences(name):
    """The directional derivative of the float64 reference loss: catches any gradient lost on the way."""
    config = CONFIGS[name]
    params = random_params(config)
    row = np.random.default_rng(3).integers(0, config.vocab_size, 9, dtype=np.int32)
    grads = jax.jit(jax.grad(models.loss_fn(config)))(params, {"tokens": row[None]})
    leaves, tree = jax.tree.flatten(jax.tree.map(np.float64, params))
    directions, h = jax.tree.leaves(random_params(config, seed=4)), 1e-5

    def loss_with(i, leaf):
        return reference.token_losses(
            config, tree.unflatten([*leaves[:i], leaf, *leaves[i + 1 :]]), row
        ).mean()

    for i, (path, grad) in enumerate(jax.tree.leaves_with_path(grads)):
        along = np.float64(directions[i])
        want = (loss_with(i, leaves[i] + h * along) - loss_with(i, leaves[i] - h * along)) / (2 * h)
        np.testing.assert_allclose(np.vdot(grad, along), want, rtol=2e-4, atol=2e-5, err_msg=str(path))
