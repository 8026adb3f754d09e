"""Tokenizes a chat, and marks the tokens that count in the loss."""

import dataclasses
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from scape_gasloc.chats.faults import LOST, NO_ANSWER, UNFIT
from scape_gasloc.chats.jinja import ChatRejected
from scape_gasloc.chats.template import ChatTemplate
from scape_gasloc.chats.turns import Chat
from scape_gasloc.data._fast_tokenizer import FastTokenizer, replace_surrogates
from scape_gasloc.data.tokenizer import Tokenizer

Note = Callable[[str, str], Any]  # takes one of the `faults`, and what follows the chat's place in a message


class EncodedChat(NamedTuple):
    """Holds a chat's text and ids, and whether each id, and the end-of-text token after them, is a target."""

    text: str
    ids: NDArray[np.integer]
    counted: NDArray[np.bool_]


def encode_chat(
    chat: Chat, tokenizer: Tokenizer, first: NDArray[np.integer], note: Note
) -> EncodedChat | None:
    """Tokenizes a chat, or notes why it is unusable and returns None. Without a template it begins with the ids `first`."""
    if isinstance(tokenizer, FastTokenizer):
        template = tokenizer.template
        if template and not _is_formatted(chat, template):
            return _encode_with_template(chat, tokenizer, template, note)
    return _encode_prompt_and_answer(chat, tokenizer, first)


def _is_formatted(chat: Chat, template: ChatTemplate) -> bool:
    """Returns whether a question has the template's turn separator already, so that it must not be wrapped again."""
    separator = template.turn_separator if chat.is_pair else ""
    return bool(separator) and separator in chat.messages[-2]["content"]


def _encode_with_template(
    chat: Chat, tokenizer: FastTokenizer, template: ChatTemplate, note: Note
) -> EncodedChat | None:
    """Renders and tokenizes a chat. Returns None if the template drops a turn or no token counts; `note` hears why."""
    *before, last = chat.messages
    # A plain answer may end with the end marker, which the template would add a second time.
    answer = last["content"].rstrip() if chat.is_pair else ""
    if answer.endswith(tokenizer.end):
        last = last | {"content": answer.removesuffix(tokenizer.end)}
        chat = dataclasses.replace(chat, messages=[*before, last])
    try:
        text, answers = template.render_with_spans(chat.messages, chat.tools, chat.variables)
        lost = dict(template.find_dropped(chat.messages, chat.tools, chat.variables))
        if "turn" in lost:
            raise ChatRejected(f"it leaves out {lost['turn']}")
    except ChatRejected as error:
        note(UNFIT, f": {str(error)[:80]}")
        return None
    text = replace_surrogates(text)
    ids, counted = tokenizer.encode_spans(text, answers)
    if not counted.any():
        note(NO_ANSWER, "")
        return None
    for kind, example in lost.items():
        note(LOST[kind], f": {example!r}")
    # An end-of-text token will follow the ids. It counts in the loss if the chat ends with an answer that no special
    # token has closed, since the model could not learn to stop otherwise.
    ends_in_special_token = tokenizer.decode(ids[counted][-1:]) == ""  # which decodes to nothing
    answer_is_last = not text[answers[-1][1] :].strip()
    return EncodedChat(text, ids, np.append(counted, answer_is_last and not ends_in_special_token))


def _encode_prompt_and_answer(chat: Chat, tokenizer: Tokenizer, bos: NDArray[np.integer]) -> EncodedChat:
    """Tokenizes a question and its answer without a template. The loss counts the answer and the end token."""
    question, answer = map(replace_surrogates, chat.as_prompt_and_answer())
    text = question + answer
    if isinstance(tokenizer, FastTokenizer):
        if text.rstrip().endswith(tokenizer.end):  # Its token follows anyway.
            text = text.rstrip().removesuffix(tokenizer.end)
        ids, counted = tokenizer.encode_spans(text, [(len(question), len(text))])
    else:
        question_ids = tokenizer.encode(question)
        ids = np.concatenate([question_ids, tokenizer.encode(answer)])
        counted = np.arange(len(ids)) >= len(question_ids)
    if not np.array_equal(ids[: bos.size], bos):
        ids, counted = np.concatenate([bos, ids]), np.concatenate([np.zeros(bos.size, bool), counted])
    return EncodedChat(text, ids, np.append(counted, True))


def end_of_answer(tokenizer: Tokenizer) -> int:
    """Returns the token that ends an assistant's turn."""
    if not isinstance(tokenizer, FastTokenizer) or tokenizer.template is None:
        return tokenizer.end_of_text
    chat = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    try:
        ids, counted = tokenizer.encode_spans(*tokenizer.template.render_with_spans(chat))
    except ChatRejected:
        return tokenizer.end_of_text
    special = [id for id in ids[counted].tolist() if not tokenizer.decode([id])]  # These decode to nothing.
    return special[-1] if special else tokenizer.end_of_text
