"""Finds chats in records: lists of turns as OpenAI and ShareGPT have them, or a question and its answer in two columns."""

import ast
import dataclasses
import json
import math
import re
import warnings
from collections.abc import Iterable, Mapping
from typing import Any

from scape_gasloc.data._turns import REASONING

COLUMNS = ("messages", "conversations", "conversation")
"""Where a chat is looked for, in a record that lacks the default column."""
DEFAULT_COLUMN = "text"
_QUESTIONS = ("instruction", "prompt", "question", "query", "problem", "input")
ANSWERS = ("output", "completion", "response", "answer", "solution", "chosen")
"""A record without a chat may have one of these columns, and one for the question."""
_CONTEXTS = (*_QUESTIONS, "context")
BESIDE = ("system", "system_prompt", "tools", "functions", "history", "documents", "chat_template_kwargs")
"""Further columns that belong to a chat."""
_KNOWN_ROLES = ("system", "user", "assistant", "tool", "ipython")
_KEYS = (("role", "content"), ("from", "value"))
_ROLES = {
    "human": "user",
    "developer": "system",
    **dict.fromkeys(("observation", "function"), "tool"),
    **dict.fromkeys(("gpt", "chatgpt", "bing", "bard", "bot", "model", "function_call"), "assistant"),
}
_WRITTEN = re.compile(r"""\s*(\{\s*["'](%s)["']\s*:\s*)?\[\s*\{\s*["']\w+["']\s*:""" % "|".join(COLUMNS))  # noqa: UP031
_SPEAKER = re.compile(r"""["'](role|from)["']\s*:""")
# Columns that evidently only describe a record. Any other that is not read is reported.
_ABOUT = re.compile(
    r"(.*[_ ])?(u?u?id|idx|index|source|dataset|subset|split|category|topic|type|lang|language|url|license|model|date)"
    r"|unnamed.*|meta.*|__.*|"
)
# Outside its strings, what NumPy writes otherwise than Python: lists without commas, and array([...], dtype=object).
_OF_NUMPY = re.compile(r"""("(?:[^"\\]|\\.)*+"|'(?:[^'\\]|\\.)*+')|(\}\s+)(?=\{)|array(?=\()|,\s*dtype=\w+""")
ADVICE = (
    "Use --column {} if that has whole documents or chats. For questions and their answers, call the two columns prompt "
    "and completion."
)


@dataclasses.dataclass(frozen=True)
class Chat:
    """Messages as chat templates take them, the tools that the assistant may call, and further variables of a template.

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


class Broken(ValueError):
    """Says why a record is no chat that can be read."""


class Record(bytes):
    """A row of a table that is a record in JSON, and no text. Its first key has the chat or the answer."""


def record_of(row: Mapping[str, Any]) -> Record:
    def written(value: Any) -> str:
        return value.decode("utf-8", "replace") if isinstance(value, bytes) else str(value)

    return Record(json.dumps(row, default=written, ensure_ascii=False).encode("utf-8", "surrogateescape"))


def bare_name(name: Any) -> str:
    """Returns the name of a column without letter case and what stands around it."""
    return str(name).strip("\ufeff\u200b \t\r\n\xa0\"'").casefold()


def is_message(keys: Any) -> bool:
    """Whether an object with these keys is a message."""
    return any(role in keys and content in keys for role, content in _KEYS)


def is_chat(value: Any) -> bool:
    """Whether it is a list of turns, or a string that begins like one."""
    if isinstance(value, str):
        return bool(_WRITTEN.match(value) and _SPEAKER.search(value))
    return isinstance(value, list) and any(isinstance(x, dict) and is_message(x) for x in value)


def columns_of(names: Iterable[str]) -> list[str]:
    """Returns those that make a chat: its own column, or that of the answer and then that of the question; or none."""
    by_name = {bare_name(name): name for name in names}
    chat, answer, question = (
        [by_name[x] for x in known if x in by_name][:1] for known in (COLUMNS, ANSWERS, _QUESTIONS)
    )
    return chat or (answer + question if answer and question else [])


def pair_of(names: Iterable[str]) -> list[str]:
    """Returns the columns of the answer and of the question, or none."""
    return columns_of(x for x in names if bare_name(x) not in COLUMNS)


def may_be_whole(name: str) -> bool:
    """Whether a column of this name may have documents, and not just a part of an exchange."""
    bare = bare_name(name)
    return bare not in (*_CONTEXTS, *ANSWERS[:-1], *BESIDE, "rejected") and not _ABOUT.fullmatch(bare)


def chat_column(record: Mapping[str, Any], column: str) -> str | None:
    """Returns where a record has a chat or an answer, unless the user asked for another column."""
    if column != DEFAULT_COLUMN:
        return None
    usable = (
        key
        for key, x in record.items()
        if is_chat(x) or (bare_name(key) not in COLUMNS and not isinstance(x, dict | list))
    )
    return next(iter(columns_of(usable)), None)


def chat_of(name: str, record: Mapping[str, Any], as_answer: bool) -> Chat:
    """Returns the chat that is in this column of a record, or whose answer is. Raises Broken."""
    # pandas writes NaN for an empty cell.
    left = {
        bare_name(key): x
        for key, x in record.items()
        if x is not None and not (isinstance(x, float) and math.isnan(x))
    }
    value = left.pop(bare_name(name), None)
    if as_answer:
        turns = _of_pair(left.pop(bare_name(pair_of(record)[1]), None), value, left)
    else:
        turns = _parsed(value, "the chat")
    if isinstance(turns, dict) and columns_of(turns):  # The string was a whole record.
        left |= turns
        turns = left.pop(columns_of(turns)[0])
    if not isinstance(turns, list) or not turns:
        raise Broken("it has no turns")
    messages = [_message(turn) for turn in turns]
    for key in ("system", "system_prompt"):
        if left.get(key) and messages[0]["role"] != "system":
            messages.insert(0, _message({"role": "system", "content": left.pop(key)}))
    tools = _parsed(left.pop("tools", None) or left.pop("functions", None), "tools") or None
    variables = _parsed(left.pop("chat_template_kwargs", None), "chat_template_kwargs") or {}
    if not isinstance(variables, dict):
        raise Broken("chat_template_kwargs is no object")
    if isinstance(left.get("documents"), list):
        variables["documents"] = left.pop("documents")
    unread = {key: x for key, x in left.items() if x not in ("", [], {}) and not _ABOUT.fullmatch(key)}
    roles = [x["role"] for x in messages if x["role"] != "system"]
    is_pair = as_answer and not tools and roles == ["user", "assistant"]
    written = value if isinstance(value, str) and not as_answer and bare_name(name) not in COLUMNS else ""
    return Chat(messages, tools, variables, is_pair, written, unread)


def _of_pair(question: Any, answer: Any, left: dict[str, Any]) -> list[Any]:
    """The turns of Alpaca's records and TRL's. It takes what else it reads out of `left`."""
    earlier = _parsed(left.pop("history", None), "history") or []
    if not isinstance(earlier, list) or not all(isinstance(x, list) and len(x) == 2 for x in earlier):
        raise Broken("history is no list of questions with their answers")
    turns = []
    for earlier_question, earlier_answer in earlier:
        turns += [{"role": "user", "content": earlier_question}]
        turns += [{"role": "assistant", "content": earlier_answer}]
    if answer in (None, ""):
        raise Broken("it has no answer")
    if is_chat(answer):
        answers = _parsed(answer, "the answer")
    else:
        answers = [{"role": "assistant", "content": _text(answer)}]
    # Data of preferences repeat the question there.
    if any(_message(x)["role"] == "user" for x in answers[:2]):
        return answers
    if is_chat(question):  # Only the completion is learned.
        given = map(_message, _parsed(question, "the prompt"))
        return turns + [x | {"weight": 0} if x["role"] == "assistant" else x for x in given] + answers
    asked = "" if question is None else _text(question)
    for more in (_text(left.pop(key)) for key in _CONTEXTS if left.get(key) not in (None, "", [])):
        asked += "\n\n" * bool(asked) + more if len(more) < 20 or more not in asked else ""
    if not asked:
        raise Broken("it has no question")
    return [*turns, {"role": "user", "content": asked}, *answers]


def _text(value: Any) -> str:
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def _parsed(value: Any, what: str) -> Any:
    """Returns what a string holds: JSON, or Python's own notation, which pandas writes into tables."""
    if not isinstance(value, str) or not value:
        return value
    try:
        return json.loads(value)
    except (ValueError, RecursionError) as error:
        try:
            with warnings.catch_warnings(action="ignore"):
                return ast.literal_eval(_OF_NUMPY.sub(lambda x: x[1] or "}, " * bool(x[2]), value).strip())
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            raise Broken(f"{what} is a string, but no JSON: {error}") from None


def without_none(value: Any) -> Any:
    """Removes the keys that an object has only because a table gives all rows the same."""
    if isinstance(value, dict):
        return {key: without_none(x) for key, x in value.items() if x is not None}
    return [*map(without_none, value)] if isinstance(value, list) else value


def _message(turn: Any) -> dict[str, Any]:
    if not isinstance(turn, dict):
        raise Broken(f"a turn is no object, but {turn!r:.40}")
    turn = {key: value for key, value in turn.items() if value is not None}
    given = turn.pop("role", None) or turn.pop("from", None)
    name, content = str(given).strip().lower(), turn.pop("content", turn.pop("value", None))
    if (role := _ROLES.get(name, name)) not in _KNOWN_ROLES:
        raise Broken(
            f"the role {given!r:.40} is none of {', '.join(_KNOWN_ROLES)}" if given else "a turn has no role"
        )
    if name == "function_call":  # as in ShareGPT
        turn["function_call"], content = content, None
    if calls := _parsed(turn.pop("function_call", None), "a function_call"):
        turn["tool_calls"] = [
            {"type": "function", "function": x} for x in (calls if isinstance(calls, list) else [calls])
        ]
    if calls := _parsed(turn.pop("tool_calls", None), "tool_calls"):
        turn["tool_calls"] = [*map(_call, calls if isinstance(calls, list) else [calls])]
    if content is None and (calls or turn.keys() & REASONING):
        content = ""
    if isinstance(content, list) and all(
        isinstance(x, dict) and isinstance(_text_of(x), str) for x in content
    ):
        if thoughts := [x for x in content if x.get("type") in ("thinking", "reasoning")]:
            turn["reasoning_content"] = "".join(map(_text_of, thoughts))
        # Nothing reads these keys, so they are reported.
        turn |= {
            f"{key} of a part": True
            for x in content
            for key in without_none(x).keys() - {"type", "text", "thinking"}
        }
        content = "".join(_text_of(x) for x in content if x not in thoughts)
    if isinstance(content, int | float):
        content = _text(content)
    if content is None:
        raise Broken(f"a turn of the {role} has no content")
    if not isinstance(content, str) and role not in ("tool", "ipython"):  # Templates take results as objects.
        raise Broken(f"a turn of the {role} has something else than text: {content!r:.60}")
    return {"role": role, "content": content, **turn}


def _text_of(part: dict[str, Any]) -> Any:
    return part.get("thinking") or part.get("text")


def _call(call: Any) -> dict[str, Any]:
    function = call.get("function", call) if isinstance(call, dict) else None
    if not isinstance(function, dict):
        raise Broken(f"a tool call is no object with a name and arguments, but {call!r:.40}")
    if isinstance(function.get("arguments"), str):  # OpenAI stores a string, and templates expect an object.
        function["arguments"] = _parsed(function["arguments"] or "{}", "a call's arguments")
    return call
