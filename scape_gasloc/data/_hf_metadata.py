"""Preserves a model's tokenizer, chat template, stop tokens and sampling settings from import to export.

An "origin" is a folder with these and a config.json: a Hugging Face model, or `tokenizer` in a fine-tuning or chat run.
"""

import json
from pathlib import Path
from typing import Any

from scape_gasloc.data import _exported_tokenizer
from scape_gasloc.data._chat_template import Unfit
from scape_gasloc.data._fast_tokenizer import FastTokenizer
from scape_gasloc.data.tokenizer import Tokenizer

MODEL, GENERATION = "config.json", "generation_config.json"
_IDS = ("bos_token_id", "eos_token_id", "pad_token_id")


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes())) if path.is_file() else {}
    except (ValueError, TypeError) as error:
        raise ValueError(f"{path} must hold a JSON object, got: {error}. Save the model again.") from error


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
    added = getattr(tokenizer, "beginning", ())
    return added if _special_token_ids(origin).get("bos_token_id", *added[:1]) in added else ()


def save(origin: Path | None, tokenizer: Tokenizer, to: Path, *, has_chats: bool) -> None:
    """Saves the tokenizer and generation settings of a run that fine-tunes `origin` or trains a new model."""
    tokenizer.save(to)
    first = getattr(tokenizer, "beginning", ())
    new = {"bos_token_id": (*first, tokenizer.end_of_text)[0], "eos_token_id": tokenizer.end_of_text}
    ids, generation = (_special_token_ids(origin), _generation_config(origin)) if origin else (new, dict(new))
    known = stop_tokens(origin) if origin else [tokenizer.end_of_text]
    if has_chats and (end := _end_of_answer(tokenizer)) not in known:
        generation["eos_token_id"] = [*known, end]
    _write_json(to / MODEL, ids)
    _write_json(to / GENERATION, generation)


def _end_of_answer(tokenizer: Tokenizer) -> int:
    """Returns the token that ends an assistant's turn."""
    if isinstance(tokenizer, FastTokenizer) and tokenizer.template is not None:
        chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
        try:
            ids, counted = tokenizer.encode_chat(*tokenizer.template.render_with_spans(chat))
        except Unfit:
            return tokenizer.end_of_text
        special = [id for id in ids[counted].tolist() if not tokenizer.decode([id])]
        return [tokenizer.end_of_text, *special][-1]
    return tokenizer.end_of_text


def export(origin: Path | None, tokenizer: Tokenizer, to: Path) -> None:
    """Adds the tokenizer to the folder of an exported model, and gives the model the settings of its origin."""
    if origin is None or bos_tokens(origin, tokenizer) != getattr(tokenizer, "beginning", ()):
        _exported_tokenizer.save(tokenizer, to)
        return
    ids, generation = _special_token_ids(origin), _generation_config(origin)
    _exported_tokenizer.save_pretrained(tokenizer, to, ids.get("bos_token_id"))
    _write_json(to / MODEL, _read_json(to / MODEL) | ids)
    if generation:
        _write_json(to / GENERATION, generation)
