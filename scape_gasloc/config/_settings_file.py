"""Reads settings from .json and .yaml files as people save them: any Unicode encoding, comments, trailing commas, tabs."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import yaml

from scape_gasloc._files import ABOUT, Place, place

_YAML, _JSON = (".yaml", ".yml"), (".json", ".jsonc", ".json5")
_MAX_GROWTH, _FREE_SIZE = 10, 10_000  # of a file by its aliases
_INDENT = re.compile(r"^[ \t]+(?=[^\s#])", re.MULTILINE)
_JSON5_ERROR = re.compile(r"<string>:(\d+) Unexpected (.*) at column (\d+)")
_INVALID = "\ufffd"  # what bytes of another encoding become
_OUTSIDE_COMMENTS = re.compile(rf"^(?:(?!#|//).)*{_INVALID}", re.MULTILINE)
_NO_BREAK = re.compile(r"^[ \u00a0]+|:\u00a0+", re.MULTILINE)  # spaces of web pages and word processors


def read_values(path: str | Place) -> dict[str, Any]:
    """Reads the settings in a .json, .yaml or .yml file."""
    return {key: x for key, x in read_document(path).items() if key != ABOUT}


def read_document(path: str | Place) -> dict[str, Any]:
    path = place(path)
    if not path.is_file():
        raise ValueError(f"no settings file at {path}. Give --config-file a .json or .yaml file that exists.")
    kind = Path(path.name).suffix.lower()
    if kind not in (*_YAML, *_JSON):
        raise ValueError(f"a settings file must end in .json, .yaml or .yml, got {path}. Rename it.")
    data = path.read_bytes()
    text = data.decode(json.detect_encoding(data), "replace").removeprefix("\ufeff")
    try:
        values = _parse_yaml(text) if kind in _YAML else _parse_json(text)
    except ValueError as error:
        raise ValueError(f"{path} is not valid {kind[1:].upper()}: {error}. Repair it there.") from None
    except RecursionError:
        raise ValueError(
            f"{path} is nested too deeply. Write only sections, with their keys below them."
        ) from None
    if values is None:
        return {}
    if not isinstance(values, dict):
        raise ValueError(
            f"{path} must hold keys and values, got {type(values).__name__}. Write section: and its keys under it."
        )
    if _INVALID in text and _INVALID in str({**values, ABOUT: None}):  # harmless in a comment
        found = _OUTSIDE_COMMENTS.search(text)
        line = text.count("\n", 0, found.end() if found else 0) + 1
        raise ValueError(f"line {line} of {path} is not in UTF-8. Save the file in that encoding.")
    return values


def _parse_json(text: str) -> Any:
    if not text.strip():
        raise ValueError("the file is empty")
    try:
        return json.loads(text, object_pairs_hook=_dict_without_duplicates)
    except json.JSONDecodeError as error:
        try:
            import json5  # only for files that the standard library refuses, since it is slow
        except ImportError:
            raise error from None
    try:
        return json5.loads(text, object_pairs_hook=_dict_without_duplicates)
    except ValueError as error:
        raise ValueError(_JSON5_ERROR.sub(r"an unexpected \2 in line \1, column \3", str(error))) from None


def _dict_without_duplicates(items: Iterable[tuple[str, Any]]) -> dict[str, Any]:
    """Builds a dict from a JSON object's pairs, rejecting duplicate keys."""
    values: dict[str, Any] = {}
    for name, value in items:
        if name in values:
            raise ValueError(f"{name!r} twice in one section")
        values[name] = value
    return values


def _parse_yaml(text: str) -> Any:
    text = _NO_BREAK.sub(lambda match: match[0].replace("\u00a0", " "), text)
    try:
        try:
            root = yaml.compose(text)
        except yaml.YAMLError:
            if "\t" not in text:
                raise
            text = _expand_tabs(text)
            root = yaml.compose(text)
        if root is not None:
            _expanded_size(root, _MAX_GROWTH * len(text) + _FREE_SIZE, {})
        _check_unique(root)
        return yaml.safe_load(text)
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        raise ValueError(str(error) if mark is None else f"{error.problem} in line {mark.line + 1}") from None


def _expanded_size(node: Any, limit: int, sizes: dict[int, int]) -> int:
    """Counts values and characters as if each alias were written out, and refuses more than `limit` before that is done."""
    if id(node) not in sizes:
        sizes[id(node)] = limit  # what a value counts inside itself
        if node.id == "scalar":
            size = len(node.value)
        else:
            inner = node.value if node.id == "sequence" else [x for pair in node.value for x in pair]
            size = sum(_expanded_size(x, limit, sizes) for x in inner)
        if size >= limit:
            raise ValueError(
                f"aliases (*) that repeat far more than settings need in line {node.start_mark.line + 1}"
            )
        sizes[id(node)] = 1 + size
    return sizes[id(node)]


def _check_unique(node: Any) -> None:
    """Rejects duplicate keys in a YAML mapping, where the parser would silently drop the first."""
    if node is None or node.id != "mapping":
        return
    lines: dict[str, int] = {}
    for key, value in node.value:
        line = key.start_mark.line + 1
        if key.id == "scalar" and lines.setdefault(key.value, line) != line:
            raise ValueError(f"{key.value!r} twice in one section, in lines {lines[key.value]} and {line}")
        _check_unique(value)


def _expand_tabs(text: str) -> str:
    """Replaces tabs, which YAML refuses outside of quotes; their meaning is clear if all lines are indented by them."""
    indents = list(_INDENT.finditer(text))
    tabs, blanks = ([match for match in indents if sign in match[0]] for sign in "\t ")
    if tabs and blanks:
        numbers = [text.count("\n", 0, matches[0].start()) + 1 for matches in (tabs, blanks)]
        raise ValueError(
            f"a tab before line {numbers[0]} and blanks before line {numbers[1]}; indent with only one of the two"
        )
    return text.replace("\t", "  ")
