"""Renders a chat with a model's own template, by Jinja as in transformers, and finds the assistant's turns in the text."""

from __future__ import annotations

import bisect
import datetime
import functools
import itertools
import json
import re
from collections.abc import Collection, Mapping, Sequence
from typing import Any, NoReturn

from scape_gasloc._here import install

Message = Mapping[str, Any]
Span = tuple[int, int]

# Lone surrogates, which no text has by the time it is rendered.
_OPEN, _CLOSE, _BLANK = "\ud800", "\ud801", "\ud802"
_GENERATION = re.compile(r"(\{%[-+]?\s*)(end)?generation(\s*[-+]?%\})")


class Unfit(ValueError):
    """The template does not take this chat, for instance because its roles do not alternate."""


class ChatTemplate:
    """The chat template of a tokenizer. It runs in Jinja's sandbox.

    Args:
      source: the template.
      names: the special tokens that it may use, such as {"eos_token": "</s>"}.
      special: the strings of all special tokens.
      origin: what errors call the tokenizer.
    """

    def __init__(self, source: str, names: Mapping[str, str], special: Collection[str], origin: str):
        self.source, self._names = source, dict(names)
        self._template = _compiled(source, origin)
        longest_first = sorted(special, key=len, reverse=True)
        self._end_of_turn = re.compile(rf"\s*(?:{'|'.join(map(re.escape, longest_first)) or '(?!)'})")

    def render(self, messages: Sequence[Message], *, answer_next: bool = False, tools: Any = None) -> str:
        """Returns the text of a chat. With `answer_next` it ends where the assistant's next turn begins."""
        return _unmarked(self._marked(messages, answer_next, tools))

    def with_answers(self, messages: Sequence[Message], tools: Any = None) -> tuple[str, list[Span]]:
        """Returns the text of a chat, and where the assistant's turns are in it, each with the token that ends it.

        Turns with the weight 0, as in OpenAI's files, are left out. Raises Unfit if the template drops a part of the chat.
        """
        marked = self._marked(messages, False, tools)
        text, spans, done = _unmarked(marked), [], 0
        counts = [x.get("weight", 1) != 0 for x in messages if x["role"] == "assistant"]
        for i, message in enumerate(messages):
            if message.get("tool_calls") or message["role"] in (
                "system",
                "tool",
            ):  # Not all templates know these.
                without = (
                    {**message, "tool_calls": None}
                    if message.get("tool_calls")
                    else {**message, "content": _BLANK}
                )
                without = {key: value for key, value in without.items() if value is not None}
                if self.render([*messages[:i], without, *messages[i + 1 :]], tools=tools) == text:
                    raise Unfit(
                        f"it leaves out {'tool calls' if message.get('tool_calls') else message['role'] + ' turns'}"
                    )
        if _OPEN in marked:  # The template says it itself.
            for i, found in enumerate(re.finditer(f"{_OPEN}[^{_CLOSE}]*{_CLOSE}", marked)):
                spans.append((found.start() - 2 * i, found.end() - 2 * i - 2))
            return text, list(itertools.compress(spans, counts)) if len(spans) == len(counts) else spans
        for i, message in enumerate(messages):
            if message["role"] == "assistant":
                # Templates trim and rewrite turns, some depending on the later ones. So a turn is what changes with it.
                blank = [*messages[:i], {"role": "assistant", "content": _BLANK}, *messages[i + 1 :]]
                start, end = _difference(text, self.render(blank, tools=tools))
                if self._header and (before := text.rfind(self._header, done, start)) >= 0:
                    start = before + len(self._header)
                ended = self._end_of_turn.match(text, end)
                spans.append((max(start, done), done := max(done, ended.end() if ended else end)))
        return text, [(start, end) for start, end in itertools.compress(spans, counts) if start < end]

    @functools.cached_property
    def turn_change(self) -> str:
        """What stands between a question and its answer, by which a text shows that it carries this template."""
        chat = [{"role": "user", "content": _BLANK}, {"role": "assistant", "content": _BLANK}]
        try:
            between = self.render(chat).split(_BLANK)[1:-1]
        except Unfit:
            return ""
        return self._header.strip() or "".join(between).strip()

    @functools.cached_property
    def _header(self) -> str:
        """What the template adds to let the assistant answer."""
        question = [{"role": "user", "content": "?"}]
        try:
            without, whole = self.render(question), self.render(question, answer_next=True)
        except Unfit:
            return ""
        return whole[len(without) :] if whole.startswith(without) else ""

    def _marked(self, messages: Sequence[Message], answer_next: bool, tools: Any) -> str:
        values = {"messages": list(messages), "tools": tools, "documents": None, **self._names}
        try:
            return self._template.render(**values, add_generation_prompt=answer_next)
        except Exception as error:  # A template is a program, and fails in all the ways of one.
            raise Unfit(str(error)) from error


def _unmarked(text: str) -> str:
    return text.replace(_OPEN, "").replace(_CLOSE, "")


def _difference(text: str, other: str) -> Span:
    """Returns the part of `text` between the beginning and the end that it has in common with `other`."""
    start = _common(text, other)
    return start, len(text) - _common(text[start:][::-1], other[start:][::-1])


def _common(one: str, other: str) -> int:
    """Returns the length of the common beginning."""
    return bisect.bisect(
        range(1, len(other) + 1), False, key=lambda length: not one.startswith(other[:length])
    )


def _compiled(source: str, origin: str) -> Any:
    """Compiles a template with the settings and functions that transformers gives it."""
    try:
        import jinja2
        import jinja2.sandbox
    except ImportError as error:
        raise ImportError(
            f"chat templates need the package jinja2, which is not installed: {install('data')}"
        ) from error

    def raise_exception(message: str) -> NoReturn:
        raise jinja2.TemplateError(message)

    environment = jinja2.sandbox.ImmutableSandboxedEnvironment(
        trim_blocks=True, lstrip_blocks=True, extensions=["jinja2.ext.loopcontrols"]
    )
    environment.filters["tojson"] = functools.partial(json.dumps, ensure_ascii=False)  # Jinja's escapes HTML.
    environment.filters["answer"] = lambda text: f"{_OPEN}{text}{_CLOSE}"
    environment.globals["raise_exception"] = raise_exception
    environment.globals["strftime_now"] = lambda form: datetime.datetime.now().strftime(form)
    # {% generation %} is a tag of transformers' own.
    source = _GENERATION.sub(lambda x: f"{x[1]}{'endfilter' if x[2] else 'filter answer'}{x[3]}", source)
    try:
        return environment.from_string(source)
    except jinja2.TemplateError as error:
        raise ValueError(
            f"the chat template of {origin} is no valid Jinja: {error}. Repair it, or download it again."
        ) from error
