"""Loads Hugging Face tokenizers from a folder, a file or the hub, or trains one. It needs the extra `data`.

A tokenizer keeps the bytes of its files, so that saving one gives the files that were loaded. Its name contains a digest of
them. Code that comes with a tokenizer is never run.
"""

import functools
import hashlib
import itertools
import json
import math
import pathlib
import re
from collections.abc import Iterable, Mapping
from typing import Any

import numpy as np
from numpy.typing import ArrayLike, NDArray

from scape_gasloc._shell_commands import import_extra
from scape_gasloc.chats.jinja import merge_templates
from scape_gasloc.chats.template import ChatTemplate
from scape_gasloc.data import _hub
from scape_gasloc.data._backend import Backend, Span, import_tokenizers
from scape_gasloc.data._hub import TEMPLATE, TOOL_USE
from scape_gasloc.data._lost_text import LostText
from scape_gasloc.data._special_tokens import ENDS, SpecialTokens, token_string
from scape_gasloc.data._tiktoken_bpe import (
    GPT2_PATTERN,
    ByteLevelEncoder,
    byte_characters,
    byte_level_encoder,
)
from scape_gasloc.data.token_file import check_ids, one_sequence, token_dtype

FILE, CONFIG = "tokenizer.json", "tokenizer_config.json"
SIDECARS = (CONFIG, "special_tokens_map.json")
NAME_KEY = "scape_gasloc_tokenizer_name"
"""A key of an exported tokenizer_config.json: the digest of the changed tokenizer -> the name that it had before."""
# The two files of a GPT-2 tokenizer by their names at OpenAI (which tiktoken fetches) and at Hugging Face.
_PAIRS = (("vocab.json", "merges.txt"), ("encoder.json", "vocab.bpe"))
_LONG_WORD, _LONG_SPACE = re.compile(r"\S{1000}"), re.compile(r"\s{1000,}")


def replace_surrogates(text: str) -> str:
    """Joins surrogate pairs and turns lone surrogates into U+FFFD, so that the text can be written as UTF-8.

    Strings parsed from JSON escapes may hold lone surrogates, for which `str.encode("utf-8")` raises.
    """
    try:
        text.encode("utf-8")
    except UnicodeEncodeError:
        return text.encode("utf-16-le", "surrogatepass").decode("utf-16-le", "replace")
    return text


class FastTokenizer:
    """Wraps a Hugging Face tokenizer, given its files' contents by name. Special tokens parse as in transformers."""

    def __init__(self, files: Mapping[str, bytes], source: str):
        self._files, self._source = dict(files), source
        text = self._files[FILE].decode("utf-8", "replace")
        self._backend = _parse_tokenizer_json(text, source)
        self._tokenizer = self._backend.tokenizer
        # Ids may have gaps, and all must be below the size.
        vocabulary = self.vocabulary
        self.vocab_size = max(vocabulary.values(), default=-1) + 1
        end = _end_of_text(self._files, vocabulary, source)
        self.end, self.end_of_text = end, vocabulary[end]
        self._dtype = token_dtype(self.vocab_size)
        kind = str(json.loads(text)["model"].get("type") or "bpe").lower()
        checksum = digest(self._files[FILE], end)
        # An export changes the file but not the ids, so the tokenizer keeps its name.
        name_before_export = json.loads(self._files.get(CONFIG, b"{}")).get(NAME_KEY) or {}
        self.name = str(name_before_export.get(checksum) or f"{kind}-{self.vocab_size}-{checksum}")
        self._files.setdefault(CONFIG, config_of(end))
        settings: dict[str, Any] = {}
        for sidecar in reversed(SIDECARS):  # tokenizer_config.json comes last, and overrides the others.
            settings |= json.loads(self._files.get(sidecar, b"{}")).items()
        template = _decode_template(self._files.get(TEMPLATE, b""))
        self._special = SpecialTokens(text, settings, template, end, source)

    def __repr__(self) -> str:
        return f"FastTokenizer({self.name}, from {self._source})"

    def __reduce__(self) -> tuple[Any, ...]:
        return FastTokenizer, (self._files, self._source)

    @property
    def vocabulary(self) -> dict[str, int]:
        return self._tokenizer.get_vocab(with_added_tokens=True)

    @property
    def model(self) -> dict[str, Any]:
        """Returns the "model" section of tokenizer.json."""
        return json.loads(self._files[FILE])["model"]

    @property
    def template(self) -> ChatTemplate | None:
        """Returns the chat template, if the tokenizer has one."""
        return self._special.template

    @property
    def unknown(self) -> int | None:
        """Returns the id of the unknown token, if there is one."""
        return self._lost_text.unknown

    @functools.cached_property
    def _lost_text(self) -> LostText:
        return LostText(self._backend, self.model)

    @functools.cached_property
    def _byte_level(self) -> ByteLevelEncoder | None:
        if self._backend.is_compiled:  # which is as fast
            return None
        return byte_level_encoder(self._tokenizer, self._files[FILE].decode("utf-8", "replace"), self._dtype)

    @property
    def is_fast(self) -> bool:
        """Returns whether tiktoken does the encoding, which requires byte-level BPE as in GPT-2 and Llama 3."""
        return self._byte_level is not None

    @property
    def beginning(self) -> tuple[int, ...]:
        """Returns the BOS tokens that transformers prepends to a text."""
        config = json.loads(self._files[CONFIG])
        if config.get("add_bos_token") is not None:  # It overrides tokenizer.json.
            id = self._tokenizer.token_to_id(str(token_string(config.get("bos_token"))))
            return (id,) if config["add_bos_token"] and id is not None else ()
        plain, with_special = self._backend.encode("a"), self._backend.encode("a", add_special_tokens=True)
        # Whatever stands before the first token of a sample text was prepended.
        return tuple(itertools.takewhile(lambda id: id not in plain[:1], with_special.tolist()))

    def encode(self, text: str, *, special_tokens: bool = False) -> NDArray[np.unsignedinteger]:
        """Returns the ids of `text`, without an end-of-text token.

        Args:
          text: the text. Lone surrogates in it become U+FFFD.
          special_tokens: whether the string of the end-of-text token stands for that token too, as in a prompt. Otherwise
            it is text, so that it cannot cut a document, unless the text is a chat.
        """
        text = replace_surrogates(text)
        with_special = self._special.tokenizer_for(text, special_tokens)
        if with_special is not None:
            return with_special.encode(text).astype(self._dtype)
        # tiktoken is faster, where it can be used.
        ids = self._byte_level.encode(text) if self._byte_level else None
        return self._backend.encode(text).astype(self._dtype) if ids is None else ids

    def spells_end(self, text: str) -> bool:
        """Returns whether this document contains the end-of-text string and `encode` treats it as plain text."""
        return self._special.spells_end(text)

    def encode_spans(self, text: str, spans: Iterable[Span]) -> tuple[NDArray[Any], NDArray[np.bool_]]:
        """Returns the ids of a text with special tokens, and for each whether it reaches into one of the spans."""
        ids, inside = self._special.full_tokenizer.encode_spans(text, spans)
        return ids.astype(self._dtype), inside

    def lost_bytes(self, text: str, ids: NDArray[np.integer]) -> int:
        """Returns the bytes of `text` for which the tokenizer has no token, given its `ids`."""
        return 0 if self.is_fast else self._lost_text(text, ids)

    def decode(self, ids: ArrayLike, *, special_tokens: bool = False) -> str:
        """Returns the text of `ids`, with the strings of special tokens only if `special_tokens` is true."""
        array = one_sequence(ids)
        if array.size == 0:
            return ""
        check_ids(array, self.vocab_size, 0, f"tokenizer {self.name!r}")
        return self._backend.decode(array, special_tokens)

    def save(self, folder: str | pathlib.Path) -> None:
        """Writes the files that `transformers.AutoTokenizer.from_pretrained(folder)` and `get_tokenizer` read."""
        folder = pathlib.Path(folder)
        folder.mkdir(parents=True, exist_ok=True)
        for name, data in self._files.items():
            (folder / name).write_bytes(data)


def with_special_tokens(tokenizer: object) -> dict[str, bool]:
    """Returns the arguments by which `encode` and `decode` keep all special tokens. Other tokenizers take none."""
    return {"special_tokens": True} if isinstance(tokenizer, FastTokenizer) else {}


def digest(file: bytes, end: str) -> str:
    """Returns a checksum of a tokenizer.json and the string of the token that ends documents."""
    return hashlib.blake2b(file + b"\0" + end.encode(), digest_size=8).hexdigest()


def _parse_tokenizer_json(text: str, source: str) -> Backend:
    try:
        return Backend(text)
    except ImportError:
        raise
    except Exception as error:  # the library raises plain Exception
        raise ValueError(
            f"{source} must hold the tokenizer.json of a fast tokenizer, but reading it failed: {error}. Save it again "
            "with transformers' save_pretrained."
        ) from error


def _end_of_text(files: Mapping[str, bytes], vocabulary: Mapping[str, int], source: str) -> str:
    """Returns the string of the token that ends a document: the one that the files name, or the first common one."""
    for name in SIDECARS:
        try:
            end = token_string(json.loads(files.get(name, b"{}")).get("eos_token"))
        except (ValueError, AttributeError) as error:
            raise ValueError(f"{name} of {source} is not a JSON object. Save the tokenizer again.") from error
        if end is not None:
            if end not in vocabulary:
                raise ValueError(
                    f"the end-of-text token {end!r}, which {name} of {source} names, is not in the vocabulary. The files "
                    "come from two tokenizers: take all from the same one."
                )
            return end
    for token in ENDS:
        if token in vocabulary:
            return token
    raise ValueError(
        f'the tokenizer {source} has no token that ends a document, such as {", ".join(ENDS)}. Name it as "eos_token" in '
        f"a {CONFIG} next to it."
    )


def config_of(end: str, **more: Any) -> bytes:
    """Returns a tokenizer_config.json for transformers."""
    settings = {
        "tokenizer_class": "PreTrainedTokenizerFast",
        "eos_token": end,
        "clean_up_tokenization_spaces": False,
        **more,
    }
    return (json.dumps(settings, indent=1, ensure_ascii=False) + "\n").encode()


def load(path: pathlib.Path) -> FastTokenizer:
    """Loads the tokenizer of a folder, or of a tokenizer.json and the settings next to it."""
    folder = path if path.is_dir() else path.parent
    settings = {x: (folder / x).read_bytes() for x in (*SIDECARS, TEMPLATE) if (folder / x).is_file()}
    if TEMPLATE in settings and (folder / TOOL_USE).is_file():
        settings[TEMPLATE] = _merge_template_files(settings[TEMPLATE], (folder / TOOL_USE).read_bytes())
    file = folder / FILE if path.is_dir() else path
    if file.is_file():
        return FastTokenizer({FILE: file.read_bytes()} | settings, str(file))
    for vocabulary, merges in _PAIRS:
        if (folder / vocabulary).is_file() and (folder / merges).is_file():
            text = _json_from_vocab_and_merges(folder / vocabulary, folder / merges)
            return FastTokenizer({FILE: text.encode()} | settings, str(folder))
    raise ValueError(
        f"there is no tokenizer in {folder}: it has neither {FILE} nor vocab.json and merges.txt. Save a fast "
        "tokenizer there with transformers' save_pretrained."
    )


def _merge_template_files(*templates: bytes) -> bytes:
    """Merges the default and tool-use chat templates, so that only one file has to be stored."""
    return merge_templates(*map(_decode_template, templates)).encode()


def _decode_template(file: bytes) -> str:
    return file.decode("utf-8-sig", "replace").replace("\r\n", "\n")


def from_hub(name: str) -> FastTokenizer:
    """Loads the tokenizer of a model on the hub, or in the hub's cache on this machine."""
    import_tokenizers()
    from huggingface_hub import hf_hub_download  # which tokenizers itself needs

    files: dict[str, bytes] = {}
    # In this order, the cache never holds the tokenizer without its settings.
    for file in (*SIDECARS, TEMPLATE, TOOL_USE, FILE):
        if file == TOOL_USE and TEMPLATE not in files:
            continue
        try:
            files[file] = pathlib.Path(hf_hub_download(name, file)).read_bytes()
        except Exception as error:  # No network, no such model, no permission and no cache have a class each.
            cause = _hub.describe_error(error)
            if file == FILE or not (cause == "HTTP status 404" or _hub.is_known_to_lack(name, file)):
                # The other files are optional, but only if it is certain that the model has none.
                raise ValueError(
                    f"the file {file} of the tokenizer {name!r} could not be fetched from the hub or its cache: {cause}. "
                    f"{_hub.ADVICE}"
                ) from error
    if TOOL_USE in files:
        files[TEMPLATE] = _merge_template_files(files[TEMPLATE], files.pop(TOOL_USE))
    return FastTokenizer(files, name)


def train(texts: Iterable[str], vocab_size: int) -> FastTokenizer:
    """Trains a byte-level BPE tokenizer like GPT-2's. Its ids are <|endoftext|>, then the 256 bytes, then the learned
    tokens.
    """
    import_tokenizers()  # A missing one should not show only after the training.
    trainer = import_extra("rustbpe", "data", "new tokenizers").Tokenizer()
    if not 257 <= vocab_size <= 2**20:
        raise ValueError(
            f"a trained vocabulary must have 257 (bytes and end of text) to 2**20 ids, got {vocab_size}. Use 32000."
        )
    # Long words are cut and long runs of blanks shortened, since the time for a word grows with the square of its length.
    short_words = (_LONG_SPACE.sub("\n", _LONG_WORD.sub(r"\g<0>\n", text)) for text in texts)
    # The end-of-text token is added below, and the first 256 ranks are the bytes.
    trainer.train_from_iterator(short_words, vocab_size - 1, buffer_size=256, pattern=GPT2_PATTERN)
    character_of_byte = byte_characters()
    learned = [
        "".join(map(character_of_byte.__getitem__, token)) for token, _ in trainer.get_mergeable_ranks()[256:]
    ]
    vocabulary = {
        token: id for id, token in enumerate([ENDS[0], *sorted(character_of_byte.values()), *learned])
    }
    merges = [_last_merge(token, vocabulary) for token in learned]
    return FastTokenizer({FILE: byte_level_json(vocabulary, merges).encode()}, "training")


def _last_merge(token: str, ranks: Mapping[str, int]) -> list[str]:
    """Returns the two parts that BPE merges last to make `token`, by replaying the merges from its single characters."""
    parts = list(token)
    while len(parts) > 2:  # As BPE does, it merges the pair of the lowest rank.
        pair_ranks = [ranks.get(left + right, math.inf) for left, right in itertools.pairwise(parts)]
        at = pair_ranks.index(min(pair_ranks))
        parts[at : at + 2] = [parts[at] + parts[at + 1]]
    return parts


def _json_from_vocab_and_merges(vocabulary: pathlib.Path, merges: pathlib.Path) -> str:
    try:
        ids, lines = dict(json.loads(vocabulary.read_bytes())), merges.read_text("utf-8").splitlines()
        pairs = [line.split(" ") for line in lines if not line.startswith("#version")]
        return byte_level_json(dict(sorted(ids.items(), key=lambda x: x[1])), pairs)
    except (ValueError, TypeError) as error:
        raise ValueError(
            f"{vocabulary} and {merges} cannot be read as a GPT-2 tokenizer: {error}. Download both again."
        ) from error


def byte_level_json(vocabulary: Mapping[str, int], merges: list[list[str]], splits: bool = True) -> str:
    """Returns the text of a tokenizer.json for a byte-level BPE like GPT-2's. With `splits`, text is first split into
    words.

    The text must stay byte for byte what `tokenizers` 0.23 writes, since its digest is part of the tokenizer's name.
    """
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    byte_level = {"type": "ByteLevel", "add_prefix_space": False, "trim_offsets": True, "use_regex": splits}
    unset = dict.fromkeys(("dropout", "unk_token", "continuing_subword_prefix", "end_of_word_suffix"))
    off = dict.fromkeys(("fuse_unk", "byte_fallback", "ignore_merges"), False)
    content = {
        "version": "1.0",
        "truncation": None,
        "padding": None,
        "added_tokens": [{"id": vocabulary.get(ENDS[0], len(vocabulary)), "content": ENDS[0], **flags}],
        "normalizer": None,
        "pre_tokenizer": byte_level,
        "post_processor": None,
        "decoder": byte_level | {"add_prefix_space": True},
        "model": {"type": "BPE", **unset, **off, "vocab": vocabulary, "merges": merges},
    }
    return json.dumps(content, ensure_ascii=False, separators=(",", ":"))
