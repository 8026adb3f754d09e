"""config.json and tensors of Mistral and Qwen, as the hub has them and as transformers 4 and 5 write them."""

import json

import pytest
import safetensors.numpy

from scape_gasloc import models
from scape_gasloc.models._hf_config import config_from_hf
from tests.helpers import assert_bit_equal
from tests.scape_gasloc.models.random_models import of_family, random_params

FULL, SLIDING = "full_attention", "sliding_attention"
QWEN2_500M = {
    "model_type": "qwen2", "vocab_size": 151936, "hidden_size": 896, "intermediate_size": 4864, "num_hidden_layers": 24,
    "num_attention_heads": 14, "num_key_value_heads": 2, "max_position_embeddings": 32768, "rms_norm_eps": 1e-6,
    "rope_theta": 1e6, "tie_word_embeddings": True, "sliding_window": 32768, "use_sliding_window": False,
    "max_window_layers": 21, "use_mrope": False, "attention_dropout": 0.0, "hidden_act": "silu",
}  # fmt: skip
QWEN3_600M = {
    "model_type": "qwen3", "vocab_size": 151936, "hidden_size": 1024, "intermediate_size": 3072, "num_hidden_layers": 28,
    "num_attention_heads": 16, "num_key_value_heads": 8, "head_dim": 128, "max_position_embeddings": 40960,
    "rope_theta": 1000000, "rope_scaling": None, "tie_word_embeddings": True, "sliding_window": None,
    "use_sliding_window": False, "max_window_layers": 28, "attention_bias": False,
}  # fmt: skip
MISTRAL_7B = {
    "model_type": "mistral", "vocab_size": 32000, "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
    "num_attention_heads": 32, "num_key_value_heads": 8, "max_position_embeddings": 32768, "rms_norm_eps": 1e-5,
    "rope_theta": 10000.0, "sliding_window": 4096, "tie_word_embeddings": False,
}  # fmt: skip
USED = QWEN2_500M | {"use_sliding_window": True, "sliding_window": 64}


def without(hf, *keys):
    return {key: value for key, value in hf.items() if key not in keys}


@pytest.mark.parametrize(
    ("hf", "count"), [(QWEN2_500M, 494_032_768), (QWEN3_600M, 596_049_920), (MISTRAL_7B, 7_241_732_096)]
)
def test_parameter_counts_match_the_published_ones(hf, count):
    assert models.num_params(config_from_hf(hf, {})) == count


@pytest.mark.parametrize(
    ("hf", "window"),
    [
        (QWEN2_500M | {"sliding_window": 64}, None),
        (without(USED, "use_sliding_window"), None),
        (QWEN3_600M | {"layer_types": [FULL] * 28}, None),
        (USED | {"max_window_layers": 24}, None),
        (without(USED, "max_window_layers"), None),
        (USED | {"max_position_embeddings": 64}, None),
        (USED | {"max_window_layers": 0}, 64),
        (USED | {"layer_types": [SLIDING] * 24}, 64),
        (MISTRAL_7B, 4096),
        (without(MISTRAL_7B, "sliding_window"), 4096),
        (MISTRAL_7B | {"sliding_window": None, "head_dim": None}, None),
        (MISTRAL_7B | {"layer_types": [FULL] * 32}, None),
    ],
)
def test_sliding_window_matches_transformers(hf, window):
    config = config_from_hf(hf, {})
    assert (config.family, config.sliding_window) == (hf["model_type"], window)


def test_edited_config_json_loads(tmp_path):
    """Several errors advise to change it."""
    path = tmp_path / "config.json"
    for encoding in ("utf-8-sig", "utf-16"):
        path.write_text(json.dumps(MISTRAL_7B), encoding=encoding)
        assert models.read_hf_config(tmp_path).sliding_window == 4096
    for text in ('{"model_type": "mistral",}', "[]"):
        path.write_text(text)
        with pytest.raises(ValueError, match=r"config.json (is not valid|must be a) JSON"):
            models.read_hf_config(tmp_path)


def test_missing_keys_have_the_defaults_of_their_family():
    assert config_from_hf(without(QWEN3_600M, "head_dim"), {}).head_dim == 128
    assert config_from_hf(without(MISTRAL_7B, "num_key_value_heads"), {}).n_kv_heads == 8


@pytest.mark.parametrize(
    ("hf", "message"),
    [
        (USED, "all layers or to none, got 3 of 24 .* Set max_position_embeddings to 64"),
        (MISTRAL_7B | {"layer_types": [FULL, SLIDING] * 16}, "all layers or to none, got 16 of 32"),
        (QWEN3_600M | {"layer_types": [SLIDING] * 28}, "no window is in use.* set use_sliding_window"),
        (QWEN3_600M | {"layer_types": ["linear_attention"] * 28}, "layer_types must be .* got .'linear_att"),
        (QWEN3_600M | {"layer_types": [FULL]}, "for each of the 28 layers"),
        (QWEN3_600M | {"attention_bias": True}, "attention_bias = false, got true"),
        (QWEN3_600M | {"rope_scaling": {"rope_type": "yarn", "factor": 4.0}}, "got 'yarn'.* remove it"),
        (QWEN3_600M | {"rope_parameters": {FULL: {"rope_theta": 5.0}}}, "one rotary setting for all layers"),
        (QWEN3_600M | {"quantization_config": {"quant_method": "fp8"}}, "quantized weights cannot be read"),
        (QWEN3_600M | {"model_type": "qwen3_moe"}, "got 'qwen3_moe'. Other families"),
        (MISTRAL_7B | {"num_hidden_layers": "32"}, "n_layers must be an integer of at least 1, got '32'"),
        (MISTRAL_7B | {"hidden_act": "gelu"}, 'hidden_act = "silu"'),
        (MISTRAL_7B | {"sliding_window": 0}, "sliding_window must be an integer of at least 1, got 0"),
    ],
)
def test_what_is_not_implemented_is_refused(hf, message):
    with pytest.raises(ValueError, match=message):
        config_from_hf(hf, {})


@pytest.mark.parametrize("window", [None, 5])
@pytest.mark.parametrize(
    ("family", "own"),
    [
        ("mistral", set()),
        ("qwen2", {"q_proj.bias", "k_proj.bias", "v_proj.bias"}),
        ("qwen3", {"q_norm.weight", "k_norm.weight"}),
    ],
)
def test_export_and_import_round_trip(family, own, window, tmp_path):
    config = of_family(family, sliding_window=window, head_dim=12)
    params = random_params(config)
    models.export_hf(config, params, tmp_path)
    again, loaded = models.import_hf(tmp_path)
    assert again == config
    assert_bit_equal(loaded, params)
    told = json.loads((tmp_path / "config.json").read_text())
    assert (told["model_type"], told["architectures"]) == (family, [f"{family.title()}ForCausalLM"])
    names = safetensors.numpy.load_file(tmp_path / "model.safetensors")
    of_attention = {name.partition("self_attn.")[2] for name in names if "self_attn" in name}
    assert of_attention == own | {f"{letter}_proj.weight" for letter in "qkvo"}


@pytest.mark.parametrize(
    ("family", "called", "message"),
    [
        ("qwen2", "mistral", "has the tensors .*k_proj.bias"),
        ("mistral", "qwen3", "lacks the tensor .*q_norm.weight"),
    ],
)
def test_tensors_of_another_family_are_refused(family, called, message, tmp_path):
    models.export_hf(of_family(family), random_params(of_family(family)), tmp_path)
    path = tmp_path / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"model_type": called}))
    with pytest.raises(ValueError, match=message):
        models.import_hf(tmp_path)
