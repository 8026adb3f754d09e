"""Rewrites the YAML-style values of flags (1e3, yes, null, [a, b]) for tyro."""

import contextlib
import dataclasses
import itertools
import os
import typing
from collections.abc import Iterator, Sequence
from typing import Any, Literal

import yaml

from scape_gasloc._fields import coerce

_NONE = ("none", "null", "~")


def flag_name(word: str) -> str:
    return word[2:].partition("=")[0].replace("-", "_") if word.startswith("--") else ""


def respell_values(settings: type, arguments: Sequence[str]) -> list[str]:
    """Returns the arguments with tyro's spelling of each value that is meant for a field of the dataclass."""
    hints, result = dict(_field_type_hints(settings)), []
    starts = [at for at, word in enumerate(arguments) if word.startswith("--")]
    # Each slice is a flag with its values, except the first, which has the words before any flag.
    for start, end in itertools.pairwise([0, *starts, len(arguments)]):
        words = list(arguments[start:end])
        flag, equals, attached = (words[0] if words else "").partition("=")
        name = flag_name(flag)
        # A bool outside a section is a flag without a value, and a positional argument may follow it.
        if name in hints and (hints[name] is not bool or "." in name):
            given = [attached, *words[1:]] if equals else words[1:]
            values = _normalize_flag_values(given, hints[name])
            if values != given:
                words = [flag, *values]
        result += words
    return result


def _field_type_hints(settings: type, prefix: str = "") -> Iterator[tuple[str, Any]]:
    hints = typing.get_type_hints(settings)
    for field in dataclasses.fields(settings):
        hint = hints[field.name]
        if dataclasses.is_dataclass(hint) and isinstance(hint, type):
            yield from _field_type_hints(hint, f"{prefix}{field.name}.")
        else:
            yield prefix + field.name, hint


def _flatten_hint(hint: Any) -> list[Any]:
    """Returns a type hint and all hints nested in it."""
    inner = () if typing.get_origin(hint) is Literal else typing.get_args(hint)
    return [hint, *(part for argument in inner for part in _flatten_hint(argument))]


def _normalize_flag_values(words: list[str], hint: Any) -> list[str]:
    """Returns tyro's spelling of a flag's values. A YAML list for a tuple becomes one word for each item."""
    types = _flatten_hint(hint)
    if all(typing.get_origin(part) is not tuple for part in types):
        # The flag has one value, and further words are positional arguments.
        return [_normalize_flag_value(word, types) for word in words[:1]] + words[1:]
    text = " ".join(words)
    is_file_name = any(map(os.path.lexists, words))
    if text.startswith("[") and text.endswith("]") and not is_file_name:
        with contextlib.suppress(yaml.YAMLError, RecursionError):
            root = yaml.compose(text)  # It leaves every value a text.
            if root.id == "sequence" and all(item.id == "scalar" for item in root.value):
                words = [item.value for item in root.value]
    return [_normalize_flag_value(word, types) for word in words]


def _normalize_flag_value(word: str, types: list[Any]) -> str:
    """Returns tyro's spelling of one value, given the `types` that its field may have."""
    kinds = [x for x in types if x in (int, float, bool) or typing.get_origin(x) is Literal]
    if not kinds or str in types:  # Text stays as it is.
        return word
    for value in _candidate_values(word):
        with contextlib.suppress(ValueError):
            parsed, choices = coerce(value, kinds[0], ""), typing.get_args(kinds[0])
            # index raises ValueError for what is no choice, and finds the choice's own spelling, such as 1 for 1.0.
            return str(choices[choices.index(parsed)] if choices else parsed)
    return "None" if type(None) in types and word.lower() in _NONE else word


def _candidate_values(word: str) -> Iterator[Any]:
    """Yields the word as a string, then parsed as YAML, which understands 0x10 and .inf."""
    yield word
    if not set(word) & set(":#[{"):  # YAML would make 90 of 1:30.
        with contextlib.suppress(yaml.YAMLError, ValueError):
            yield yaml.safe_load(word)
