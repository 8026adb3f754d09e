"""Renders a chat with a model's own template, and finds the assistant's turns in the text."""

import bisect
import contextlib
import datetime
import functools
import itertools
import json
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from scape_gasloc.chats import _probe
from scape_gasloc.chats.jinja import CLOSE, OPEN, ChatRejected, SandboxedTemplate
from scape_gasloc.chats.messages import Message, has_loss, with_reasoning

Span = tuple[int, int]
Render = Callable[[Sequence[Message]], str]
Locate = Callable[[str, str], Span]

_BLANK = "\ud802"  # A lone surrogate, which no text has by the time it is rendered.
_EXCHANGE = ({"role": "user", "content": _BLANK}, {"role": "assistant", "content": _BLANK})
# For training, so that a text has the same tokens on any day. Llama's templates take this one if they have no clock.
_DATE = datetime.datetime(2024, 7, 26)
_DEFAULTS = {"tools": None, "documents": None, "add_generation_prompt": False, "strftime_now": _DATE.strftime}


class ChatTemplate:
    """Renders chats with a tokenizer's template, and locates the assistant's turns.

    `names` maps variables such as eos_token to strings, `special` lists all special tokens, and `origin` is for errors.
    """

    def __init__(self, source: str, names: Mapping[str, str], special: Collection[str], origin: str):
        self.source, self._names = source, dict(names)
        self._program, self._supported_types = SandboxedTemplate(source, origin), dict[type, bool]()
        longest_first = sorted(special, key=len, reverse=True)
        self._end_of_turn = re.compile(rf"\s*(?:{'|'.join(map(re.escape, longest_first)) or '(?!)'})")

    def render(self, messages: Sequence[Message], *, answer_next: bool = False, tools: Any = None) -> str:
        """Returns the text of a chat today. With `answer_next` it ends where the assistant's next turn begins."""
        now = datetime.datetime.now().strftime
        values = {"tools": tools, "add_generation_prompt": answer_next, "strftime_now": now}
        return self._render(values, messages)

    def render_with_spans(
        self, messages: Sequence[Message], tools: Any = None, variables: Mapping[str, Any] | None = None
    ) -> tuple[str, list[Span]]:
        """Renders a chat, and returns its text and the spans that count in the loss, each including its end token."""
        values = {**(variables or {}), "tools": tools}
        marked, render = self._render_marked(values, messages), functools.partial(self._render, values)
        text = _strip_markers(marked)
        turns = [i for i, x in enumerate(messages) if x["role"] == "assistant"]
        trained = [has_loss(messages[i]) for i in turns]
        # A template may mark its answers by {% generation %}. Those spans are used if all answers count in the loss, or if
        # there is one for each turn. Otherwise the turns are located by comparing renderings.
        declared = _declared_spans(marked)
        if declared and all(trained):
            return text, declared
        if declared and len(declared) == len(turns):
            return text, list(itertools.compress(declared, trained))
        located = self._locate_turns(render, text, messages, turns)
        spans, previous_end = [], 0
        for i, is_trained in zip(turns, trained, strict=True):
            span = self._widen_to_whole_turn(text, located[i], previous_end)
            previous_end = span[1]
            if is_trained:
                spans += _subtract(text, span, _tool_results(render, messages, i))
        return text, [(start, end) for start, end in spans if start < end]

    def _widen_to_whole_turn(self, text: str, span: Span, earliest: int) -> Span:
        """Extends a span back to the assistant's header and on over the end token, but not to before `earliest`."""
        start, end = span
        header = text.rfind(self._assistant_header, earliest, start) if self._assistant_header else -1
        if header >= 0:
            start = header + len(self._assistant_header)
        end_token = self._end_of_turn.match(text, end)
        return max(earliest, start), max(earliest, end_token.end() if end_token else end)

    def find_dropped(
        self, messages: Sequence[Message], tools: Any, variables: Mapping[str, Any]
    ) -> list[_probe.DroppedContent]:
        """Returns the content of a chat that the template drops, and the message keys that it ignores."""
        values = {**variables, "tools": tools}
        return _probe.find_dropped(self._render, values, messages, self.source)

    def _locate_turns(
        self, render: Render, text: str, messages: Sequence[Message], turns: list[int]
    ) -> dict[int, Span]:
        """Returns the span in `text`, the rendered chat, of each of the assistant's `turns`, by the index of its message.

        Templates trim and rewrite turns, so a search would miss them. A turn is instead where the text differs from a
        rendering with that turn blanked. To avoid a rendering for each turn, every second one is blanked at once. If that
        fails, the same is tried on each half of those.
        """
        if len(turns) == 1:
            (turn,) = turns
            without, locate_call = self._render_without(render, messages, {turn})
            locate = locate_call if messages[turn].get("tool_calls") else _diff_span
            return {turn: locate(text, without)}
        spans: dict[int, Span] = {}
        for half in filter(None, (turns[::2], turns[1::2])):
            found = self._locate_at_once(render, text, messages, half) if len(half) > 1 else None
            spans |= found or self._locate_turns(render, text, messages, half)
        return spans

    def _locate_at_once(
        self, render: Render, text: str, messages: Sequence[Message], turns: list[int]
    ) -> dict[int, Span] | None:
        """Returns the spans in `text` of several of the assistant's `turns` from two renderings, or None if that fails.

        All other messages get a sentinel, at which both renderings are cut into pieces: that of the chat, and that with
        these turns blanked. It works if exactly one piece differs for each turn.
        """
        chosen = set(turns)
        with_sentinels = [x if i in chosen else _probe.add_sentinel(x) for i, x in enumerate(messages)]
        try:
            blanked, locate_call = self._render_without(render, with_sentinels, chosen)
            pieces, blanked_pieces = (x.split(_probe.SENTINEL) for x in (render(with_sentinels), blanked))
        except ChatRejected:
            return None
        if len(pieces) != len(blanked_pieces) or "".join(pieces) != text:
            return None
        changed = [n for n, piece in enumerate(pieces) if piece != blanked_pieces[n]]
        if len(changed) != len(turns):
            return None
        offsets, spans = list(itertools.accumulate(map(len, pieces), initial=0)), {}
        for turn, n in zip(turns, changed, strict=True):
            locate = locate_call if messages[turn].get("tool_calls") else _diff_span
            start, end = locate(pieces[n], blanked_pieces[n])
            spans[turn] = offsets[n] + start, offsets[n] + end
        return spans

    def _render_without(
        self, render: Render, messages: Sequence[Message], turns: set[int]
    ) -> tuple[str, Locate]:
        """Renders the chat with the assistant's `turns` blanked, for a comparison with the real text.

        Templates differ in how a tool call may be blanked, so it tries three ways. It returns the text, and the function
        that finds a call's span from the real text and this one.
        """
        calls = {i for i in turns if messages[i].get("tool_calls")}
        blank = [_EXCHANGE[1] if i in turns else x for i, x in enumerate(messages)]
        with contextlib.suppress(ChatRejected):
            return render(blank), _diff_span
        # Some templates reject a plain answer in the place of a call, since the roles must alternate. So drop the calls.
        with contextlib.suppress(ChatRejected):
            return render([x for i, x in enumerate(blank) if i not in calls]), self._removed_turn_span
        # Others require a call before each result. So keep the calls with their names, and blank only their arguments.
        blank_arguments = {"arguments": {_BLANK: _BLANK}}

        def blank_call(call: dict[str, Any]) -> dict[str, Any]:
            if "function" in call:
                return call | {"function": call["function"] | blank_arguments}
            return call | blank_arguments

        for i in calls:
            blank[i] = {**messages[i], "tool_calls": list(map(blank_call, messages[i]["tool_calls"]))}
        return render(blank), self._diff_to_end_of_turn

    def _diff_to_end_of_turn(self, text: str, other: str) -> Span:
        start, end = _diff_span(text, other)
        end_token = self._end_of_turn.search(text, end)
        return start, end_token.start() if end_token else end

    def _removed_turn_span(self, text: str, without: str) -> Span:
        """Returns the span in `text` of the turn that the rendering `without` lacks, excluding its header and end token."""
        start, end = _diff_span(text, without)
        # If the next turn begins like this one, the difference is found too late, and reaches into the next turn. It is
        # then moved back by as much as follows this turn's end token.
        end_token = self._token_after_answer()
        end_token_at = text.rfind(end_token, start, end) if end_token else -1
        if end_token_at >= 0:
            overshoot = end - (end_token_at + len(end_token))
            start, end = max(0, start - overshoot), end_token_at
        header = text.find(self._assistant_header, start, end)
        if header >= 0:
            start = header + len(self._assistant_header)
        return start, end

    def _token_after_answer(self) -> str:
        """Returns the special token with which the template ends an answer, or ""."""
        after_answer = self._render({}, _EXCHANGE).rpartition(_BLANK)[2]
        match = self._end_of_turn.match(after_answer)
        return match[0].strip() if match else ""

    @functools.cached_property
    def turn_separator(self) -> str:
        """Returns the text between a question and its answer, which identifies chats rendered with this template."""
        try:
            between = self._render({}, _EXCHANGE).split(_BLANK)[1:-1]
        except ChatRejected:
            return ""
        return self._assistant_header.strip() or "".join(between).strip()

    @functools.cached_property
    def _assistant_header(self) -> str:
        """Returns the generation prompt that the template puts before an answer."""
        question = [{"role": "user", "content": "?"}]
        try:
            without = self._render({}, question)
            prompted = self._render({"add_generation_prompt": True}, question)
        except ChatRejected:
            return ""
        return prompted[len(without) :] if prompted.startswith(without) else ""

    def _render(self, values: Mapping[str, Any], messages: Sequence[Message]) -> str:
        return _strip_markers(self._render_marked(values, messages))

    def _render_marked(self, values: Mapping[str, Any], messages: Sequence[Message]) -> str:
        turns = [*map(self._normalize_turn, messages)]
        return self._program({**_DEFAULTS, **self._names, **values, "messages": turns})

    def _normalize_turn(self, message: Message) -> Message:
        """Serializes a structured tool result as JSON unless the template can render it, and normalizes reasoning keys."""
        content = message.get("content")
        is_result = message.get("role") in ("tool", "ipython")
        if is_result and isinstance(content, dict | list) and not self._renders_result_type(type(content)):
            return {**message, "content": json.dumps(content, ensure_ascii=False)}
        return with_reasoning(message)

    def _renders_result_type(self, kind: type) -> bool:
        """Returns whether the template can render a tool result of type `kind`, dict or list. The answer is cached."""
        if kind not in self._supported_types:
            self._supported_types[kind] = True  # so that the probe below is rendered as it is
            result, id = {"value": _probe.SENTINEL}, "a" * 9  # Mistral's ids have nine characters
            call = {"id": id, "type": "function", "function": {"name": "f", "arguments": {}}}
            content = result if kind is dict else [result]
            turns: list[Message] = [
                {"role": "assistant", "content": "", "tool_calls": [call]},
                {"role": "tool", "tool_call_id": id, "name": "f", "content": content},
            ]
            try:
                text = self._render({}, [_EXCHANGE[0], *turns, _EXCHANGE[1]])
                self._supported_types[kind] = _probe.SENTINEL in text
            except ChatRejected:
                self._supported_types[kind] = False
        return self._supported_types[kind]


def _declared_spans(marked: str) -> list[Span]:
    """Returns the spans that {% generation %} has marked, as positions in the text without the markers."""
    matches = enumerate(re.finditer(f"{OPEN}[^{CLOSE}]*{CLOSE}", marked))
    # Each earlier pair of markers shifts a span by 2 characters.
    return [(x.start() - 2 * i, x.end() - 2 * i - 2) for i, x in matches]


def _tool_results(render: Render, messages: Sequence[Message], turn: int) -> str:
    """Returns the text of the results of a turn's tool calls, which some templates write into that turn."""
    end = next((i for i in range(turn + 1, len(messages)) if messages[i]["role"] != "tool"), len(messages))
    if end == turn + 1:
        return ""
    # The results are what they add to a short chat that ends with the call.
    call = [_EXCHANGE[0], {**messages[turn], "content": ""}]
    try:
        text = render([*call, *messages[turn + 1 : end]])
        return text[slice(*_diff_span(text, render(call)))]
    except ChatRejected:
        return ""


def _subtract(text: str, span: Span, part: str) -> list[Span]:
    """Returns what remains of a span of the text without `part`."""
    start = text.find(part, *span) if part else -1
    return [span] if start < 0 else [(span[0], start), (start + len(part), span[1])]


def _strip_markers(text: str) -> str:
    return text.replace(OPEN, "").replace(CLOSE, "")


def _diff_span(text: str, other: str) -> Span:
    """Returns the span of `text` between the prefix and the suffix that it shares with `other`."""
    start = _common_prefix_length(text, other)
    return start, len(text) - _common_prefix_length(text[start:][::-1], other[start:][::-1])


def _common_prefix_length(one: str, other: str) -> int:
    return bisect.bisect(range(1, len(other) + 1), False, key=lambda n: not one.startswith(other[:n]))
