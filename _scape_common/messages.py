"""Formats lists for messages. It needs no JAX, so that commands which compute nothing start quickly."""

from collections.abc import Iterable


def list_names(names: Iterable[str], shown: int = 3, separator: str = ", ") -> str:
    """Joins the first names, and counts the rest."""
    names = list(names)
    more = f" and {len(names) - shown} more" if len(names) > shown else ""
    return separator.join(names[:shown]) + more
