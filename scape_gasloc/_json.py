"""JSON that strict parsers read. It has no NaN or infinity, so these become the texts "nan", "inf" and "-inf"."""

import json
import math
from collections.abc import Mapping
from typing import Any

_NOT_FINITE = ("nan", "inf", "-inf")
_NAMES = ("name", "peers")  # keys of texts that users choose: a member of a swarm may be called nan


def dumps(value: Any, indent: int | None = None, ensure_ascii: bool = True) -> str:
    """`json.dumps` for results and settings."""
    return json.dumps(_strict(value), indent=indent, ensure_ascii=ensure_ascii, allow_nan=False)


def loads(text: str | bytes) -> Any:
    """Reads results that `dumps` wrote, and those of earlier versions with a bare NaN."""
    return _numbers(json.loads(text))


def _strict(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _strict(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_strict, value)]
    if hasattr(value, "tolist"):  # of NumPy or JAX
        return _strict(value.tolist())
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def _numbers(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: item if key in _NAMES else _numbers(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(_numbers, value)]
    return float(value) if value in _NOT_FINITE else value
