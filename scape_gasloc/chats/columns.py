"""Finds chats in records: lists of turns as OpenAI and ShareGPT have them, or a question and its answer in two columns."""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from scape_gasloc.text._names import DEFAULT_COLUMN, bare_name

COLUMNS = ("messages", "conversations", "conversation")
"""Where a chat is looked for, in a record that lacks the default column."""
_QUESTIONS = ("instruction", "prompt", "question", "query", "problem", "input")
ANSWERS = ("output", "completion", "response", "answer", "solution", "chosen")
"""A record without a chat may have one of these columns, and one for the question."""
CONTEXTS = (*_QUESTIONS, "context")
EXTRAS = ("system", "system_prompt", "tools", "functions", "history", "documents", "chat_template_kwargs")
"""Further columns that belong to a chat."""
_KEYS = (("role", "content"), ("from", "value"))
_WRITTEN = re.compile(r"""\s*(\{\s*["'](%s)["']\s*:\s*)?\[\s*\{\s*["']\w+["']\s*:""" % "|".join(COLUMNS))  # noqa: UP031
_SPEAKER = re.compile(r"""["'](role|from)["']\s*:""")


def is_chat(value: Any) -> bool:
    """Returns whether a value is a list of messages, or a string that starts like one."""
    if isinstance(value, str):
        return bool(_WRITTEN.match(value) and _SPEAKER.search(value))
    objects = (x for x in value if isinstance(x, dict)) if isinstance(value, list) else ()
    return any(role in x and content in x for x in objects for role, content in _KEYS)


def last_content(chat: Any) -> str | None:
    """Returns the text of the last turn in a list of messages, or None if it has none."""
    last = chat[-1] if isinstance(chat, list) else None
    content = (last.get("content") or last.get("value")) if isinstance(last, dict) else None
    return content if isinstance(content, str) else None


def chat_columns(names: Iterable[str]) -> list[str]:
    """Returns the chat column among `names`, or else the answer and question columns, or else []."""
    by_name = {bare_name(name): name for name in names}

    def first_of(known: Iterable[str]) -> str | None:
        return next((by_name[x] for x in known if x in by_name), None)

    chat, answer, question = first_of(COLUMNS), first_of(ANSWERS), first_of(_QUESTIONS)
    if chat:
        return [chat]
    return [answer, question] if answer and question else []


def qa_columns(names: Iterable[str]) -> list[str]:
    """Returns the columns of the answer and of the question, or none."""
    return chat_columns(x for x in names if bare_name(x) not in COLUMNS)


def chat_column(record: Mapping[str, Any], column: str) -> str | None:
    """Returns where a record has a chat or an answer, unless the user asked for another column."""
    if column != DEFAULT_COLUMN:
        return None
    # A column of chats counts only if it holds one, and a question or answer only if it is a chat or a single value.
    usable = []
    for key, x in record.items():
        if is_chat(x) or (bare_name(key) not in COLUMNS and not isinstance(x, dict | list)):
            usable.append(key)
    return next(iter(chat_columns(usable)), None)
