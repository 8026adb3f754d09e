"""Hugging Face folders: names and layouts, tied heads, rotary scaling, clear refusals."""

import dataclasses
import json
import os

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import safetensors.numpy

from scape_gasloc import models
from tests.helpers import assert_bit_equal
from tests.scape_gasloc.models.random_models import random_params

LLAMA = models.preset("tiny")
TIED = dataclasses.replace(LLAMA, tied_head=True)
GPT = models.preset("tiny_gpt")
SCALED = dataclasses.replace(
    LLAMA,
    head_dim=64,
    rope_theta=500000.0,
    rope_scaling=models.RopeScaling(
        factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_length=8192
    ),
)


def edit_config(folder, **changes):
    values = json.loads((folder / "config.json").read_text())
    values.update(changes)
    (folder / "config.json").write_text(json.dumps(values))


def tensors_of(folder):
    return safetensors.numpy.load_file(folder / "model.safetensors")


@pytest.mark.sampled
@pytest.mark.parametrize("config", [LLAMA, TIED, GPT, SCALED], ids=["llama", "tied", "gpt", "scaled"])
def test_round_trip_is_exact(config, tmp_path):
    params = random_params(config)
    models.export_hf(config, params, tmp_path / "model")
    again, loaded = models.import_hf(tmp_path / "model")
    assert again == config
    assert_bit_equal(loaded, params)


def test_tie_flag_that_contradicts_the_file_is_refused(tmp_path):
    models.export_hf(LLAMA, random_params(LLAMA), tmp_path / "untied")
    edit_config(tmp_path / "untied", tie_word_embeddings=True)
    with pytest.raises(ValueError, match=r"tie_word_embeddings is true, .* lm_head.weight .* that differs"):
        models.import_hf(tmp_path / "untied")
    models.export_hf(TIED, random_params(TIED), tmp_path / "tied")
    edit_config(tmp_path / "tied", tie_word_embeddings=False)
    with pytest.raises(
        ValueError, match=r"tie_word_embeddings is false, but the model has no lm_head.weight"
    ):
        models.import_hf(tmp_path / "tied")


def test_a_second_copy_of_a_tied_head_is_accepted_if_equal_and_refused_if_empty(tmp_path):
    params = random_params(TIED)
    models.export_hf(TIED, params, tmp_path)
    tensors = tensors_of(tmp_path)
    head = tensors["model.embed_tokens.weight"].copy()
    safetensors.numpy.save_file({**tensors, "lm_head.weight": head}, tmp_path / "model.safetensors")
    assert_bit_equal(models.import_hf(tmp_path)[1], params)
    empty = np.zeros((0, 32), np.float32)
    safetensors.numpy.save_file({**tensors, "lm_head.weight": empty}, tmp_path / "model.safetensors")
    with pytest.raises(ValueError, match=r"lm_head.weight of shape \(0, 32\)"):
        models.import_hf(tmp_path)


def test_llama_layout_matches_torch_linear(tmp_path):
    """(out, in) kernels under the family's names; every tensor of a two-layer model, nothing else."""
    params = random_params(LLAMA)
    models.export_hf(LLAMA, params, tmp_path)
    tensors = tensors_of(tmp_path)
    per_layer = [
        "input_layernorm", "self_attn.q_proj", "self_attn.k_proj", "self_attn.v_proj", "self_attn.o_proj",
        "post_attention_layernorm", "mlp.gate_proj", "mlp.up_proj", "mlp.down_proj",
    ]  # fmt: skip
    want = {f"model.layers.{i}.{n}.weight" for i in range(2) for n in per_layer}
    assert set(tensors) == want | {"model.embed_tokens.weight", "model.norm.weight", "lm_head.weight"}
    assert tensors["model.layers.1.self_attn.k_proj.weight"].shape == (16, 32)
    layers = params["layers"]
    np.testing.assert_array_equal(
        tensors["model.layers.1.mlp.down_proj.weight"], np.asarray(layers["mlp"]["down"]["kernel"][1]).T
    )
    np.testing.assert_array_equal(
        tensors["model.layers.0.post_attention_layernorm.weight"], layers["mlp_norm"]["scale"][0]
    )


def test_gpt_layout_matches_torch_conv1d(tmp_path):
    """c_attn holds query, key and value side by side, as (in, out)."""
    params = random_params(GPT)
    models.export_hf(GPT, params, tmp_path)
    kernels = [params["layers"]["attention"][name]["kernel"][1] for name in ("query", "key", "value")]
    assert_bit_equal(tensors_of(tmp_path)["transformer.h.1.attn.c_attn.weight"], np.hstack(kernels))


def test_bare_gpt2_names_constants_and_several_files_are_read(tmp_path):
    params = random_params(GPT)
    models.export_hf(GPT, params, tmp_path)
    bare = {k.removeprefix("transformer."): v for k, v in tensors_of(tmp_path).items()}
    bare["h.0.attn.bias"] = np.ones((1, 1, 32, 32), np.float32)  # the causal mask, in files of old versions
    bare["h.0.attn.masked_bias"] = np.array(-1e4, np.float32)  # and the score of masked positions
    names = sorted(bare)
    (tmp_path / "model.safetensors").unlink()
    for part in range(2):
        chosen = {k: bare[k] for k in names[part::2]}
        safetensors.numpy.save_file(chosen, tmp_path / f"model-{part}.safetensors")
    assert_bit_equal(models.import_hf(tmp_path)[1], params)


def test_import_takes_the_files_that_transformers_takes(tmp_path):
    """model.safetensors, or else what the index names: a folder may hold the same model in another layout besides."""
    params = random_params(LLAMA)
    models.export_hf(LLAMA, params, tmp_path)
    tensors, index = tensors_of(tmp_path), tmp_path / "model.safetensors.index.json"
    other = {"tok_embeddings.weight": np.zeros((61, 32), np.float32)}
    safetensors.numpy.save_file(other, tmp_path / "consolidated.safetensors")
    assert_bit_equal(models.import_hf(tmp_path)[1], params)
    (tmp_path / "model.safetensors").unlink()
    files = {name: f"model-0000{1 + number % 2}-of-00002.safetensors" for number, name in enumerate(tensors)}
    for file in set(files.values()):
        chosen = {name: array for name, array in tensors.items() if files[name] == file}
        safetensors.numpy.save_file(chosen, tmp_path / file)
    index.write_text(json.dumps({"weight_map": files}))
    assert_bit_equal(models.import_hf(tmp_path)[1], params)
    (tmp_path / file).unlink()
    with pytest.raises(ValueError, match=f"lacks {file}, which"):
        models.import_hf(tmp_path)
    index.write_text("[]")
    with pytest.raises(ValueError, match="the weight_map of"):
        models.import_hf(tmp_path)


@pytest.mark.parametrize("umask", [0o002, 0o022, 0o077])
def test_exported_files_follow_the_umask(umask, tmp_path):
    before = os.umask(umask)
    try:
        models.export_hf(LLAMA, random_params(LLAMA), tmp_path)
    finally:
        os.umask(before)
    assert {path.stat().st_mode & 0o777 for path in tmp_path.iterdir()} == {0o666 & ~umask}


def test_bfloat16_file_comes_back_as_float32(tmp_path):
    params = random_params(LLAMA)
    models.export_hf(LLAMA, params, tmp_path, dtype="bfloat16")
    assert all(a.dtype == jnp.bfloat16 for a in tensors_of(tmp_path).values())
    assert json.loads((tmp_path / "config.json").read_text())["torch_dtype"] == "bfloat16"
    _, loaded = models.import_hf(tmp_path)
    assert_bit_equal(loaded, jax.tree.map(lambda x: x.astype(jnp.bfloat16).astype(jnp.float32), params))


def test_exported_config_carries_rope_scaling(tmp_path):
    models.export_hf(SCALED, random_params(SCALED), tmp_path)
    values = json.loads((tmp_path / "config.json").read_text())
    assert values["rope_scaling"] == {
        "rope_type": "llama3", "factor": 8.0, "low_freq_factor": 1.0, "high_freq_factor": 4.0,
        "original_max_position_embeddings": 8192,
    }  # fmt: skip
    assert (values["rope_theta"], values["head_dim"]) == (500000.0, 64)
    assert values["architectures"] == ["LlamaForCausalLM"]


def test_newer_and_older_spellings_of_rope_scaling_load(tmp_path):
    models.export_hf(SCALED, random_params(SCALED), tmp_path)
    numbers = json.loads((tmp_path / "config.json").read_text())["rope_scaling"]
    edit_config(
        tmp_path, rope_scaling=None, rope_theta=None, rope_parameters={**numbers, "rope_theta": 500000.0}
    )
    assert models.import_hf(tmp_path)[0] == SCALED
    older = {"type": "llama3", **{k: v for k, v in numbers.items() if k != "rope_type"}}
    edit_config(tmp_path, rope_scaling=older, rope_theta=500000.0, rope_parameters=None)
    assert models.import_hf(tmp_path)[0] == SCALED
    edit_config(tmp_path, rope_scaling={"type": "linear", "factor": 4.0})
    linear, params = models.import_hf(tmp_path)
    assert linear.rope_scaling == models.RopeScaling(kind="linear", factor=4.0)
    models.export_hf(linear, params, tmp_path / "again")
    assert models.import_hf(tmp_path / "again")[0] == linear
    edit_config(tmp_path, rope_scaling={"rope_type": "default"})
    assert models.import_hf(tmp_path)[0] == dataclasses.replace(SCALED, rope_scaling=None)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"rope_scaling": {"type": "dynamic", "factor": 2.0}}, "scaling type must be .* got 'dynamic'"),
        ({"rope_scaling": {"rope_type": "yarn", "factor": 2.0}}, "scaling type must be .* got 'yarn'"),
        (
            {"rope_parameters": {"rope_type": "dynamic", "factor": 2.0}},
            "scaling type must be .* got 'dynamic'",
        ),
        ({"rope_scaling": {"rope_type": "llama3", "factor": 8.0}}, "must give exactly .* got .'factor'."),
        (
            {"rope_parameters": {"rope_type": "default", "rope_theta": 7.0}},
            r"conflicting rotary settings: rope_theta",
        ),
        ({"model_type": "mamba"}, "model types gpt2, llama, mistral, qwen2, qwen3, got 'mamba'"),
        ({"hidden_act": "gelu"}, 'hidden_act = "silu", got "gelu"'),
        ({"attention_bias": True}, "attention_bias = false, got true"),
        ({"sliding_window": 16}, "sliding_window of 16"),
        ({"num_attention_heads": 7, "num_key_value_heads": 2}, "n_heads 7 and n_kv_heads 2"),
        (
            {"intermediate_size": 60},
            r"gate_proj.weight has shape \(64, 32\), but config.json calls for \(60, 32\)",
        ),
        ({"num_hidden_layers": 3}, "lacks the tensor model.layers.2.input_layernorm.weight"),
        ({"num_hidden_layers": 1}, r"has the tensors \['model.layers.1"),
    ],
)
def test_unsupported_llama_config_is_refused(changes, message, tmp_path):
    models.export_hf(LLAMA, random_params(LLAMA), tmp_path)
    edit_config(tmp_path, **changes)
    with pytest.raises(ValueError, match=message):
        models.import_hf(tmp_path)


def test_unsupported_gpt_config_is_refused(tmp_path):
    models.export_hf(GPT, random_params(GPT), tmp_path)
    for changes, message in [
        ({"activation_function": "relu"}, 'activation_function = "gelu_new", got "relu"'),
        ({"activation_function": "gelu_new", "tie_word_embeddings": False}, "tie_word_embeddings = true"),
    ]:
        edit_config(tmp_path, **changes)
        with pytest.raises(ValueError, match=message):
            models.import_hf(tmp_path)
    wide = dataclasses.replace(GPT, head_dim=16)
    with pytest.raises(ValueError, match=r"head_dim \* n_heads equal to width, got 16 \* 4 and 32"):
        zeros = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), models.abstract_params(wide))
        models.export_hf(wide, zeros, tmp_path)


def test_missing_files_and_keys_are_refused(tmp_path):
    with pytest.raises(ValueError, match=r"no config.json in"):
        models.import_hf(tmp_path)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "llama", "vocab_size": 5}))
    with pytest.raises(ValueError, match=r"lacks .*'hidden_size'"):
        models.import_hf(tmp_path)
    models.export_hf(LLAMA, random_params(LLAMA), tmp_path)
    (tmp_path / "model.safetensors").unlink()
    with pytest.raises(ValueError, match=r"no .safetensors files"):
        models.import_hf(tmp_path)


def test_settings_override_on_import_and_params_must_fit_on_export(tmp_path):
    models.export_hf(LLAMA, random_params(LLAMA), tmp_path)
    config, _ = models.import_hf(tmp_path, dtype="bfloat16", remat=True)
    assert config == dataclasses.replace(LLAMA, dtype="bfloat16", remat=True)
    with pytest.raises(ValueError, match=r"params do not fit the llama config"):
        models.export_hf(TIED, random_params(LLAMA), tmp_path)
