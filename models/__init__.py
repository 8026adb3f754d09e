"""Implements GPT, Llama, Mistral and Qwen decoders as flax.nnx modules and as functions of a parameter pytree.

`scape_gasloc/models` is a link to this folder. Its modules import each other by that name, so both give the same classes.
"""

from scape_gasloc.models._attention import fits_cudnn
from scape_gasloc.models._config import Config, GPTConfig, LlamaConfig, RopeScaling
from scape_gasloc.models._decoder import Decoder, build
from scape_gasloc.models._families import config_from_dict
from scape_gasloc.models._functional import (
    abstract_params,
    apply,
    init_params,
    loss_fn,
    loss_sums_fn,
    merge,
    num_params,
    param_specs,
    params_of,
)
from scape_gasloc.models._generate import Sampling, generate
from scape_gasloc.models._hf import export_hf, import_hf, read_hf_config
from scape_gasloc.models._layers import rotary_frequencies
from scape_gasloc.models._log_likelihood import score_fn
from scape_gasloc.models._loss import token_losses
from scape_gasloc.models._partitioning import Partitioning
from scape_gasloc.models._presets import PRESETS, preset
from scape_gasloc.models._token_checks import check_tokens

__all__ = [
    "PRESETS",
    "Config",
    "Decoder",
    "GPTConfig",
    "LlamaConfig",
    "Partitioning",
    "RopeScaling",
    "Sampling",
    "abstract_params",
    "apply",
    "build",
    "check_tokens",
    "config_from_dict",
    "export_hf",
    "fits_cudnn",
    "generate",
    "import_hf",
    "init_params",
    "loss_fn",
    "loss_sums_fn",
    "merge",
    "num_params",
    "param_specs",
    "params_of",
    "preset",
    "read_hf_config",
    "rotary_frequencies",
    "score_fn",
    "token_losses",
]
