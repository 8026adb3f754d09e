"""Converts between our configs and the config.json of Hugging Face GPT-2, Llama, Mistral and Qwen models.

Key names are those of transformers' config classes; nothing here needs that package. Settings that
the decoders do not implement are an error on import: ignoring one would silently change every logit.
"""

import dataclasses
import json
from typing import Any, NamedTuple

from scape_gasloc.models._config import Config, GPTConfig, RopeScaling
from scape_gasloc.models._families import FAMILIES, WindowedConfig

# Settings of the computation rather than the model, under a key of our own so that a round trip restores the config.
_COMPUTE_KEY = "scape_gasloc_compute"
_COMPUTE = ("dtype", "attention", "remat", "scan_unroll", "loss_chunk")

# key in config.json -> our field
_GPT = {
    "vocab_size": "vocab_size",
    "n_positions": "max_length",
    "n_embd": "width",
    "n_layer": "n_layers",
    "n_head": "n_heads",
    "n_inner": "ff_width",
    "layer_norm_epsilon": "norm_eps",
    "initializer_range": "init_std",
}
_LLAMA = {
    "vocab_size": "vocab_size",
    "max_position_embeddings": "max_length",
    "hidden_size": "width",
    "num_hidden_layers": "n_layers",
    "num_attention_heads": "n_heads",
    "num_key_value_heads": "n_kv_heads",
    "head_dim": "head_dim",
    "intermediate_size": "ff_width",
    "rms_norm_eps": "norm_eps",
    "initializer_range": "init_std",
    "rope_theta": "rope_theta",
    "tie_word_embeddings": "tied_head",
}
_ROPE = {
    "linear": {"factor": "factor"},
    "llama3": {
        "factor": "factor",
        "low_freq_factor": "low_freq_factor",
        "high_freq_factor": "high_freq_factor",
        "original_max_position_embeddings": "original_length",
    },
}
# The only values that the decoders implement, which are also transformers' defaults.
_GPT_FIXED = {
    "activation_function": "gelu_new",
    "tie_word_embeddings": True,
    "scale_attn_weights": True,
    "scale_attn_by_inverse_layer_idx": False,
    "add_cross_attention": False,
}
_GPT_DROPOUTS = ("attn_pdrop", "embd_pdrop", "resid_pdrop")  # We train without, and transformers assumes 0.1.
# Defaults of transformers' config classes that differ from ours.
_GPT_DEFAULTS = {"n_inner": None, "layer_norm_epsilon": 1e-5, "initializer_range": 0.02}
_LLAMA_DEFAULTS = {
    "num_key_value_heads": None,
    "head_dim": None,
    "rms_norm_eps": 1e-6,
    "initializer_range": 0.02,
    "tie_word_embeddings": False,
}
_WINDOW, _FULL_LAYERS = 4096, 28  # of sliding_window, and of Qwen's max_window_layers
_FULL, _SLIDING = "full_attention", "sliding_attention"


class _Family(NamedTuple):
    """Holds the config.json values that are specific to one Llama-like family."""

    architecture: str
    fixed: dict[str, Any]
    defaults: dict[str, Any]


_SILU = {"hidden_act": "silu"}
# By model_type, which is also our name of the family.
_LIKE_LLAMA = {
    "llama": _Family("LlamaForCausalLM", _SILU | {"attention_bias": False, "mlp_bias": False}, {}),
    "mistral": _Family("MistralForCausalLM", _SILU, {"num_key_value_heads": 8}),
    "qwen2": _Family("Qwen2ForCausalLM", _SILU, {"num_key_value_heads": 32}),
    "qwen3": _Family(
        "Qwen3ForCausalLM", _SILU | {"attention_bias": False}, {"num_key_value_heads": 32, "head_dim": 128}
    ),
}


def config_to_hf(config: Config) -> dict[str, Any]:
    """Returns the contents of config.json, without the tensors' dtype."""
    compute = {_COMPUTE_KEY: {name: getattr(config, name) for name in _COMPUTE}}
    if isinstance(config, GPTConfig):
        if config.head_size * config.n_heads != config.width:
            raise ValueError(
                f"GPT-2 files need head_dim * n_heads equal to width, got {config.head_dim} * {config.n_heads} "
                f"and {config.width}. Leave head_dim at None."
            )
        fields = {key: getattr(config, field) for key, field in _GPT.items()}
        fields["n_ctx"] = config.max_length  # llama.cpp reads only this older key.
        fields |= dict.fromkeys(_GPT_DROPOUTS, 0.0)
        return {"architectures": ["GPT2LMHeadModel"], "model_type": "gpt2", **_GPT_FIXED, **fields, **compute}
    fields = {key: getattr(config, field) for key, field in _LLAMA.items()}
    fields["rope_scaling"] = None
    if config.rope_scaling is not None:
        numbers = {
            key: getattr(config.rope_scaling, field) for key, field in _ROPE[config.rope_scaling.kind].items()
        }
        fields["rope_scaling"] = {"rope_type": config.rope_scaling.kind, **numbers}
    if isinstance(config, WindowedConfig):
        fields |= _window_to_hf(config)
    family = _LIKE_LLAMA[config.family]
    names = {"architectures": [family.architecture], "model_type": config.family}
    return {**names, **family.fixed, **fields, **compute}


def config_from_hf(hf: dict[str, Any], settings: dict[str, Any]) -> Config:
    """Builds our config from the contents of config.json. `settings` override its fields."""
    compute = {k: v for k, v in (hf.get(_COMPUTE_KEY) or {}).items() if k in _COMPUTE}
    model_type = hf.get("model_type")
    if hf.get("quantization_config"):
        raise ValueError(
            "config.json has a quantization_config, and quantized weights cannot be read. Take the model that this one was "
            "made from."
        )
    if model_type == "gpt2":
        _check_supported_values(hf, _GPT_FIXED)
        fields = _map_hf_fields(hf, _GPT, _GPT_DEFAULTS)
        fields["ff_width"] = fields["ff_width"] or 4 * fields["width"]
        return GPTConfig(**{**fields, **compute, **settings})
    if not isinstance(model_type, str) or model_type not in _LIKE_LLAMA:
        raise ValueError(
            f"config.json must have one of the model types {', '.join(('gpt2', *_LIKE_LLAMA))}, got {model_type!r}. Other "
            "families are not implemented."
        )
    family = _LIKE_LLAMA[model_type]
    _check_supported_values(hf, family.fixed)
    theta, scaling = _rope_from_hf(hf)
    fields = _map_hf_fields({**hf, "rope_theta": theta}, _LLAMA, _LLAMA_DEFAULTS | family.defaults)
    config = FAMILIES[model_type](**{**fields, "rope_scaling": scaling, **compute, **settings})
    if isinstance(config, WindowedConfig):  # The window is read last, since it needs valid layer counts.
        return dataclasses.replace(config, sliding_window=settings.get("sliding_window", _window_from_hf(hf)))
    if (window := hf.get("sliding_window")) is not None and window < fields["max_length"]:
        raise ValueError(
            f"config.json has a sliding_window of {window}, which transformers ignores for a Llama. Set model_type to "
            "'mistral' to use the window, or remove it."
        )
    return config


def _window_from_hf(hf: dict[str, Any]) -> int | None:
    """Returns the sliding window that all layers use, or None. Most Qwen files name one that no layer uses."""
    layers, is_qwen = hf["num_hidden_layers"], hf["model_type"] != "mistral"
    may_slide = hf.get("use_sliding_window") or not is_qwen
    window = hf.get("sliding_window", _WINDOW) if may_slide else None
    kinds = hf.get("layer_types")
    if kinds is None:
        # In Qwen, the first `max_window_layers` layers have full attention, and only the later ones a window.
        num_full = hf.get("max_window_layers", _FULL_LAYERS) if is_qwen else 0
        kinds = [_SLIDING if window is not None and layer >= num_full else _FULL for layer in range(layers)]
    if len(kinds) != layers or any(kind not in (_FULL, _SLIDING) for kind in kinds):
        raise ValueError(
            f"config.json's layer_types must be {_FULL!r} or {_SLIDING!r} for each of the {layers} layers, got {kinds}. "
            "Other kinds are not implemented."
        )
    if _SLIDING not in kinds:
        return None
    if window is None:
        raise ValueError(
            f"config.json's layer_types has {_SLIDING!r}, but no window is in use. Correct layer_types, or give a "
            f"sliding_window{' and set use_sliding_window to true' if is_qwen else ''}."
        )
    if _FULL in kinds and window < hf["max_position_embeddings"]:
        raise ValueError(
            f"config.json must give a sliding window to all layers or to none, got {kinds.count(_SLIDING)} of {layers} "
            f"with one. That mix is not implemented. Set max_position_embeddings to {window}: up to that length the window "
            "hides nothing."
        )
    return None if _FULL in kinds else window


def _window_to_hf(config: WindowedConfig) -> dict[str, Any]:
    # Written even if None: without the key transformers assumes a window.
    keys: dict[str, Any] = {"sliding_window": config.sliding_window}
    if config.family != "mistral":
        is_used = config.sliding_window is not None
        keys |= {"use_sliding_window": is_used, "max_window_layers": 0 if is_used else config.n_layers}
    return keys


def _map_hf_fields(hf: dict[str, Any], keys: dict[str, str], defaults: dict[str, Any]) -> dict[str, Any]:
    missing = [key for key in keys if key not in hf and key not in defaults]
    if missing:
        raise ValueError(
            f"config.json of this {hf['model_type']} model lacks {missing}. Add them, or download the file again."
        )
    return {field: hf.get(key, defaults.get(key)) for key, field in keys.items()}


def _check_supported_values(hf: dict[str, Any], values: dict[str, Any]) -> None:
    for key, value in values.items():
        if hf.get(key, value) != value:
            raise ValueError(
                f"config.json must have {key} = {json.dumps(value)}, got {json.dumps(hf[key])}. "
                "This package implements no other value and would compute other logits."
            )


def _rope_from_hf(hf: dict[str, Any]) -> tuple[float, RopeScaling | None]:
    """Reads the rotary base and scaling from `rope_theta` and `rope_scaling`, or from the newer `rope_parameters`."""
    # A file may state them in several places, which must then agree.
    scalings = [dict(hf[key]) for key in ("rope_scaling", "rope_parameters") if hf.get(key)]
    thetas = [d.pop("rope_theta") for d in scalings if "rope_theta" in d]
    thetas += [hf["rope_theta"]] if hf.get("rope_theta") is not None else []
    if any(d != scalings[0] for d in scalings) or any(t != thetas[0] for t in thetas):
        raise ValueError(
            f"config.json has conflicting rotary settings: rope_theta {thetas} and scalings {scalings}. Remove the wrong "
            "one."
        )
    theta = float(thetas[0]) if thetas else 10000.0
    scaling = scalings[0] if scalings else {}
    if any(isinstance(value, dict) for value in scaling.values()):
        raise ValueError(
            f"config.json must give one rotary setting for all layers, got one for each of {sorted(scaling)}. That is not "
            "implemented."
        )
    old_kind = scaling.pop("type", "default")  # name of the key before rope_type
    kind = scaling.pop("rope_type", old_kind)
    if kind == "default":
        return theta, None
    if kind not in _ROPE:
        raise ValueError(
            f"config.json's rope scaling type must be 'llama3', 'linear' or 'default', got {kind!r}. Other types are "
            "not implemented, and ignoring one would change every logit. If it was added for long texts only, as Qwen "
            "advises, remove it."
        )
    fields = _ROPE[kind]
    if set(scaling) != set(fields):
        raise ValueError(
            f"{kind} rope scaling must give exactly {sorted(fields)}, got {sorted(scaling)}. Correct config.json."
        )
    return theta, RopeScaling(kind=kind, **{fields[key]: value for key, value in scaling.items()})
