"""Reads and writes strict JSON, in which non-finite numbers become the strings "nan", "inf" and "-inf"."""

import json
import math
from collections.abc import Mapping
from typing import Any

_NOT_FINITE = ("nan", "inf", "-inf")
_NAMES = ("name", "peers")  # keys of texts that users choose: a member may be called nan


def dumps(value: Any, indent: int | None = None, ensure_ascii: bool = True) -> str:
    """Serializes results or settings as strict JSON."""
    return json.dumps(_encode_nonfinite(value), indent=indent, ensure_ascii=ensure_ascii, allow_nan=False)


def loads(text: str | bytes) -> Any:
    """Reads results that `dumps` wrote."""
    return _decode_nonfinite(json.loads(text))


def _encode_nonfinite(value: Any) -> Any:
    if isinstance(value, Mapping):
        return {key: _encode_nonfinite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [*map(_encode_nonfinite, value)]
    if hasattr(value, "tolist"):  # of NumPy or JAX
        return _encode_nonfinite(value.tolist())
    return str(value) if isinstance(value, float) and not math.isfinite(value) else value


def _decode_nonfinite(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: item if key in _NAMES else _decode_nonfinite(item) for key, item in value.items()}
    if isinstance(value, list):
        return [*map(_decode_nonfinite, value)]
    return float(value) if value in _NOT_FINITE else value
