"""Preserves a model's tokenizer with its template, its stop tokens and sampling settings from import to export.

An "origin" is a folder with these and a config.json: a Hugging Face model, or `tokenizer` in a run that has kept them.

An exported tokenizer makes transformers start a prompt as training started a document. In training, the token that ends a
document stands before the next one. Many tokenizers make transformers add another token before or after a text, which a
model that was trained here from the start has never seen.
"""

import json
from pathlib import Path
from typing import Any

from scape_gasloc.data._fast_tokenizer import (
    CONFIG,
    FILE,
    NAME_KEY,
    SIDECARS,
    TEMPLATE,
    digest,
)
from scape_gasloc.data.tokenizer import Tokenizer

MODEL, GENERATION = "config.json", "generation_config.json"
_IDS = ("bos_token_id", "eos_token_id", "pad_token_id")
_ADD_TOKENS = ("TemplateProcessing", "BertProcessing", "RobertaProcessing")
# Keys of tokenizer_config.json that name other code or files than tokenizer.json.
_EXTERNAL_KEYS = ("auto_map", "name_or_path", "tokenizer_file", "tokenizer_object", "vocab_file")


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes())) if path.is_file() else {}
    except (ValueError, TypeError) as error:
        raise ValueError(f"{path} cannot be read as a JSON object: {error}. Save the model again.") from error


def _write_json(path: Path, values: dict[str, Any]) -> None:
    path.write_text(json.dumps(values, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _special_token_ids(origin: Path) -> dict[str, Any]:
    return {key: value for key, value in _read_json(origin / MODEL).items() if key in _IDS}


def _generation_config(origin: Path) -> dict[str, Any]:
    """Reads generation_config.json, falling back to the token ids in config.json as transformers does."""
    return _read_json(origin / GENERATION) or _special_token_ids(origin)


def stop_tokens(origin: Path | None) -> list[int]:
    """Returns the ids at which generation stops."""
    found = _generation_config(origin).get("eos_token_id") if origin else None
    return [found] if isinstance(found, int) else list(found or ())


def bos_tokens(origin: Path, tokenizer: Tokenizer) -> tuple[int, ...]:
    """Returns the tokenizer's BOS tokens if config.json agrees. Legacy exports may add one that the model never saw."""
    added, ids = getattr(tokenizer, "beginning", ()), _special_token_ids(origin)
    agrees = "bos_token_id" not in ids or ids["bos_token_id"] in added
    return added if agrees else ()


def save(origin: Path | None, tokenizer: Tokenizer, to: Path, stop: int | None = None) -> None:
    """Saves the tokenizer, its special token ids and the generation settings of a run in the folder `to`.

    The ids and settings are those of `origin`, the model that the run fine-tunes, or defaults for a new model. `stop` is a
    further token at which the model has learned to stop.
    """
    tokenizer.save(to)
    if origin:
        ids, generation, stops = _special_token_ids(origin), _generation_config(origin), stop_tokens(origin)
    else:  # Without a first token of its own, a document begins after the end of the one before.
        bos = getattr(tokenizer, "beginning", ())
        ids = {
            "bos_token_id": bos[0] if bos else tokenizer.end_of_text,
            "eos_token_id": tokenizer.end_of_text,
        }
        generation, stops = dict(ids), [tokenizer.end_of_text]
    if stop is not None and stop not in stops:
        generation["eos_token_id"] = [*stops, stop]
    _write_json(to / MODEL, ids)
    _write_json(to / GENERATION, generation)


def export(origin: Path | None, tokenizer: Tokenizer, to: Path) -> None:
    """Adds the tokenizer to the folder of an exported model, and gives the model the settings of its origin."""
    # A model that has never seen the tokenizer's first tokens gets a tokenizer that adds none.
    if origin is None or bos_tokens(origin, tokenizer) != getattr(tokenizer, "beginning", ()):
        save_tokenizer(tokenizer, to)
        return
    ids, generation = _special_token_ids(origin), _generation_config(origin)
    _save_pretrained_tokenizer(tokenizer, to, ids.get("bos_token_id"))
    _write_json(to / MODEL, _read_json(to / MODEL) | ids)
    if generation:
        _write_json(to / GENERATION, generation)


def save_tokenizer(tokenizer: Tokenizer, folder: Path) -> None:
    """Saves a tokenizer that adds nothing to prompts, with end-of-text as BOS and EOS, as `models.export_hf` has it."""
    content, settings = _write_tokenizer_files(tokenizer, folder)
    end = _id_to_token(content, tokenizer.end_of_text)
    settings |= _rewrite_tokenizer(tokenizer, content, folder, adds_tokens=False)
    settings |= {"bos_token": end, "eos_token": end, "add_bos_token": False, "add_eos_token": False}
    _write_settings(settings, folder)


def _save_pretrained_tokenizer(tokenizer: Tokenizer, folder: Path, bos_id: int | None) -> None:
    """Saves a pretrained model's tokenizer for export. It keeps adding special tokens to a prompt if it did so before."""
    content, settings = _write_tokenizer_files(tokenizer, folder)
    # The export replaces the tokenizer's class, whose defaults may have named these tokens. So they are written out.
    ids = {"bos_token": bos_id, "eos_token": tokenizer.end_of_text}
    valid = {key: id for key, id in ids.items() if id is not None and id < tokenizer.vocab_size}
    default_tokens = {key: _id_to_token(content, id) for key, id in valid.items()}
    adds_tokens = settings.get("add_bos_token") is not False  # transformers 5 goes by tokenizer.json alone.
    settings |= _rewrite_tokenizer(tokenizer, content, folder, adds_tokens=adds_tokens)
    _write_settings(default_tokens | settings, folder)


def _rewrite_tokenizer(
    tokenizer: Tokenizer, content: dict[str, Any], folder: Path, *, adds_tokens: bool
) -> dict[str, Any]:
    """Rewrites the tokenizer.json in `folder`, whose JSON is `content`, where other programs need it changed.

    Without `adds_tokens`, it loses the steps that add special tokens. A change alters the digest in the tokenizer's name,
    so this returns the entry of tokenizer_config.json that maps the new digest to the old name, or {}.
    """
    changed = dict(content)
    if "merges" in content["model"]:  # Files as old as GPT-2's leave out the type, which llama.cpp needs.
        changed["model"] = {"type": "BPE"} | content["model"]
    if not adds_tokens and content.get("post_processor"):
        changed["post_processor"] = _strip_processor(content["post_processor"])
    if changed == content:
        return {}
    data = json.dumps(changed, ensure_ascii=False).encode()
    (folder / FILE).write_bytes(data)
    return {NAME_KEY: {digest(data, _id_to_token(content, tokenizer.end_of_text)): tokenizer.name}}


def _write_tokenizer_files(tokenizer: Tokenizer, folder: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Writes tokenizer.json and the template. Returns the content of the former, and the settings."""
    for name in (FILE, *SIDECARS, TEMPLATE):  # An earlier export may have left them.
        (folder / name).unlink(missing_ok=True)
    tokenizer.save(folder)
    settings: dict[str, Any] = {}
    for name in reversed(SIDECARS):  # tokenizer_config.json comes last: it overrides the others.
        settings |= _read_json(folder / name)
        (folder / name).unlink(missing_ok=True)  # The caller writes the merged settings as one file.
    return _read_json(folder / FILE), settings


def _write_settings(settings: dict[str, Any], folder: Path) -> None:
    settings = {key: value for key, value in settings.items() if key not in _EXTERNAL_KEYS}
    # Other classes replace parts of tokenizer.json by their own, and then cut some texts otherwise than training did.
    settings["tokenizer_class"] = "PreTrainedTokenizerFast"
    settings["model_input_names"] = ["input_ids", "attention_mask"]
    (folder / CONFIG).write_text(json.dumps(settings, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def _id_to_token(content: dict[str, Any], id: int) -> str:
    """Returns the string of a token, which may be in the vocabulary or in the list of added tokens."""
    for token in content.get("added_tokens") or []:
        if token["id"] == id:
            return token["content"]
    vocabulary = content["model"]["vocab"]
    if isinstance(vocabulary, list):  # Unigram models have a list of pairs.
        return vocabulary[id][0]
    return next(token for token, number in vocabulary.items() if number == id)


def _strip_processor(processor: dict[str, Any] | None) -> dict[str, Any] | None:
    """Returns a post-processor without the steps that add tokens, or None if nothing is left."""
    if processor is None or processor["type"] in _ADD_TOKENS:
        return None
    if "processors" in processor:
        steps = [step for step in map(_strip_processor, processor["processors"]) if step is not None]
        return {**processor, "processors": steps} if steps else None
    return processor
