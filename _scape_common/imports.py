"""Looks up the modules and versions of other libraries, and reports a private name that is gone. Does not import JAX."""

import importlib.metadata
import warnings
from typing import Any


def try_import(name: str, *needed: str) -> Any:
    """Imports a module, or returns None if it or one of the `needed` attributes is missing."""
    try:
        module = importlib.import_module(name)
    except ImportError:
        return None
    return module if all(hasattr(module, x) for x in needed) else None


def warn_api_changed(library: str, what: str) -> None:
    warnings.warn(api_error(library, what), stacklevel=3)


def api_error(library: str, what: str) -> str:
    """Formats the message for a private API that a library has removed."""
    return f"This version of {library} has changed inside, so {what}. constraints.txt names a version that works."


def package_version(name: str) -> str | None:
    """Returns the version of a distribution, or None if it is not installed, as when it is run from its source."""
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None
