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

from scape_gasloc.data import _tracers
from scape_gasloc.data._jinja import CLOSE, OPEN, Program
from scape_gasloc.data._jinja import Unfit as Unfit
from scape_gasloc.data._turns import Message, is_learned, with_reasoning

Span = tuple[int, int]
Render = Callable[[Sequence[Message]], str]
Locate = Callable[[str, str], Span]

_BLANK = "\ud802"  # A lone surrogate, which no text has by the time it is rendered.
_EXCHANGE = ({"role": "user", "content": _BLANK}, {"role": "assistant", "content": _BLANK})
# For training, so that a text has the same tokens on any day. Llama's templates take this one if they have no clock.
_DATE = datetime.datetime(2024, 7, 26)


class ChatTemplate:
    """The chat template of a tokenizer.

    Args:
      source: the template.
      names: the special tokens that it may use, such as {"eos_token": "</s>"}.
      special: the strings of all special tokens.
      origin: what errors call the tokenizer.
    """

    def __init__(self, source: str, names: Mapping[str, str], special: Collection[str], origin: str):
        self.source, self._names = source, dict(names)
        self._program, self._written = Program(source, origin), dict[type, bool]()
        longest_first = sorted(special, key=len, reverse=True)
        self._end_of_turn = re.compile(rf"\s*(?:{'|'.join(map(re.escape, longest_first)) or '(?!)'})")

    def render(self, messages: Sequence[Message], *, answer_next: bool = False, tools: Any = None) -> str:
        """Returns the text of a chat today. With `answer_next` it ends where the assistant's next turn begins."""
        now = datetime.datetime.now().strftime
        values = {"tools": tools, "add_generation_prompt": answer_next, "strftime_now": now}
        return self._text(values, messages)

    def with_answers(
        self, messages: Sequence[Message], tools: Any = None, variables: Mapping[str, Any] | None = None
    ) -> tuple[str, list[Span]]:
        """Returns the text of a chat, and where the answers to learn are in it, each with the token that ends it.

        `variables` are further ones for the template.
        """
        values = {**(variables or {}), "tools": tools}
        marked, render = self._marked(values, messages), functools.partial(self._text, values)
        text, turns = _unmarked(marked), [i for i, x in enumerate(messages) if x["role"] == "assistant"]
        counts = [is_learned(messages[i]) for i in turns]
        found = enumerate(re.finditer(f"{OPEN}[^{CLOSE}]*{CLOSE}", marked))
        told = [(x.start() - 2 * i, x.end() - 2 * i - 2) for i, x in found]  # The template says it itself.
        if told and (all(counts) or len(told) == len(turns)):
            return text, told if all(counts) else list(itertools.compress(told, counts))
        spans, done, changed = [], 0, self._changed_by(render, text, messages, turns)
        for start, end in map(changed.__getitem__, turns):
            if self._header and (before := text.rfind(self._header, done, start)) >= 0:
                start = before + len(self._header)
            ended = self._end_of_turn.match(text, end)
            spans.append((max(start, done), done := max(done, ended.end() if ended else end)))
        learned = itertools.compress(zip(turns, spans, strict=True), counts)
        parts = (x for i, span in learned for x in _around(text, span, _results(render, messages, i)))
        return text, [(start, end) for start, end in parts if start < end]

    def lost(
        self, messages: Sequence[Message], tools: Any, variables: Mapping[str, Any]
    ) -> list[_tracers.Lost]:
        """Returns what the template leaves out of a chat, and the keys of its turns that have no effect."""
        values = {**variables, "tools": tools}
        return _tracers.lost(self._text, values, messages, self.source)

    def _changed_by(
        self, render: Render, text: str, messages: Sequence[Message], turns: list[int]
    ) -> dict[int, Span]:
        """Templates trim and rewrite turns, some depending on the later ones. So a turn is what changes with it.

        Many are changed at once, so that the time does not grow with their square. Tracers in the other turns then cut
        both texts into pieces with one change each.
        """
        found: dict[int, Span] = {}
        for some in filter(None, (turns[::2], turns[1::2])):
            chosen, is_alone = set(some), len(some) == 1
            fenced = [x if i in chosen or is_alone else _tracers.fenced(x) for i, x in enumerate(messages)]
            try:
                other, locate = self._without(render, fenced, chosen)
                pieces = [text] if is_alone else render(fenced).split(_tracers.FENCE)
            except Unfit:
                if is_alone:
                    raise
                other, pieces = "", []
            others = [other] if is_alone else other.split(_tracers.FENCE)
            starts = itertools.accumulate(map(len, pieces), initial=0)
            changed = [x for x in zip(starts, pieces, others, strict=False) if is_alone or x[1] != x[2]]
            if (len(pieces), len(changed)) != (len(others), len(some)) or "".join(pieces) != text:
                found |= self._changed_by(render, text, messages, some)
                continue
            for i, (offset, piece, without) in zip(some, changed, strict=True):
                start, end = (locate if messages[i].get("tool_calls") else _difference)(piece, without)
                found[i] = offset + start, offset + end
        return found

    def _without(self, render: Render, messages: Sequence[Message], turns: set[int]) -> tuple[str, Locate]:
        """Returns the text with other answers in these turns, and how a tool call is then found in it."""
        calls = {i for i in turns if messages[i].get("tool_calls")}
        blank = [
            {"role": "assistant", "content": _BLANK} if i in turns else x for i, x in enumerate(messages)
        ]
        with contextlib.suppress(Unfit):
            return render(blank), _difference
        # Some templates want all turns but calls and their results to alternate.
        with contextlib.suppress(Unfit):
            return render([x for i, x in enumerate(blank) if i not in calls]), self._removal
        # And some want a call before each result. These may repeat its name.
        other = {"arguments": {_BLANK: _BLANK}}
        for i in calls:
            changed = [
                x | {"function": x["function"] | other} if "function" in x else x | other
                for x in messages[i]["tool_calls"]
            ]
            blank[i] = {**messages[i], "tool_calls": changed}
        return render(blank), self._to_end_of_turn

    def _to_end_of_turn(self, text: str, other: str) -> Span:
        start, end = _difference(text, other)
        return start, found.start() if (found := self._end_of_turn.search(text, end)) else end

    def _removal(self, text: str, without: str) -> Span:
        """Returns the turn that `without` lacks, but for its header and the token that ends it."""
        start, end = _difference(text, without)  # which is too late if the next turn begins alike
        after = self._text({}, _EXCHANGE).rpartition(_BLANK)[2]
        closing = found[0].strip() if (found := self._end_of_turn.match(after)) else ""
        if closing and (last := text.rfind(closing, start, end)) >= 0:
            start, end = max(0, start - (end - last - len(closing))), last
        header = text.find(self._header, start, end)
        return header + len(self._header) if header >= 0 else start, end

    @functools.cached_property
    def turn_change(self) -> str:
        """What stands between a question and its answer, by which a text shows that it carries this template."""
        try:
            between = self._text({}, _EXCHANGE).split(_BLANK)[1:-1]
        except Unfit:
            return ""
        return self._header.strip() or "".join(between).strip()

    @functools.cached_property
    def _header(self) -> str:
        """What the template adds to let the assistant answer."""
        question = [{"role": "user", "content": "?"}]
        try:
            without, whole = self._text({}, question), self._text({"add_generation_prompt": True}, question)
        except Unfit:
            return ""
        return whole[len(without) :] if whole.startswith(without) else ""

    def _text(self, values: Mapping[str, Any], messages: Sequence[Message]) -> str:
        return _unmarked(self._marked(values, messages))

    def _marked(self, values: Mapping[str, Any], messages: Sequence[Message]) -> str:
        usual = {
            "tools": None,
            "documents": None,
            "add_generation_prompt": False,
            "strftime_now": _DATE.strftime,
        }
        return self._program({**usual, **self._names, **values, "messages": [*map(self._turn, messages)]})

    def _turn(self, message: Message) -> Message:
        """A tool's result that is an object becomes JSON, unless the template writes such objects."""
        content = message.get("content")
        is_result = message.get("role") in ("tool", "ipython")
        if is_result and isinstance(content, dict | list) and not self._writes(type(content)):
            return {**message, "content": json.dumps(content, ensure_ascii=False)}
        return with_reasoning(message)

    def _writes(self, kind: type) -> bool:
        if kind not in self._written:
            self._written[kind], result, id = True, {"value": _tracers.FENCE}, "a" * 9
            call = {"id": id, "type": "function", "function": {"name": "f", "arguments": {}}}
            content = result if kind is dict else [result]
            turns: list[Message] = [
                {"role": "assistant", "content": "", "tool_calls": [call]},
                {"role": "tool", "tool_call_id": id, "name": "f", "content": content},
            ]
            try:
                self._written[kind] = _tracers.FENCE in self._text({}, [_EXCHANGE[0], *turns, _EXCHANGE[1]])
            except Unfit:
                self._written[kind] = False
        return self._written[kind]


def _results(render: Render, messages: Sequence[Message], turn: int) -> str:
    """Returns the text of the results of a turn's tool calls, which some templates write into that turn."""
    end = next((i for i in range(turn + 1, len(messages)) if messages[i]["role"] != "tool"), len(messages))
    if end == turn + 1:
        return ""
    call = [_EXCHANGE[0], {**messages[turn], "content": ""}]
    try:
        text = render([*call, *messages[turn + 1 : end]])
        return text[slice(*_difference(text, render(call)))]
    except Unfit:
        return ""


def _around(text: str, span: Span, part: str) -> list[Span]:
    """Returns what remains of a span of the text without `part`."""
    start = text.find(part, *span) if part else -1
    return [span] if start < 0 else [(span[0], start), (start + len(part), span[1])]


def _unmarked(text: str) -> str:
    return text.replace(OPEN, "").replace(CLOSE, "")


def _difference(text: str, other: str) -> Span:
    """Returns the part of `text` between the beginning and the end that it has in common with `other`."""
    start = _common(text, other)
    return start, len(text) - _common(text[start:][::-1], other[start:][::-1])


def _common(one: str, other: str) -> int:
    """Returns the length of the common beginning."""
    return bisect.bisect(
        range(1, len(other) + 1), False, key=lambda length: not one.startswith(other[:length])
    )
