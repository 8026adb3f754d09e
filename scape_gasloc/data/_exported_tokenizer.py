"""Saves a tokenizer with an exported model, so that transformers starts a prompt as training started a document.

In training, the token that ends a document stands before the next one. Many tokenizers make transformers add another token
before or after a text, which a model that was trained here from the start has never seen.
"""

import json
from pathlib import Path
from typing import Any

from scape_gasloc.data._fast_tokenizer import BESIDE, CONFIG, FILE, NAMED, TEMPLATE, digest
from scape_gasloc.data.tokenizer import Tokenizer

_ADD_TOKENS = ("TemplateProcessing", "BertProcessing", "RobertaProcessing")
# Keys of tokenizer_config.json that name other code or files than tokenizer.json.
_ELSEWHERE = ("auto_map", "name_or_path", "tokenizer_file", "tokenizer_object", "vocab_file")


def save(tokenizer: Tokenizer, folder: Path) -> None:
    """Writes the tokenizer into a model's folder, so that it adds nothing to a prompt.

    The token that ends documents becomes both bos_token and eos_token, as in the config.json of `models.export_hf`.
    """
    content, settings = _written(tokenizer, folder)
    end = _token(content, tokenizer.end_of_text)
    settings |= _add_nothing(tokenizer, content, folder)
    settings |= {"bos_token": end, "eos_token": end, "add_bos_token": False, "add_eos_token": False}
    _write_settings(settings, folder)


def save_as_it_came(tokenizer: Tokenizer, folder: Path, first: int | None) -> None:
    """Writes the tokenizer of a model that knows what it adds to a prompt. `first` is the model's bos_token_id."""
    content, settings = _written(tokenizer, folder)
    # The tokenizer's own class may have had these as defaults.
    ids = {"bos_token": first, "eos_token": tokenizer.end_of_text}
    known = {
        key: _token(content, id) for key, id in ids.items() if id is not None and id < tokenizer.vocab_size
    }
    if settings.get("add_bos_token") is False:  # transformers 5 goes by tokenizer.json alone.
        settings |= _add_nothing(tokenizer, content, folder)
    _write_settings(known | settings, folder)


def _add_nothing(tokenizer: Tokenizer, content: dict[str, Any], folder: Path) -> dict[str, Any]:
    """Rewrites a tokenizer.json that adds tokens to a prompt. Returns the settings by which it keeps its name."""
    processor = content.get("post_processor")
    if processor == _without_added(processor):
        return {}
    data = json.dumps(content | {"post_processor": _without_added(processor)}, ensure_ascii=False).encode()
    (folder / FILE).write_bytes(data)
    return {NAMED: {digest(data, _token(content, tokenizer.end_of_text)): tokenizer.name}}


def _written(tokenizer: Tokenizer, folder: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Writes tokenizer.json and the template. Returns the content of the former, and the settings."""
    for name in (FILE, *BESIDE, TEMPLATE):  # An earlier export may have left them.
        (folder / name).unlink(missing_ok=True)
    tokenizer.save(folder)
    settings: dict[str, Any] = {}
    for name in reversed(BESIDE):  # tokenizer_config.json comes last: it overrides the others.
        settings |= _read(folder / name)
        (folder / name).unlink(missing_ok=True)
    return _read(folder / FILE), settings


def _write_settings(settings: dict[str, Any], folder: Path) -> None:
    settings = {key: value for key, value in settings.items() if key not in _ELSEWHERE}
    # Other classes replace parts of tokenizer.json by their own, and then cut some texts otherwise than training did.
    settings |= {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "model_input_names": ["input_ids", "attention_mask"],
    }
    (folder / CONFIG).write_text(json.dumps(settings, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def _read(path: Path) -> dict[str, Any]:
    return json.loads(path.read_bytes()) if path.exists() else {}


def _token(content: dict[str, Any], id: int) -> str:
    """Returns the string of a token, which may be in the vocabulary or in the list of added tokens."""
    for token in content.get("added_tokens") or []:
        if token["id"] == id:
            return token["content"]
    vocabulary = content["model"]["vocab"]
    if isinstance(vocabulary, list):  # Unigram models have a list of pairs.
        return vocabulary[id][0]
    return next(token for token, number in vocabulary.items() if number == id)


def _without_added(processor: dict[str, Any] | None) -> dict[str, Any] | None:
    """Returns a post-processor without the steps that add tokens, or None if nothing is left."""
    if processor is None or processor["type"] in _ADD_TOKENS:
        return None
    if "processors" in processor:
        steps = [step for step in map(_without_added, processor["processors"]) if step is not None]
        return {**processor, "processors": steps} if steps else None
    return processor
