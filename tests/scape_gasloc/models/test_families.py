"""Mistral, Qwen 2 and Qwen 3 on every path that computes attention, against the float64 reference.

Catches a bias or a norm that one path leaves out, a window that is off by one, and new leaves that an optimizer misreads.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from jax.sharding import AxisType, NamedSharding

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.config._model_section import ModelConfig, section_for
from scape_gasloc.models._generate import Cache, cache_shape, extend
from scape_gasloc.train._hardware import flops_per_token
from scape_gasloc.train._memory import estimate_memory
from scape_jax._baselines import muon
from scape_jax._core.matrices import leaf_matrices
from tests.helpers import assert_close, long
from tests.reference import decoder as reference
from tests.scape_gasloc.models.random_models import of_family, random_params, random_tokens

# With a window each, so that one compilation tests that too.
QWEN2 = of_family("qwen2", tied_head=True, sliding_window=5)
QWEN3 = of_family("qwen3", head_dim=12, norm_eps=0.01, sliding_window=5)
MISTRAL = of_family("mistral", sliding_window=5)


@pytest.mark.sampled
@pytest.mark.parametrize(
    "config",
    [QWEN3, models.preset("tiny"), models.preset("tiny_gpt")],
    ids=["qwen3", "no window", "gpt"],
)
def test_each_document_is_read_as_if_alone(config):
    ends = [9, 12, 32]  # around the length of the window
    params, tokens = random_params(config), random_tokens(config, 1, 32)
    documents = np.searchsorted(ends, np.arange(32), side="right").astype(np.int32)[None]

    def logits(params):
        model = models.merge(config, params)
        return model.logits(model.features(tokens, documents))[0]

    alone = [reference.logits(config, params, part) for part in np.split(np.asarray(tokens[0]), ends[:-1])]
    assert_close(jax.jit(logits)(params), np.concatenate(alone), "model", dtype=jnp.float32)


@pytest.mark.sampled
@pytest.mark.parametrize("config", [QWEN2, QWEN3, MISTRAL], ids=lambda config: config.family)
def test_the_cache_forgets_what_has_left_the_window(config):
    params, tokens = random_params(config), random_tokens(config, 1, 21)

    @jax.jit
    def piece(params, cache, tokens, start):
        model = models.merge(config, params)
        x, cache = extend(model, cache, tokens, start)
        return model.logits(x)[0], cache

    cache, found = Cache(*np.zeros((2, *cache_shape(config, 1, 24)), np.float32)), []
    for begin in range(0, 21, 3):
        logits, cache = piece(params, cache, np.asarray(tokens)[:, begin : begin + 3], np.int32([begin]))
        found.append(logits)
    want = reference.logits(config, params, np.asarray(tokens[0]))
    assert_close(np.concatenate(found), want, "model", dtype=jnp.float32)
    wider = reference.logits(dataclasses.replace(config, sliding_window=6), params, np.asarray(tokens[0]))
    assert np.abs(wider - want).max() > 0.01, "a window that is off by one must show"


@long
@pytest.mark.parametrize(("config", "has_documents"), [(QWEN2, True), (QWEN3, False)], ids=["qwen2", "qwen3"])
def test_remat_unrolling_and_sharding_keep_gradients(config, has_documents):
    params, batch = random_params(config), {"tokens": random_tokens(config, 4, 25)}
    if has_documents:
        batch["documents"] = np.tile(np.arange(24, dtype=np.int32) // 9, (4, 1))
    want = jax.jit(jax.grad(models.loss_fn(config)))(params, batch)
    other = dataclasses.replace(config, remat=True, scan_unroll=2, attention="xla")
    assert_close(jax.jit(jax.grad(models.loss_fn(other)))(params, batch), want, "model")
    division = models.Partitioning((("fsdp", 2), ("tensor", 2)))
    mesh = jax.make_mesh((2, 2), ("fsdp", "tensor"), (AxisType.Auto,) * 2, devices=jax.devices()[:4])
    places = jax.tree.map(lambda spec: NamedSharding(mesh, spec), models.param_specs(config, division))
    with jax.set_mesh(mesh):
        found = jax.jit(jax.grad(models.loss_fn(config, division)))(jax.device_put(params, places), batch)
    assert_close(found, want, "model")


@pytest.mark.parametrize(("config", "count"), [(QWEN2, 3), (QWEN3, 2)], ids=["qwen2", "qwen3"])
def test_optimizers_take_the_new_leaves_for_vectors(config, count):
    """Stacked over the layers they have two axes, as a matrix does."""
    params, defaults = models.abstract_params(config), settings.OptimizerConfig()
    names = [name for name, _ in named_leaves(params)]
    new = set(names) - {name for name, _ in named_leaves(models.abstract_params(MISTRAL))}
    assert len(new) == count
    for words in (defaults.no_decay, defaults.dense):
        assert all(map(settings.path_predicate(words), new))
    assert not new & {name for name, form in zip(names, leaf_matrices(params), strict=True) if form}
    by_muon = muon._dimension_numbers(params)["layers"]["attention"]
    assert [name for name, part in by_muon.items() if any(part.values())] == ["key", "out", "query", "value"]
    assert all(part.get("bias") is None for part in by_muon.values())


def test_memory_estimate_counts_wide_heads_and_their_norms():
    """XLA:CPU's plan for this shape has 1635 more values for each token and layer than for a Llama with heads of 64."""
    shape = {"preset": "tiny", "max_length": 64, "n_layers": 16, "width": 256, "ff_width": 768}
    data = {"data.length": 64, "data.global_batch": 64, "mesh.data": 1}
    llama, qwen = (
        estimate_memory(settings.update(settings.Config(), data | {"model": shape | own})).activations_bytes
        for own in ({}, {"family": "qwen3", "head_dim": 128})
    )
    assert (qwen - llama) / (4 * 64 * 64 * 16) == pytest.approx(1635, rel=0.1)


def test_operations_count_the_keys_inside_the_window():
    length, full = 32, dataclasses.replace(MISTRAL, sliding_window=None)
    hidden = np.mean(np.maximum(np.arange(length) + 0.5 - 5, 0))
    per_key = 12 * full.n_layers * full.width
    assert flops_per_token(full, length) - flops_per_token(MISTRAL, length) == pytest.approx(per_key * hidden)


@pytest.mark.parametrize("model", [QWEN2, QWEN3, MISTRAL, of_family("mistral")])
def test_the_settings_of_a_run_keep_family_and_window(model):
    assert models.config_from_dict(model.to_dict()) == model != models.preset("tiny")
    for near in ("tiny", "gpt345m"):
        stored = settings.to_dict(ModelConfig(**section_for(model, near)))
        assert dataclasses.replace(ModelConfig(**stored).build(), dtype="float32", loss_chunk=None) == model


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({"sliding_window": 8}, "left out for a Llama, got 8. Add --model.family mistral"),
        ({"family": "mistral", "sliding_window": 0}, "model.sliding_window must be at least 1, got 0"),
        ({"family": "qwen"}, "model.family must be one of .* got 'qwen'. Did you mean"),
        ({"family": "qwen2", "preset": "tiny_gpt"}, "model.family cannot be set for tiny_gpt"),
        ({"family": "qwen3", "width": 30}, "^model.width must be a multiple"),
        ({"family": "qwen3", "n_kv_heads": 3}, "^model.n_kv_heads must divide"),
    ],
)
def test_settings_that_do_not_fit_are_refused(values, message):
    with pytest.raises(ValueError, match=message):
        ModelConfig(**values)
