"""Reads the names of columns and keys as people write them."""

import re
from typing import Any

DEFAULT_COLUMN = "text"
# Columns that evidently only describe a record. Any other that is not read is reported.
METADATA = re.compile(
    r"(.*[_ ])?(u?u?id|idx|index|source|dataset|subset|split|category|topic|type|lang|language|url|license|model|date)"
    r"|unnamed.*|meta.*|__.*|"
)
ADVICE = (
    "Use --column {} if that has whole documents or chats. For questions and their answers, call the two columns prompt "
    "and completion."
)


def bare_name(name: Any) -> str:
    """Normalizes a column name by stripping whitespace and quotes and folding case."""
    return str(name).strip("\ufeff\u200b \t\r\n\xa0\"'").casefold()


def without_none(value: Any) -> Any:
    """Removes the keys that an object has only because a table gives all rows the same."""
    if isinstance(value, dict):
        return {key: without_none(x) for key, x in value.items() if x is not None}
    return [*map(without_none, value)] if isinstance(value, list) else value
