"""Estimates the sizes of a chat template's values in characters, where possible before they are made."""

import re
from collections.abc import ItemsView, KeysView, Sequence, ValuesView
from operator import length_hint
from typing import Any

_ITEM = 8  # for the pointer to an item
_CONTAINERS = (list, tuple, set, ItemsView, KeysView, ValuesView)
_PADDING = ("center", "ljust", "rjust", "zfill", "to_bytes", "batch", "slice", "round")
_FORMATTING = ("%", "format", "format_map")
_FOR_EACH_CHARACTER = ("expandtabs", "translate", "wordwrap", "urlize")
_FIELD = re.compile(r"%(?:\([^%]*?\))?[-+ #\d.*]*|\{[^{}]*\{?")


def size_of(value: Any) -> int:
    """Returns about the length of a value as text, in which an item counts as often as it is referred to."""
    if isinstance(value, str | bytes):
        return len(value)
    if isinstance(value, dict):
        return size_of(value.keys()) + size_of(value.values())
    if isinstance(value, _CONTAINERS):
        return _ITEM * len(value) + sum(map(size_of, value))
    return value.bit_length() if isinstance(value, int) else 0


def growth(name: str, operands: Sequence[Any]) -> int:
    """Returns an upper bound on the size of the result of a Jinja operator, filter or method, before it is computed.

    `operands` begin with the value that it applies to. The bound is 0 for those whose result cannot be much larger than
    these.
    """
    if len(operands) < 2:
        return 0
    first, second, rest = operands[0], operands[1], operands[1:]
    if name == "**":
        return size_of(first) * _largest_number(second)
    if name == "*" and isinstance(first, int) != isinstance(second, int):
        count, items = (first, second) if isinstance(first, int) else (second, first)
        return count * size_of(items)
    if name == "join":  # the method has the separator first, and the filter second
        return length_hint(first) * max(map(length_hint, rest))
    if name == "replace":
        are_texts = isinstance(first, str) and isinstance(second, str)
        matches = first.count(second) if are_texts else size_of(first)
        return matches * size_of(rest)
    if name in _PADDING:
        return _ITEM * _largest_number(rest)
    if name in ("indent", "tojson", *_FOR_EACH_CHARACTER):
        places = len(str(first).splitlines()) + 1 if name == "indent" else size_of(first)
        return places * max(_largest_number(rest), *map(size_of, rest))
    if name in _FORMATTING and isinstance(first, str | bytes):
        return sum(_width(field, rest) for field in _FIELD.findall(str(first)))
    return 0


def _width(field: str, arguments: Sequence[Any]) -> int:
    """Bounds the text of one field of a format string, whose width may also be one of the arguments."""
    is_indirect = "*" in field or field[1:].endswith("{")
    return size_of(arguments) + sum(map(int, re.findall(r"\d+", str(arguments) if is_indirect else field)))


def _largest_number(value: Any) -> int:
    if isinstance(value, list | tuple):
        return max(map(_largest_number, value), default=0)
    return abs(value) if isinstance(value, int) else 0
