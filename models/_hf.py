"""Reads and writes Hugging Face model folders: config.json and model.safetensors of the families that `_families` names.

Tensor names and layouts are those of transformers' GPT2LMHeadModel and LlamaForCausalLM, which Mistral and Qwen share;
nothing here needs that package.
"""

import json
import os
from pathlib import Path
from typing import Any

import jax.numpy as jnp
import numpy as np
import safetensors
import safetensors.numpy

from scape_gasloc.models._config import Config, GPTConfig
from scape_gasloc.models._functional import Params, abstract_params, merge
from scape_gasloc.models._hf_config import config_from_hf, config_to_hf

# (tensor in the file, our paths concatenated on the last axis, stored transposed). "{}" is the layer.
Entry = tuple[str, tuple[str, ...], bool]

_LLAMA: list[Entry] = [
    ("model.embed_tokens.weight", ("embed/embedding",), False),
    ("model.layers.{}.input_layernorm.weight", ("layers/attention_norm/scale",), False),
    ("model.layers.{}.self_attn.q_proj.weight", ("layers/attention/query/kernel",), True),
    ("model.layers.{}.self_attn.k_proj.weight", ("layers/attention/key/kernel",), True),
    ("model.layers.{}.self_attn.v_proj.weight", ("layers/attention/value/kernel",), True),
    ("model.layers.{}.self_attn.o_proj.weight", ("layers/attention/out/kernel",), True),
    ("model.layers.{}.post_attention_layernorm.weight", ("layers/mlp_norm/scale",), False),
    ("model.layers.{}.mlp.gate_proj.weight", ("layers/mlp/gate/kernel",), True),
    ("model.layers.{}.mlp.up_proj.weight", ("layers/mlp/up/kernel",), True),
    ("model.layers.{}.mlp.down_proj.weight", ("layers/mlp/down/kernel",), True),
    ("model.norm.weight", ("final_norm/scale",), False),
    ("lm_head.weight", ("head/kernel",), True),
]
_QKV = ("query", "key", "value")
_QKV_BIASES: list[Entry] = [
    (f"model.layers.{{}}.self_attn.{n[0]}_proj.bias", (f"layers/attention/{n}/bias",), False) for n in _QKV
]
_QK_NORMS: list[Entry] = [
    ("model.layers.{}.self_attn.q_norm.weight", ("layers/attention/query_norm/scale",), False),
    ("model.layers.{}.self_attn.k_norm.weight", ("layers/attention/key_norm/scale",), False),
]
_GPT: list[Entry] = [
    ("transformer.wte.weight", ("embed/embedding",), False),
    ("transformer.wpe.weight", ("positions/embedding",), False),
    ("transformer.h.{}.ln_1.weight", ("layers/attention_norm/scale",), False),
    ("transformer.h.{}.ln_1.bias", ("layers/attention_norm/bias",), False),
    ("transformer.h.{}.attn.c_attn.weight", tuple(f"layers/attention/{n}/kernel" for n in _QKV), False),
    ("transformer.h.{}.attn.c_attn.bias", tuple(f"layers/attention/{n}/bias" for n in _QKV), False),
    ("transformer.h.{}.attn.c_proj.weight", ("layers/attention/out/kernel",), False),
    ("transformer.h.{}.attn.c_proj.bias", ("layers/attention/out/bias",), False),
    ("transformer.h.{}.ln_2.weight", ("layers/mlp_norm/scale",), False),
    ("transformer.h.{}.ln_2.bias", ("layers/mlp_norm/bias",), False),
    ("transformer.h.{}.mlp.c_fc.weight", ("layers/mlp/up/kernel",), False),
    ("transformer.h.{}.mlp.c_fc.bias", ("layers/mlp/up/bias",), False),
    ("transformer.h.{}.mlp.c_proj.weight", ("layers/mlp/down/kernel",), False),
    ("transformer.h.{}.mlp.c_proj.bias", ("layers/mlp/down/bias",), False),
    ("transformer.ln_f.weight", ("final_norm/scale",), False),
    ("transformer.ln_f.bias", ("final_norm/bias",), False),
]
# Buffers of old files that hold constants, not parameters.
_CONSTANTS = ("rotary_emb.inv_freq", ".attn.bias", ".attn.masked_bias")


def _tensor_name_map(config: Config) -> list[Entry]:
    if isinstance(config, GPTConfig):
        return _GPT
    entries = _LLAMA + _QKV_BIASES * config.has_qkv_bias + _QK_NORMS * config.has_qk_norm
    return [entry for entry in entries if entry[0] != "lm_head.weight" or not config.tied_head]


def _get_by_path(tree: Params, path: str) -> Any:
    for key in path.split("/"):
        tree = tree[key]
    return tree


def export_hf(
    config: Config,
    params: Params,
    folder: str | os.PathLike[str],
    dtype: str = "float32",
    end_of_text: int | None = None,
) -> None:
    """Writes config.json, generation_config.json and model.safetensors into `folder`.

    Args:
      dtype: of the stored tensors.
      end_of_text: the token between documents: each begins after it, and generation stops there.
    """
    merge(config, params)  # raises for params of another model, before a wrong file is written
    tensors: dict[str, np.ndarray] = {}
    for name, paths, transposed in _tensor_name_map(config):
        stacked = np.concatenate([np.asarray(_get_by_path(params, path)) for path in paths], axis=-1)
        for layer, array in enumerate(stacked) if "{}" in name else [(0, stacked)]:
            # Contiguous, because the file is written from the raw buffer.
            stored = array.T if transposed else array
            tensors[name.format(layer)] = np.ascontiguousarray(stored, jnp.dtype(dtype))
    target = Path(folder)
    target.mkdir(parents=True, exist_ok=True)
    # Replaced atomically, so that a reader never sees half a file.
    temporary = target / "model.safetensors.tmp"
    temporary.unlink(missing_ok=True)
    temporary.touch()
    mode = temporary.stat().st_mode  # by the umask; safetensors makes files that only their owner can read
    safetensors.numpy.save_file(tensors, temporary, metadata={"format": "pt"})
    temporary.chmod(mode)
    temporary.replace(target / "model.safetensors")
    # Written even if None: without the key transformers assumes the token of the original Llama or GPT-2.
    special = {"bos_token_id": end_of_text, "eos_token_id": end_of_text}
    for name, values in {
        "config.json": {**config_to_hf(config), **special, "torch_dtype": dtype},
        "generation_config.json": special,
    }.items():
        text = json.dumps(values, indent=2, sort_keys=True) + "\n"
        (target / name).write_text(text, encoding="utf-8")


def read_hf_config(folder: str | os.PathLike[str], **settings: Any) -> Config:
    """Reads the config that `import_hf` returns, without reading the parameters."""
    path = Path(folder) / "config.json"
    if not path.is_file():
        raise ValueError(f"there is no config.json in {folder}. Give the folder of the model.")
    try:
        hf = json.loads(path.read_bytes())  # also with a byte order mark, which an editor may have added
    except ValueError as error:
        raise ValueError(f"{path} is not valid JSON: {error}. Repair it, or download it again.") from error
    if not isinstance(hf, dict):
        raise ValueError(f"{path} must be a JSON object, got a {type(hf).__name__}. Download it again.")
    return config_from_hf(hf, settings)


def import_hf(folder: str | os.PathLike[str], **settings: Any) -> tuple[Config, Params]:
    """Loads the config and float32 parameters of the Hugging Face model in `folder`.

    Args:
      folder: holds config.json and one or several .safetensors files.
      **settings: fields of the config to set differently, such as ``dtype="float32"`` or ``remat=True``.
    """
    config = read_hf_config(folder, **settings)
    tensors: dict[str, np.ndarray] = {}
    for file in _weight_files(Path(folder)):
        try:
            tensors.update(safetensors.numpy.load_file(file))
        except safetensors.SafetensorError as error:
            raise ValueError(
                f"{file} is not a complete safetensors file: {error}. Download or save it again."
            ) from error
    if isinstance(config, GPTConfig):  # files of the bare GPT2Model have no prefix
        prefixes = ("transformer.", "lm_head.")
        tensors = {k if k.startswith(prefixes) else f"transformer.{k}": v for k, v in tensors.items()}
    tensors = {k: v for k, v in tensors.items() if not k.endswith(_CONSTANTS)}
    _check_head(config, tensors)
    return config, _tensors_to_params(config, tensors)


def _weight_files(folder: Path) -> list[Path]:
    """Returns the safetensors files that transformers would read, ignoring stray copies in the folder."""
    single, index = folder / "model.safetensors", folder / "model.safetensors.index.json"
    if single.is_file():
        return [single]
    if index.is_file():
        try:
            files = sorted({folder / name for name in json.loads(index.read_bytes())["weight_map"].values()})
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise ValueError(
                f"the weight_map of {index} cannot be read: {error!r}. Save the model again."
            ) from error
        missing = [file.name for file in files if not file.is_file()]
        if missing:
            raise ValueError(
                f"{folder} lacks {', '.join(missing[:4])}, which {index.name} names. Download "
                "the rest of the model."
            )
        return files
    files = sorted(folder.glob("*.safetensors"))
    if not files:
        raise ValueError(f"there are no .safetensors files in {folder}. Save the model in that format.")
    return files


def _check_head(config: Config, tensors: dict[str, np.ndarray]) -> None:
    """Checks that the file agrees with `tied_head`, and removes a second copy of a tied head."""
    head = tensors.get("lm_head.weight")
    if not config.tied_head:
        if head is None:
            raise ValueError(
                "tie_word_embeddings is false, but the model has no lm_head.weight. Set tie_word_embeddings to true in "
                "config.json if the head is the embedding, or save the head."
            )
        return
    if head is not None:
        embedding_name, _, _ = _tensor_name_map(config)[0]
        embedding = tensors.get(embedding_name, head)  # a missing one is reported later
        if head.shape != embedding.shape or not np.array_equal(head, embedding):
            raise ValueError(
                f"tie_word_embeddings is true, but the model has an lm_head.weight of shape {head.shape} that differs from "
                "the embedding. Set tie_word_embeddings to false in config.json to use it, or remove the tensor."
            )
        del tensors["lm_head.weight"]


def _tensors_to_params(config: Config, tensors: dict[str, np.ndarray]) -> Params:
    """Stacks a file's tensors into our parameter tree, emptying `tensors`. Raises ValueError unless they fit exactly."""
    abstract = abstract_params(config)
    params: Params = {}
    for name, paths, transposed in _tensor_name_map(config):
        # A file may hold several of our arrays side by side in one tensor, as GPT-2 does with q, k and v.
        shapes = [_get_by_path(abstract, path).shape for path in paths]
        widths = [shape[-1] for shape in shapes]
        joint_shape = (*shapes[0][:-1], sum(widths))
        if "{}" in name:  # the layer's number
            names = [name.format(layer) for layer in range(config.n_layers)]
            joint = np.stack([_pop_tensor(tensors, x, joint_shape[1:], transposed) for x in names])
        else:
            joint = _pop_tensor(tensors, name, joint_shape, transposed)
        for path, piece in zip(paths, np.split(joint, np.cumsum(widths)[:-1], axis=-1), strict=True):
            *parents, last = path.split("/")
            node = params
            for key in parents:
                node = node.setdefault(key, {})
            node[last] = jnp.asarray(piece)
    if tensors:
        raise ValueError(
            f"the model has the tensors {sorted(tensors)[:4]}, which a {config.family} decoder with {config.n_layers} "
            "layers does not. Check that config.json belongs to it; if so, this architecture is not supported."
        )
    return params


def _pop_tensor(
    tensors: dict[str, np.ndarray], name: str, shape: tuple[int, ...], transposed: bool
) -> np.ndarray:
    """Removes a tensor, and returns it in float32 with our order of axes, in which it must have `shape`."""
    if name not in tensors:
        raise ValueError(
            f"the model lacks the tensor {name}, which config.json calls for. Download or save the model again."
        )
    stored, expected = tensors.pop(name), shape[::-1] if transposed else shape
    if stored.shape != expected:
        raise ValueError(
            f"{name} has shape {stored.shape}, but config.json calls for {expected}. Take the config and the tensors "
            "from the same model."
        )
    return (stored.T if transposed else stored).astype(np.float32)
