"""What a model brings besides its weights, and gets back in an export: tokenizer, chat template, stop tokens, sampling.

An origin is a folder with a config.json and these files: that of a Hugging Face model, or the folder `tokenizer` of a run
that started from one. A run on chats has one too, since its model must be prompted as the template says.
"""

import json
from pathlib import Path
from typing import Any

from scape_gasloc.data import _exported_tokenizer
from scape_gasloc.data._chat import Unfit
from scape_gasloc.data._fast_tokenizer import FastTokenizer
from scape_gasloc.data.tokenizer import Tokenizer

MODEL, GENERATION = "config.json", "generation_config.json"
_IDS = ("bos_token_id", "eos_token_id", "pad_token_id")


def _read(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes())) if path.is_file() else {}
    except (ValueError, TypeError) as error:
        raise ValueError(f"{path} must hold a JSON object, got: {error}. Save the model again.") from error


def _write(path: Path, values: dict[str, Any]) -> None:
    path.write_text(json.dumps(values, indent=2, sort_keys=True) + "\n", encoding="utf-8")


def _ids(origin: Path) -> dict[str, Any]:
    return {key: value for key, value in _read(origin / MODEL).items() if key in _IDS}


def _generation(origin: Path) -> dict[str, Any]:
    """Without a file for them, transformers takes these settings from config.json."""
    return _read(origin / GENERATION) or _ids(origin)


def stops(origin: Path | None) -> list[int]:
    """The tokens at which generation ends."""
    found = _generation(origin).get("eos_token_id") if origin else None
    return [found] if isinstance(found, int) else list(found or ())


def beginning(origin: Path, tokenizer: Tokenizer) -> tuple[int, ...]:
    """Returns the tokens that the tokenizer puts before a text, if config.json names the same.

    Earlier versions exported models with tokenizers that put another token there, which the model has never seen.
    """
    added = getattr(tokenizer, "beginning", ())
    return added if _ids(origin).get("bos_token_id", *added[:1]) in added else ()


def keep(origin: Path | None, tokenizer: Tokenizer, to: Path, *, has_chats: bool) -> None:
    """Writes the origin of a run that continues the model in `origin`, or trains a new one, with this tokenizer."""
    tokenizer.save(to)
    first = getattr(tokenizer, "beginning", ())
    new = {"bos_token_id": (*first, tokenizer.end_of_text)[0], "eos_token_id": tokenizer.end_of_text}
    ids, generation = (_ids(origin), _generation(origin)) if origin else (new, dict(new))
    known = stops(origin) if origin else [tokenizer.end_of_text]
    if has_chats and (end := _end_of_answer(tokenizer)) not in known:
        generation["eos_token_id"] = [*known, end]
    _write(to / MODEL, ids)
    _write(to / GENERATION, generation)


def _end_of_answer(tokenizer: Tokenizer) -> int:
    """The token that a model learns to write after its turn."""
    if isinstance(tokenizer, FastTokenizer) and tokenizer.template is not None:
        chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
        try:
            ids, counted = tokenizer.encode_chat(*tokenizer.template.with_answers(chat))
        except Unfit:
            return tokenizer.end_of_text
        special = [id for id in ids[counted].tolist() if not tokenizer.decode([id])]
        return [tokenizer.end_of_text, *special][-1]
    return tokenizer.end_of_text


def export(origin: Path | None, tokenizer: Tokenizer, to: Path) -> None:
    """Adds the tokenizer to the folder of an exported model, and gives the model the settings of its origin."""
    if origin is None or beginning(origin, tokenizer) != getattr(tokenizer, "beginning", ()):
        _exported_tokenizer.save(tokenizer, to)
        return
    ids, generation = _ids(origin), _generation(origin)
    _exported_tokenizer.save_as_it_came(tokenizer, to, ids.get("bos_token_id"))
    _write(to / MODEL, _read(to / MODEL) | ids)
    if generation:
        _write(to / GENERATION, generation)
