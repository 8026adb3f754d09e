"""Finds chats in records: `messages` with role and content, and ShareGPT's `conversations` with from and value."""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Mapping
from typing import Any

COLUMNS = ("messages", "conversations", "conversation")
"""Where a chat is looked for, in a record that lacks the default column."""
DEFAULT_COLUMN = "text"
BESIDE = ("system", "tools")
"""Further columns that belong to a chat."""
_KNOWN_ROLES = ("system", "user", "assistant", "tool", "ipython")
_KEYS = (("role", "content"), ("from", "value"))
_ROLES = {
    "human": "user",
    "developer": "system",
    **dict.fromkeys(("observation", "function"), "tool"),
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
    """Returns the chat of a record, or None if a turn has no known role, or something else than text."""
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


def without_none(value: Any) -> Any:
    """Removes the keys that an object has only because a table gives all rows the same."""
    if isinstance(value, dict):
        return {key: without_none(x) for key, x in value.items() if x is not None}
    return [*map(without_none, value)] if isinstance(value, list) else value


def _message(turn: Any) -> dict[str, Any] | None:
    if not isinstance(turn, dict):
        return None
    turn = {key: value for key, value in turn.items() if value is not None}
    role = str(turn.pop("role", None) or turn.pop("from", None)).strip().lower()
    content = turn.pop("content", turn.pop("value", None))
    try:
        if role == "function_call":  # as in ShareGPT
            turn["function_call"], content = json.loads(content), None
        if "function_call" in turn:
            turn["tool_calls"] = [{"type": "function", "function": turn.pop("function_call")}]
        for call in turn.get("tool_calls", ()):
            # OpenAI stores the arguments as a string, and templates expect an object.
            if isinstance(arguments := call.get("function", {}).get("arguments"), str):
                call["function"]["arguments"] = json.loads(arguments or "{}")
    except (ValueError, TypeError, AttributeError):
        return None
    if not turn.get("tool_calls"):
        turn.pop("tool_calls", None)
    elif content is None:
        content = ""
    if isinstance(content, list) and all(
        isinstance(x, dict) and isinstance(x.get("text"), str) for x in content
    ):
        content = "".join(part["text"] for part in content)
    role = _ROLES.get(role, role)
    return (
        {"role": role, "content": content, **turn}
        if role in _KNOWN_ROLES and isinstance(content, str)
        else None
    )
