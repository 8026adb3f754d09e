"""Saves a tokenizer with an exported model, so that transformers starts a prompt as training started a document.

In training, the token that ends a document stands before the next one. Many tokenizers make transformers add another token
before or after a text, which a model that was trained here from the start has never seen.
"""

import json
from pathlib import Path
from typing import Any

from scape_gasloc.data._fast_tokenizer import CONFIG, FILE, NAME_KEY, SIDECARS, TEMPLATE, digest
from scape_gasloc.data.tokenizer import Tokenizer

_ADD_TOKENS = ("TemplateProcessing", "BertProcessing", "RobertaProcessing")
# Keys of tokenizer_config.json that name other code or files than tokenizer.json.
_EXTERNAL_KEYS = ("auto_map", "name_or_path", "tokenizer_file", "tokenizer_object", "vocab_file")


def save(tokenizer: Tokenizer, folder: Path) -> None:
    """Saves a tokenizer that adds nothing to prompts, with end-of-text as BOS and EOS, as `models.export_hf` has it."""
    content, settings = _write_tokenizer_files(tokenizer, folder)
    end = _id_to_token(content, tokenizer.end_of_text)
    settings |= _disable_added_tokens(tokenizer, content, folder)
    settings |= {"bos_token": end, "eos_token": end, "add_bos_token": False, "add_eos_token": False}
    _write_settings(settings, folder)


def save_pretrained(tokenizer: Tokenizer, folder: Path, first: int | None) -> None:
    """Saves a pretrained model's tokenizer, keeping the tokens that it adds. `first` is the model's bos_token_id."""
    content, settings = _write_tokenizer_files(tokenizer, folder)
    # The tokenizer's own class may have had these as defaults.
    ids = {"bos_token": first, "eos_token": tokenizer.end_of_text}
    known = {
        key: _id_to_token(content, id)
        for key, id in ids.items()
        if id is not None and id < tokenizer.vocab_size
    }
    if settings.get("add_bos_token") is False:  # transformers 5 goes by tokenizer.json alone.
        settings |= _disable_added_tokens(tokenizer, content, folder)
    _write_settings(known | settings, folder)


def _disable_added_tokens(tokenizer: Tokenizer, content: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Rewrites tokenizer.json to add no BOS or EOS tokens. Returns the settings that preserve the tokenizer's name."""
    processor = content.get("post_processor")
    if processor == _strip_processor(processor):
        return {}
    data = json.dumps(content | {"post_processor": _strip_processor(processor)}, ensure_ascii=False).encode()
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
        (folder / name).unlink(missing_ok=True)
    return _read_json(folder / FILE), settings


def _write_settings(settings: dict[str, Any], folder: Path) -> None:
    settings = {key: value for key, value in settings.items() if key not in _EXTERNAL_KEYS}
    # Other classes replace parts of tokenizer.json by their own, and then cut some texts otherwise than training did.
    settings |= {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_input_names": ["input_ids", "attention_mask"],
    }
    (folder / CONFIG).write_text(json.dumps(settings, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def _read_json(path: Path) -> dict[str, Any]:
    return json.loads(path.read_bytes()) if path.exists() else {}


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
