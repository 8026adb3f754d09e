"""Decides when the strings of a Hugging Face tokenizer's special tokens are encoded as those tokens.

They are single ids, as in transformers. Only the end-of-text token in a plain document is text, so that it cannot cut it.
"""

import functools
import json
import re
from collections.abc import Collection, Mapping
from typing import Any

from scape_gasloc.chats.jinja import merge_templates
from scape_gasloc.chats.template import ChatTemplate
from scape_gasloc.data._backend import Backend

ENDS = ("<|endoftext|>", "<|end_of_text|>", "</s>", "<eos>", "<|eos|>", "[SEP]")
"""The common strings of the token that ends a document."""


def token_string(token: Any) -> Any:
    """Returns the string of a token, which a settings file may wrap into an object."""
    return token.get("content") if isinstance(token, dict) else token


class SpecialTokens:
    """Chooses the variant of a tokenizer that encodes a text.

    `file` is its tokenizer.json, and `settings` its tokenizer_config.json. A non-empty `template`
    overrides the one in there. `end` is the end-of-text string, and `origin` names the tokenizer in errors.
    """

    def __init__(self, file: str, settings: Mapping[str, Any], template: str, end: str, origin: str):
        self._file, self._settings, self._end, self._origin = file, settings, end, origin
        self._template = template or settings.get("chat_template")
        added = ()
        if not settings.get("split_special_tokens"):
            added = json.loads(file).get("added_tokens") or ()
        self._all = {token["content"] for token in added if token["special"]}
        # Matches any special token but the end of text. Without any, "(?!)" matches nothing.
        self._others = re.compile("|".join(map(re.escape, self._all - {end})) or "(?!)")

    def tokenizer_for(self, text: str, is_prompt: bool) -> Backend | None:
        """Returns the tokenizer variant that parses the special tokens in `text`, or None if it has none."""
        if self._end in text and (is_prompt or self._is_chat(text)):
            return self.full_tokenizer
        return self._tokenizer_without_eos if self._others.search(text) else None

    def spells_end(self, text: str) -> bool:
        """Returns whether a document contains the end-of-text string as plain text."""
        return self._end in text and not self._is_chat(text)

    def _is_chat(self, text: str) -> bool:
        """Returns whether a document is a rendered chat, whose turns may end with the end-of-text token."""
        if self._end not in ENDS and self._others.search(text):  # such as <|im_start|> and <|im_end|>
            return True
        template = self.template
        return template is not None and bool(template.turn_separator) and template.turn_separator in text

    @functools.cached_property
    def template(self) -> ChatTemplate | None:
        """The chat template, with the special tokens as its variables, or None if the tokenizer has none."""
        source = self._template
        if isinstance(source, list):  # Several templates come with names.
            by_name = {entry["name"]: entry["template"] for entry in source}
            source = by_name.get("default")
            if source and "tool_use" in by_name:
                source = merge_templates(source, by_name["tool_use"])
        named = {key: token_string(value) for key, value in self._settings.items() if key.endswith("_token")}
        names = {"eos_token": self._end} | {key: x for key, x in named.items() if isinstance(x, str)}
        return ChatTemplate(source, names, self._all, self._origin) if source else None

    @functools.cached_property
    def full_tokenizer(self) -> Backend:
        """Returns the tokenizer that parses all special tokens, as in transformers."""
        return self._tokenizer_with_special(self._all)

    @functools.cached_property
    def _tokenizer_without_eos(self) -> Backend:
        return self._tokenizer_with_special(self._all - {self._end})

    def _tokenizer_with_special(self, special: Collection[str]) -> Backend:
        """Returns a tokenizer that encodes the strings in `special` as single tokens.

        `Backend` reads tokens that are marked as special as plain text, so this removes the mark from these.
        """
        content = json.loads(self._file)
        for token in content.get("added_tokens") or ():
            if token["content"] in special:
                token["special"] = False
        return Backend(json.dumps(content))
