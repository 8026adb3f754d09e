"""Turns a record's chat, or its question and answer, into the messages that a chat template takes."""

import ast
import dataclasses
import json
import math
import re
import warnings
from collections.abc import Mapping
from typing import Any

from scape_gasloc.chats.columns import COLUMNS, CONTEXTS, chat_columns, is_chat, qa_columns
from scape_gasloc.chats.messages import REASONING
from scape_gasloc.text._names import METADATA, bare_name, without_none

_KNOWN_ROLES = ("system", "user", "assistant", "tool", "ipython")
_ROLES = {
    "human": "user",
    "developer": "system",
    **dict.fromkeys(("observation", "function"), "tool"),
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "function_call"), "assistant"),
}
# Outside its strings, what NumPy writes otherwise than Python: lists without commas, and array([...], dtype=object).
_NUMPY = re.compile(r"""("(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+')|(\}\s+)(?=\{)|array(?=\()|,\s*dtype=\w+""")


@dataclasses.dataclass(frozen=True)
class Chat:
    """Holds a chat's messages, the tools that the assistant may call, and further template variables.

    Attributes:
      is_pair: whether it was just a question and its answer, which need no template.
      written: the text that it was written in, if a tokenizer without a template should read that instead.
      unread: the record's other columns, but for those that only describe it.
    """

    messages: list[dict[str, Any]]
    tools: Any = None
    variables: dict[str, Any] = dataclasses.field(default_factory=dict)
    is_pair: bool = False
    written: str = ""
    unread: dict[str, Any] = dataclasses.field(default_factory=dict)

    def as_prompt_and_answer(self) -> tuple[str, str]:
        """Returns it as the two parts of one text, for a model that is to continue the first."""
        question, answer = "\n\n".join(x["content"] for x in self.messages[:-1]), self.messages[-1]["content"]
        are_apart = question[-1:].isspace() or answer[:1].isspace()
        return question if are_apart else f"{question}\n", answer

    def columns_missing_from(self, text: str) -> list[str]:
        """Returns the unread columns that its text does not repeat. Short values would match by chance, so they never do."""

        def is_repeated(value: Any) -> bool:
            return isinstance(value, str) and len(value.strip()) > 7 and value.strip() in text

        return [name for name, value in self.unread.items() if not is_repeated(value)]


class InvalidChat(ValueError):
    """A record cannot be read as a chat. The message says why."""


def parse_chat(name: str, record: Mapping[str, Any], as_answer: bool) -> Chat:
    """Builds a chat from the column `name` of a record, with its system prompt, tools and other columns.

    The column holds a list of turns, or with `as_answer` the answer to a question in another column. Raises InvalidChat.
    """
    # pandas writes NaN for an empty cell.
    cells = ((key, x) for key, x in record.items() if not (isinstance(x, float) and math.isnan(x)))
    # Each column is popped from `unused` when it is read, so that the rest can be reported.
    unused = {bare_name(key): x for key, x in cells if x is not None}
    value = unused.pop(bare_name(name), None)
    if as_answer:
        _, question_column = qa_columns(record)
        turns = _qa_to_turns(unused.pop(bare_name(question_column), None), value, unused)
    else:
        turns = _parse_literal(value, "the chat")
    if isinstance(turns, dict) and chat_columns(turns):  # The string was a whole record.
        unused |= turns
        turns = unused.pop(chat_columns(turns)[0])
    if not isinstance(turns, list) or not turns:
        raise InvalidChat("it has no turns")
    messages = [_normalize_turn(turn) for turn in turns]
    for key in ("system", "system_prompt"):
        if unused.get(key) and messages[0]["role"] != "system":
            messages.insert(0, _normalize_turn({"role": "system", "content": unused.pop(key)}))
    tools = _parse_literal(unused.pop("tools", None) or unused.pop("functions", None), "tools") or None
    variables = _parse_literal(unused.pop("chat_template_kwargs", None), "chat_template_kwargs") or {}
    if not isinstance(variables, dict):
        raise InvalidChat(
            f'chat_template_kwargs is {variables!r:.40}. Remove it, or write an object like {{"enable_thinking": false}}'
        )
    if isinstance(unused.get("documents"), list):
        variables["documents"] = unused.pop("documents")
    unread = {key: x for key, x in unused.items() if x not in ("", [], {}) and not METADATA.fullmatch(key)}
    roles = [x["role"] for x in messages if x["role"] != "system"]
    is_pair = as_answer and not tools and roles == ["user", "assistant"]
    # A string in an ordinary text column may only look like a chat, so its original text is kept too.
    written = value if isinstance(value, str) and not as_answer and bare_name(name) not in COLUMNS else ""
    return Chat(messages, tools, variables, is_pair, written, unread)


def _qa_to_turns(question: Any, answer: Any, unused: dict[str, Any]) -> list[Any]:
    """Converts an Alpaca or TRL question and answer to turns, popping the other columns that it uses from `unused`."""
    history = _parse_literal(unused.pop("history", None), "history") or []
    if not isinstance(history, list) or not all(isinstance(x, list) and len(x) == 2 for x in history):
        raise InvalidChat("history is no list of questions with their answers")
    turns = []
    for earlier_question, earlier_answer in history:
        turns += [{"role": "user", "content": earlier_question}]
        turns += [{"role": "assistant", "content": earlier_answer}]
    if answer in (None, ""):
        raise InvalidChat("it has no answer")
    if is_chat(answer):
        answers = _parse_literal(answer, "the answer")
    else:
        answers = [{"role": "assistant", "content": _to_text(answer)}]
    # In data of preferences, the answer may be a whole chat that repeats the question.
    if any(_normalize_turn(x)["role"] == "user" for x in answers[:2]):
        return answers
    if is_chat(question):  # The prompt is a chat itself, whose answers do not count in the loss.
        prompt = map(_normalize_turn, _parse_literal(question, "the prompt"))
        return turns + [x | {"weight": 0} if x["role"] == "assistant" else x for x in prompt] + answers
    return [*turns, {"role": "user", "content": _question_with_contexts(question, unused)}, *answers]


def _question_with_contexts(question: Any, unused: dict[str, Any]) -> str:
    """Returns a question followed by columns such as "input" and "context", which it pops from `unused`."""
    asked = "" if question is None else _to_text(question)
    for key in [key for key in CONTEXTS if unused.get(key) not in (None, "", [])]:
        context = _to_text(unused.pop(key))
        # Some data sets repeat the context in the question. A short one may be there by chance.
        if len(context) < 20 or context not in asked:
            asked = f"{asked}\n\n{context}" if asked else context
    if not asked:
        raise InvalidChat("it has no question")
    return asked


def _to_text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _parse_literal(value: Any, what: str) -> Any:
    """Parses a string as JSON or as a Python literal, which pandas writes into tables."""
    if not isinstance(value, str) or not value:
        return value
    try:
        return json.loads(value)
    except (ValueError, RecursionError) as error:
        try:
            with warnings.catch_warnings(action="ignore"):
                return ast.literal_eval(_NUMPY.sub(_as_python, value).strip())
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            raise InvalidChat(f"{what} is a string, but no JSON: {error}") from None


def _as_python(match: re.Match[str]) -> str:
    """Replaces a match of `_NUMPY`: a string stays, a missing comma is added, and the rest is dropped."""
    string, missing_comma = match.groups()
    if string:
        return string
    return "}, " if missing_comma else ""


def _normalize_turn(turn: Any) -> dict[str, Any]:
    """Returns a turn in OpenAI's format, with "role", "content" and its other keys. Raises InvalidChat."""
    if not isinstance(turn, dict):
        raise InvalidChat(f"a turn is no object, but {turn!r:.40}")
    turn = {key: value for key, value in turn.items() if value is not None}
    given_role = turn.pop("role", None) or turn.pop("from", None)
    role_name = str(given_role).strip().lower()
    content = turn.pop("content", turn.pop("value", None))  # ShareGPT has "from" and "value".
    role = _ROLES.get(role_name, role_name)
    if role not in _KNOWN_ROLES:
        unknown = f"the role {given_role!r:.40} is none of {', '.join(_KNOWN_ROLES)}"
        raise InvalidChat(unknown if given_role else "a turn has no role")
    if role_name == "function_call":  # as in ShareGPT
        turn["function_call"], content = content, None
    old_style_calls = _parse_literal(turn.pop("function_call", None), "a function_call")
    if old_style_calls:
        turn["tool_calls"] = [{"type": "function", "function": x} for x in _as_list(old_style_calls)]
    calls = _parse_literal(turn.pop("tool_calls", None), "tool_calls")
    if calls:
        turn["tool_calls"] = [*map(_normalize_tool_call, _as_list(calls))]
    if content is None and (calls or turn.keys() & REASONING):  # Such a turn needs no text.
        content = ""
    if isinstance(content, list) and all(isinstance(_part_text(x), str) for x in content):
        content, more_keys = _join_parts(content)
        turn |= more_keys
    if isinstance(content, int | float):
        content = _to_text(content)
    if content is None:
        raise InvalidChat(f"a turn of the {role} has no content")
    if not isinstance(content, str) and role not in ("tool", "ipython"):  # Templates take results as objects.
        raise InvalidChat(f"a turn of the {role} has something else than text: {content!r:.60}")
    return {"role": role, "content": content, **turn}


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _part_text(part: Any) -> Any:
    return (part.get("thinking") or part.get("text")) if isinstance(part, dict) else None


def _join_parts(parts: list[dict[str, Any]]) -> tuple[str, dict[str, Any]]:
    """Returns the text of a content like [{"type": "text", "text": "Hi"}], and the keys that its turn gets from it."""
    thoughts = [x for x in parts if x.get("type") in ("thinking", "reasoning")]
    text = "".join(_part_text(x) for x in parts if x not in thoughts)
    keys: dict[str, Any] = {"reasoning_content": "".join(map(_part_text, thoughts))} if thoughts else {}
    for part in parts:
        for key in without_none(part).keys() - {"type", "text", "thinking"}:
            keys[f"{key} of a part"] = True  # Nothing reads such a key, so it is reported.
    return text, keys


def _normalize_tool_call(call: Any) -> dict[str, Any]:
    """Returns a tool call whose arguments are an object. Raises InvalidChat."""
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict):
        raise InvalidChat(f"a tool call is no object with a name and arguments, but {call!r:.40}")
    if isinstance(function.get("arguments"), str):  # OpenAI stores a string, and templates expect an object.
        function["arguments"] = _parse_literal(function["arguments"] or "{}", "a call's arguments")
    return call
