"""Our decoders and transformers' own compute the same from the same files, in both directions.

Needs transformers and torch (make ecosystem); skipped without them.
"""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc import models
from tests.helpers import assert_bit_equal
from tests.scape_gasloc.models.random_models import random_params, random_tokens

torch = pytest.importorskip("torch", reason="torch is not installed: make ecosystem")
transformers = pytest.importorskip("transformers", reason="transformers is not installed: make ecosystem")

pytestmark = pytest.mark.long

torch.set_num_threads(1)  # models of this size gain nothing by more, and wait for one another on busy cores
SCALING = models.RopeScaling(factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_length=16)


def small(name, **changes):
    """A preset's shape with its ratio of heads and all settings that are no sizes, in float32."""
    config = models.preset(name)
    sizes = {"vocab_size": 61, "max_length": 64, "n_layers": 2, "dtype": "float32", "remat": False}
    sizes |= {"width": 8 * config.n_heads, "head_dim": 8, "ff_width": 12 * config.n_heads}
    return dataclasses.replace(config, **(sizes | changes))


CONFIGS = {name: small(name) for name in models.PRESETS}
CONFIGS["scaled"] = small("llama134m", rope_scaling=SCALING)
CONFIGS["tied_wide_heads"] = small(
    "llama134m", rope_scaling=SCALING, tied_head=True, head_dim=16, norm_eps=1e-3
)
APPLY = jax.jit(models.apply, static_argnums=0)


def theirs(folder, **settings):
    model = transformers.AutoModelForCausalLM.from_pretrained(folder, **settings)
    return model.eval()


def logits_of(model, tokens):
    with torch.no_grad():
        return model(torch.tensor(np.asarray(tokens), dtype=torch.long)).logits.float().numpy()


@pytest.mark.parametrize("name", CONFIGS)
def test_exported_model_computes_the_same(name, tmp_path):
    config = CONFIGS[name]
    params, tokens = random_params(config, std=0.2), random_tokens(config, 2, 48)
    models.export_hf(config, params, tmp_path)
    model = theirs(tmp_path, dtype=torch.float32)
    want = logits_of(model, tokens)
    assert np.std(want) > 0.1
    np.testing.assert_allclose(APPLY(config, params, tokens), want, rtol=0, atol=1e-4)


LLAMA = {"vocab_size": 61, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2}
LLAMA |= {"num_attention_heads": 4, "num_key_value_heads": 2, "max_position_embeddings": 64}
ROPE = {"rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0}
ROPE |= {"original_max_position_embeddings": 16, "rope_theta": 500000.0}
THEIRS = {
    "llama": ("LlamaConfig", LLAMA),
    "llama_tied_scaled": ("LlamaConfig", LLAMA | {"tie_word_embeddings": True, "rope_parameters": ROPE}),
    "gpt2": ("GPT2Config", {"vocab_size": 61, "n_positions": 64, "n_embd": 32, "n_layer": 2, "n_head": 4}),
}


@pytest.mark.parametrize("name", THEIRS)
def test_imported_model_computes_the_same(name, tmp_path):
    kind, settings = THEIRS[name]
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(getattr(transformers, kind)(**settings)).eval()
    with torch.no_grad():
        for parameter in model.parameters():  # biases and norms too, which start at 0 and 1
            parameter.normal_(0, 0.2)
    model.save_pretrained(tmp_path)
    config, params = models.import_hf(tmp_path, dtype="float32")
    tokens = random_tokens(config, 2, 48)
    np.testing.assert_allclose(APPLY(config, params, tokens), logits_of(model, tokens), rtol=0, atol=1e-4)


@pytest.mark.parametrize(("name", "std"), [("scaled", 0.4), ("tiny_gpt", 0.2)])
def test_greedy_tokens_are_the_same(name, std, tmp_path):
    config, prompt = CONFIGS[name], [3, 1, 4, 1, 5]
    params = random_params(config, std=std)
    models.export_hf(config, params, tmp_path)
    model = theirs(tmp_path, dtype=torch.float32)
    want = model.generate(torch.tensor([prompt]), max_new_tokens=40, do_sample=False)[
        0, len(prompt) :
    ].tolist()
    got = [int(token[0]) for token in models.generate(config, params, [prompt], 40)]
    assert got == want and len(got) == 40 and len(set(got)) > 3


@pytest.mark.parametrize("name", ["tied_wide_heads", "llama500m", "gpt345m"])
def test_bfloat16_goes_there_and_back_bit_for_bit(name, tmp_path):
    config = CONFIGS[name]
    params = jax.tree.map(lambda x: x.astype(jnp.bfloat16).astype(jnp.float32), random_params(config))
    models.export_hf(config, params, tmp_path / "ours", dtype="bfloat16")
    model = theirs(tmp_path / "ours")
    assert model.dtype == torch.bfloat16
    model.save_pretrained(tmp_path / "theirs")
    again, loaded = models.import_hf(tmp_path / "theirs")
    assert again == config
    assert_bit_equal(loaded, params)
