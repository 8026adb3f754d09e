"""Finds chats in records: `messages` with role and content, and ShareGPT's `conversations` with from and value."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

COLUMNS = ("messages", "conversations", "conversation")
"""Where a chat is looked for, in a record that lacks the default column."""
DEFAULT_COLUMN = "text"
_KEYS = (("role", "content"), ("from", "value"))
_ROLES = {
    "human": "user",
    "observation": "tool",
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "function_call"), "assistant"),
}


@dataclasses.dataclass(frozen=True)
class Chat:
    """Messages as chat templates take them, and the tools that the assistant may call."""

    messages: list[dict[str, Any]]
    tools: Any = None


class Record(bytes):
    """A row of a table that is a record in JSON, and no text."""


def is_message(keys: Any) -> bool:
    """Whether an object with these keys is a message."""
    return any(role in keys and content in keys for role, content in _KEYS)


def is_chat(value: Any) -> bool:
    return isinstance(value, list) and any(isinstance(x, dict) and is_message(x) for x in value)


def chat_column(record: Mapping[str, Any], column: str) -> str | None:
    """Returns where a record has a chat, unless the user asked for another column."""
    return next((x for x in COLUMNS if is_chat(record.get(x))), None) if column == DEFAULT_COLUMN else None


def chat_of(turns: list[Any], record: Mapping[str, Any]) -> Chat | None:
    """Returns the chat of a record, or None if a turn has no role, or something else than text."""
    messages = [_message(turn) for turn in turns]
    whole = [message for message in messages if message is not None]
    if len(whole) < len(messages):
        return None
    if isinstance(system := record.get("system"), str) and system and whole[0]["role"] != "system":
        whole.insert(0, {"role": "system", "content": system})
    tools = record.get("tools") or None
    try:
        return Chat(whole, json.loads(tools) if isinstance(tools, str) else tools)
    except ValueError:
        return None


def _message(turn: Any) -> dict[str, Any] | None:
    if not isinstance(turn, dict):
        return None
    turn = {key: value for key, value in turn.items() if value is not None}  # Tables give each turn all keys.
    role = turn.pop("role", None) or turn.pop("from", None)
    content = turn.pop("content", turn.pop("value", "" if turn.get("tool_calls") else None))
    if isinstance(content, list) and all(
        isinstance(x, dict) and isinstance(x.get("text"), str) for x in content
    ):
        content = "".join(part["text"] for part in content)
    if not isinstance(role, str) or not isinstance(content, str):
        return None
    role = role.strip().lower()
    return {"role": _ROLES.get(role, role), "content": content, **turn}
