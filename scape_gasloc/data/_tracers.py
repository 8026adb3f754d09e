"""Finds what a chat template leaves out: each text of a chat gets a number, which is then looked for in the result."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from scape_gasloc.data._jinja import Unfit
from scape_gasloc.data._turns import REASONING, Message, is_obeyed, with_reasoning

FENCE = "7039158264"  # Digits pass through JSON, repr and changes of case.
_TRACER = re.compile(rf"{FENCE}(\d{{9}})")
# Templates cut texts at such tags, and ask whether a text begins or ends with one.
_TAG = re.compile(r"<[^<>\s]{1,40}>|\[/?[A-Z_]{1,40}\]")
_END_OF_THOUGHT = re.compile(r"</\w*(think|thought|reason)\w*>|\[/THINK\]", re.IGNORECASE)
_OF_FORM = {"role", "type", "id", "tool_call_id", "index"}  # Templates check these, and need not write them.

Kind = Literal["turn", "reasoning", "earlier reasoning", "tools", "text", "key"]
_BESIDE: tuple[tuple[str, Kind], ...] = (("tools", "tools"), ("documents", "text"))


class Lost(NamedTuple):
    """Something that does not reach the text. `example` is its beginning; for a whole turn, what it is."""

    kind: Kind
    example: str


def fenced(message: Message) -> Message:
    """Returns a turn with `FENCE` in its text."""
    content = message.get("content")
    if not isinstance(content, str) or not (pieces := _outer_pieces(content)):
        return message
    return {**message, "content": f"{content[: pieces[-1][1]]}{FENCE}{content[pieces[-1][1] :]}"}


def _outer_pieces(text: str) -> list[tuple[int, int]]:
    """Returns where the first and the last piece between tags are, without blanks."""
    found, start = list[tuple[int, int]](), 0
    for end, following in [*(x.span() for x in _TAG.finditer(text)), (len(text), 0)]:
        if piece := text[start:end].rstrip():
            found[1:] = [(start + len(piece) - len(piece.lstrip()), start + len(piece))]
        start = following
    return found


def lost(
    render: Callable[[Mapping[str, Any], Sequence[Message]], str],
    values: Mapping[str, Any],
    messages: Sequence[Message],
    source: str,
) -> list[Lost]:
    """Returns the first loss of each kind. `values` are the other variables of the template, whose text is `source`."""
    waiting: list[tuple[Lost, str]] = []
    keys = []

    def traced(value: Any, kind: Kind, name: str = "", thought: Kind | None = None) -> Any:
        if isinstance(value, dict):
            return {key: x if key in _OF_FORM else traced(x, kind, name) for key, x in value.items()}
        if isinstance(value, list):
            return [traced(x, kind, name) for x in value]
        pieces = _outer_pieces(value) if isinstance(value, str) else []
        for number, (start, end) in reversed([*enumerate(pieces)]):
            is_thought = thought and _END_OF_THOUGHT.search(value, end)
            own = thought if thought and is_thought else "text" if number + 1 < len(pieces) else kind
            piece = value[start : min(end, start + 60)]
            waiting.append((Lost(own, name if own == "turn" else piece), piece))
            value = f"{value[:end]}{FENCE}{len(waiting) - 1:09}{value[end:]}"
        return value

    def of_call(call: Any) -> Any:
        """Without its name a call is gone. Without an argument it is only incomplete."""
        if isinstance(call.get("function"), dict):
            return call | {"function": of_call(call["function"])}
        kinds: dict[str, Kind] = {"name": "turn", "arguments": "text"}
        if "name" not in call:  # so that it has something to trace
            return call | {"arguments": {"": traced("?", "turn", "tool calls")}}
        return {key: traced(x, kinds[key], "tool calls") if key in kinds else x for key, x in call.items()}

    last = max((i for i, x in enumerate(messages) if x["role"] == "user"), default=0)
    turns = []
    for i, message in enumerate(messages):
        turn, role = dict(message), message["role"]
        thought: Kind = "reasoning" if i > last else "earlier reasoning"
        if turn.get("tool_calls"):
            turn["tool_calls"] = [*map(of_call, turn["tool_calls"])]
        kind: Kind = "text" if turn.get("tool_calls") else "turn"
        turn["content"] = traced(
            turn.get("content"), kind, f"{role} turns", thought if role == "assistant" else None
        )
        if reasoning := with_reasoning(message).get("reasoning_content"):
            turn |= dict.fromkeys(turn.keys() & REASONING, traced(reasoning, thought))
        known = {"content", "tool_calls", *REASONING, *_OF_FORM}
        known |= {"name"} if role == "tool" else set()  # It repeats that of the call.
        others = (key for key in message if key not in known and not is_obeyed(message, key))
        keys += [key for key in others if message[key] not in ("", [], {}) and not _is_read(key, source)]
        turns.append(turn)
    probe = {key: traced(values[key], kind) for key, kind in _BESIDE if values.get(key)}
    try:
        text = render({**values, **probe}, turns)
        seen = {int(x[1]) for x in _TRACER.finditer(text)}
    except Unfit:  # It checks a text that has a tracer, so the texts themselves are looked for.
        text = render(values, messages)
        seen = {
            i
            for i, (_, x) in enumerate(waiting)
            if x in text or json.dumps(x, ensure_ascii=False)[1:-1] in text
        }
    found = dict[Kind, Lost]()
    for i, (loss, _) in enumerate(waiting):
        if i not in seen:
            found.setdefault(loss.kind, loss)
    return [*found.values(), *(Lost("key", key) for key in keys[:1])]


def _is_read(key: str, source: str) -> bool:
    """Whether a template asks a turn for this key."""
    return bool(re.search(rf"""(?:m|msg|message|turn)(?:\.|\[["']|\.get\(["']){re.escape(key)}\b""", source))
