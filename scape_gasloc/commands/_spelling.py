"""Lets flags take the values that a settings file takes: 1e3 for a whole number, yes for True, null, [a, b] for a list.

They are rewritten for tyro, which has one spelling of each. What cannot be understood stays, and tyro reports it.
"""

import contextlib
import dataclasses
import itertools
import os
import typing
from collections.abc import Iterator, Sequence
from typing import Any, Literal

import yaml

from scape_gasloc.config._fields import coerce

_NONE = ("none", "null", "~")


def respelled(settings: type, arguments: Sequence[str]) -> list[str]:
    """Returns the arguments with tyro's spelling of each value that is meant for a field of the dataclass."""
    hints, result = dict(_hints(settings)), []
    starts = [at for at, word in enumerate(arguments) if word.startswith("--")]
    for start, end in itertools.pairwise([0, *starts, len(arguments)]):
        words = list(arguments[start:end])
        flag, equals, attached = (words[0] if words else "").partition("=")
        name = flag[2:].replace("-", "_") if flag.startswith("--") else ""
        # A bool outside a section is a flag without a value, and a positional argument may follow it.
        if name in hints and (hints[name] is not bool or "." in name):
            given = [attached] * bool(equals) + words[1:]
            if (values := _values(given, hints[name])) != given:
                words = [flag, *values]
        result += words
    return result


def _hints(settings: type, prefix: str = "") -> Iterator[tuple[str, Any]]:
    hints = typing.get_type_hints(settings)
    for field in dataclasses.fields(settings):
        if dataclasses.is_dataclass(hint := hints[field.name]) and isinstance(hint, type):
            yield from _hints(hint, f"{prefix}{field.name}.")
        else:
            yield prefix + field.name, hint


def _parts(hint: Any) -> list[Any]:
    """The hint and all that are inside it."""
    inner = () if typing.get_origin(hint) is Literal else typing.get_args(hint)
    return [hint, *(part for argument in inner for part in _parts(argument))]


def _values(words: list[str], hint: Any) -> list[str]:
    parts = _parts(hint)
    if all(typing.get_origin(part) is not tuple for part in parts):
        return [_value(word, parts) for word in words[:1]] + words[1:]
    text = " ".join(words)
    if text.startswith("[") and text.endswith("]") and not any(map(os.path.lexists, words)):
        with contextlib.suppress(yaml.YAMLError, RecursionError):
            root = yaml.compose(text)  # It leaves every value a text.
            if root.id == "sequence" and all(item.id == "scalar" for item in root.value):
                words = [item.value for item in root.value]
    return [_value(word, parts) for word in words]


def _value(word: str, parts: list[Any]) -> str:
    kinds = [x for x in parts if x in (int, float, bool) or typing.get_origin(x) is Literal]
    if not kinds or str in parts:  # Text stays as it is.
        return word
    for value in _readings(word):
        with contextlib.suppress(ValueError):
            found, choices = coerce(value, kinds[0], ""), typing.get_args(kinds[0])
            return str(choices[choices.index(found)] if choices else found)
    return "None" if type(None) in parts and word.lower() in _NONE else word


def _readings(word: str) -> Iterator[Any]:
    """The word as a text, then as YAML reads it, which knows 0x10 and .inf."""
    yield word
    if not set(word) & set(":#[{"):  # YAML would make 90 of 1:30.
        with contextlib.suppress(yaml.YAMLError, ValueError):
            yield yaml.safe_load(word)
