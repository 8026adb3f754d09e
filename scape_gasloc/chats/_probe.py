"""Finds the content that a chat template drops, by tagging each text with a sentinel and rendering the chat."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from scape_gasloc.chats.jinja import ChatRejected
from scape_gasloc.chats.messages import REASONING, Message, is_effective_flag, with_reasoning

SENTINEL = "7039158264"  # Digits pass through JSON, repr and changes of case.
_TRACER = re.compile(rf"{SENTINEL}(\d{{9}})")
# Templates cut texts at such tags, and ask whether a text begins or ends with one.
_TAG = re.compile(r"<[^<>\s]{1,40}>|\[/?[A-Z_]{1,40}\]")
_END_OF_THOUGHT = re.compile(r"</\w*(think|thought|reason)\w*>|\[/THINK\]", re.IGNORECASE)
_STRUCTURAL_KEYS = {"role", "type", "id", "tool_call_id", "index"}  # Templates need not render these.

Kind = Literal["turn", "reasoning", "earlier reasoning", "tools", "text", "key"]
_BESIDE: tuple[tuple[str, Kind], ...] = (("tools", "tools"), ("documents", "text"))


class DroppedContent(NamedTuple):
    """Describes content missing from the rendered chat. `example` is its start, or the kind of a dropped turn."""

    kind: Kind
    example: str


def add_sentinel(message: Message) -> Message:
    """Returns a message with `SENTINEL` inserted into its content."""
    content = message.get("content")
    if not isinstance(content, str):
        return message
    pieces = _outer_pieces(content)
    if not pieces:
        return message
    _, end = pieces[-1]
    return {**message, "content": f"{content[:end]}{SENTINEL}{content[end:]}"}


def _outer_pieces(text: str) -> list[tuple[int, int]]:
    """Returns the spans of the first and last stretch of text between tags, without surrounding whitespace."""
    tags = [x.span() for x in _TAG.finditer(text)]
    spans, start = [], 0
    for tag_start, tag_end in [*tags, (len(text), len(text))]:
        piece = text[start:tag_start]
        if piece.strip():
            spans.append((tag_start - len(piece.lstrip()), start + len(piece.rstrip())))
        start = tag_end
    return spans if len(spans) <= 2 else [spans[0], spans[-1]]


def find_dropped(
    render: Callable[[Mapping[str, Any], Sequence[Message]], str],
    values: Mapping[str, Any],
    messages: Sequence[Message],
    source: str,
) -> list[DroppedContent]:
    """Renders a chat with a numbered sentinel in each text, and reports the texts whose sentinel does not appear.

    It returns the first dropped content of each kind, and the first message key that has no effect. `source` is the
    template's text, and `values` has its variables other than the messages.
    """
    tracer = _Tracer()
    # Reasoning after the last question belongs to the last answer.
    last_question = max((i for i, x in enumerate(messages) if x["role"] == "user"), default=0)
    turns = [
        tracer.tag_message(x, "reasoning" if i > last_question else "earlier reasoning")
        for i, x in enumerate(messages)
    ]
    tagged_values = {key: tracer.tag(values[key], kind) for key, kind in _BESIDE if values.get(key)}
    try:
        seen = {int(number) for number in _TRACER.findall(render({**values, **tagged_values}, turns))}
    except ChatRejected:
        # The template rejects a text with a sentinel. So the original chat is rendered, and searched for each text.
        text = render(values, messages)
        seen = set()
        for i, (_, plain) in enumerate(tracer.expected):
            if plain in text or json.dumps(plain, ensure_ascii=False)[1:-1] in text:
                seen.add(i)
    dropped = dict[Kind, DroppedContent]()
    for i, (content, _) in enumerate(tracer.expected):
        if i not in seen:
            dropped.setdefault(content.kind, content)
    keys = [key for message in messages for key in _ignored_keys(message, source)]
    return [*dropped.values(), *(DroppedContent("key", key) for key in keys[:1])]


class _Tracer:
    """Puts a numbered sentinel after each text. `expected` has, by number, what its absence means and the text's start."""

    def __init__(self) -> None:
        self.expected: list[tuple[DroppedContent, str]] = []

    def tag_message(self, message: Message, thought: Kind) -> Message:
        """Returns a message with sentinels in its calls, its content and its reasoning, which is of the kind `thought`."""
        turn, role = dict(message), message["role"]
        if turn.get("tool_calls"):
            turn["tool_calls"] = [*map(self._tag_call, turn["tool_calls"])]
        # A turn with calls survives without its content.
        kind: Kind = "text" if turn.get("tool_calls") else "turn"
        inline_thought = thought if role == "assistant" else None
        turn["content"] = self.tag(turn.get("content"), kind, f"{role} turns", inline_thought)
        if reasoning := with_reasoning(message).get("reasoning_content"):
            turn |= dict.fromkeys(turn.keys() & REASONING, self.tag(reasoning, thought))
        return turn

    def tag(self, value: Any, kind: Kind, name: str = "", thought: Kind | None = None) -> Any:
        """Returns a JSON value with numbered sentinels in its strings, and records in `expected` what each one's absence
        means.

        `kind` is the kind of content that the value is, and `name` describes it if that is a whole turn. With `thought`,
        text before a tag such as </think> is reasoning of that kind.
        """
        if isinstance(value, dict):
            return {
                key: x if key in _STRUCTURAL_KEYS else self.tag(x, kind, name) for key, x in value.items()
            }
        if isinstance(value, list):
            return [self.tag(x, kind, name) for x in value]
        pieces = _outer_pieces(value) if isinstance(value, str) else []
        for start, end in reversed(pieces):  # so that a sentinel shifts no piece that is still to come
            # If the last piece is missing, all of the value is. An earlier one is only a part of its text.
            piece_kind: Kind = kind if (start, end) == pieces[-1] else "text"
            if thought and _END_OF_THOUGHT.search(value, end):
                piece_kind = thought
            piece = value[start : min(end, start + 60)]  # enough to recognize it
            value = f"{value[:end]}{SENTINEL}{len(self.expected):09}{value[end:]}"
            self.expected.append((DroppedContent(piece_kind, name if piece_kind == "turn" else piece), piece))
        return value

    def _tag_call(self, call: Any) -> Any:
        """Tags a tool call. It counts as dropped without its name, and as incomplete without an argument."""
        if isinstance(call.get("function"), dict):
            return call | {"function": self._tag_call(call["function"])}
        kinds: dict[str, Kind] = {"name": "turn", "arguments": "text"}
        if "name" not in call:  # so that it has something to trace
            return call | {"arguments": {"": self.tag("?", "turn", "tool calls")}}
        return {key: self.tag(x, kinds[key], "tool calls") if key in kinds else x for key, x in call.items()}


def _ignored_keys(message: Message, source: str) -> list[str]:
    """Returns the keys of a message that have a value, but that neither we nor the template's source read."""
    known = {"content", "tool_calls", *REASONING, *_STRUCTURAL_KEYS}
    if message["role"] == "tool":
        known.add("name")  # It repeats that of the call.
    others = (key for key in message if key not in known and not is_effective_flag(message, key))
    return [key for key in others if message[key] not in ("", [], {}) and not _reads_key(key, source)]


def _reads_key(key: str, source: str) -> bool:
    """Returns whether a template's source accesses this message key."""
    return bool(re.search(rf"""(?:m|msg|message|turn)(?:\.|\[["']|\.get\(["']){re.escape(key)}\b""", source))
