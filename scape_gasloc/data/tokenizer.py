"""Provides the built-in byte tokenizer, and `get_tokenizer` to load any other.

Any object with the members of `Tokenizer` can be used. Token files record its name, so that they are not read with another.
"""

import dataclasses
import json
import os
import pathlib
from typing import Protocol

import numpy as np
from numpy.typing import ArrayLike, NDArray

from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import place
from scape_gasloc.data import _fast_tokenizer
from scape_gasloc.data._downloads import cached_copy, is_of_tokenizer, local_tokens_folder
from scape_gasloc.data._fast_tokenizer import CONFIG, FILE, byte_level_json, config_of, replace_surrogates
from scape_gasloc.data._hub import is_hub_name
from scape_gasloc.data._tiktoken_bpe import byte_characters
from scape_gasloc.data.token_file import one_sequence, open_tokens

KEPT_FOLDER = "tokenizer"
"""The folder inside a run's folder that holds its tokenizer."""
_MARKER = "scape_gasloc_tokenizer"
"""The key of tokenizer_config.json that marks the files of `ByteTokenizer.save`."""


class Tokenizer(Protocol):
    """Defines the interface of a tokenizer."""

    @property
    def name(self) -> str: ...

    @property
    def vocab_size(self) -> int: ...

    @property
    def end_of_text(self) -> int: ...

    def encode(self, text: str) -> NDArray[np.integer]: ...

    def decode(self, ids: ArrayLike) -> str: ...

    def save(self, folder: str | pathlib.Path) -> None: ...


@dataclasses.dataclass(frozen=True)
class ByteTokenizer:
    """Tokens 0-255 are the bytes of the UTF-8 text, token 256 ends a document.

    >>> ByteTokenizer().encode("né").tolist()
    [110, 195, 169]
    """

    name: str = "byte"
    vocab_size: int = 257
    end_of_text: int = 256

    def encode(self, text: str) -> NDArray[np.uint16]:
        """Returns the ids of `text`, without an end-of-text token."""
        data = replace_surrogates(text).encode("utf-8")
        return np.frombuffer(data, np.uint8).astype(np.uint16)

    def decode(self, ids: ArrayLike) -> str:
        """Returns the text of `ids`. Bytes that are not UTF-8 become U+FFFD, and token 256 is left out.

        Bytes before and after a token 256 are never joined to one character.
        """
        array = one_sequence(ids)
        if array.size == 0:
            return ""
        wrong = np.flatnonzero((array < 0) | (array > self.end_of_text))
        if wrong.size:
            raise ValueError(
                f"ids of the byte tokenizer are in [0, {self.end_of_text}], got {array[wrong[0]]} at "
                f"position {wrong[0]}. Decode with the tokenizer that made these ids."
            )
        documents = np.split(array, np.flatnonzero(array == self.end_of_text))
        # Every document after the first starts with the token 256 at which the array was split.
        documents = [documents[0], *(ids[1:] for ids in documents[1:])]
        return "".join(x.astype(np.uint8).tobytes().decode("utf-8", "replace") for x in documents)

    def save(self, folder: str | pathlib.Path) -> None:
        """Writes a tokenizer.json with the same ids, which `transformers.AutoTokenizer.from_pretrained(folder)` reads."""
        end = "<|endoftext|>"
        vocabulary = {character: byte for byte, character in sorted(byte_characters().items())}
        folder = pathlib.Path(folder)
        folder.mkdir(parents=True, exist_ok=True)
        text = byte_level_json(vocabulary | {end: self.end_of_text}, [], splits=False)
        (folder / FILE).write_text(text, encoding="utf-8")
        # With split_special_tokens, <|endoftext|> in a text is text.
        (folder / CONFIG).write_bytes(config_of(end, **{_MARKER: self.name, "split_special_tokens": True}))


def get_tokenizer(spec: str | os.PathLike[str]) -> Tokenizer:
    """Returns a tokenizer.

    Args:
      spec: one of
        "byte";
        "gpt2", or OWNER/NAME for another tokenizer on the hub;
        a tokenizer.json, or a folder with one or with GPT-2's vocab.json and merges.txt;
        a folder that scape-gasloc prepare made, or a run's folder, for the tokenizer that was used there;
        such a folder in a bucket.
    """
    spec = os.path.expanduser(os.fspath(spec))
    if spec == "byte":
        return ByteTokenizer()
    path = place(spec)
    if isinstance(path, BucketPath):
        kept = path / KEPT_FOLDER
        if not (kept / FILE).is_file() and not path.is_dir():
            raise ValueError(f"there is no tokenizer in {path}, which is empty. Name a folder with a {FILE}.")
        # The rest works on this copy.
        path = cached_copy(kept if (kept / FILE).is_file() else path, is_of_tokenizer)
    if (path / "manifest.json").is_file():
        return _load_from_manifest(path)
    if (path / KEPT_FOLDER / "tokenizer.json").is_file() and not (path / "tokenizer.json").exists():
        path = path / KEPT_FOLDER
    if path.exists():
        return ByteTokenizer() if _is_byte_tokenizer(path) else _fast_tokenizer.load(path)
    if is_hub_name(spec):
        return _fast_tokenizer.from_hub(spec)
    raise ValueError(
        "tokenizer must be one of 'byte', 'gpt2', OWNER/NAME on the hub, or an existing folder or tokenizer.json, "
        f"got {spec!r}. Check the path, or use 'byte', which needs no file."
    )


def tokenizer_of(source: str | os.PathLike[str]) -> Tokenizer:
    """Returns the tokenizer that made the tokens of a source: a folder of token files, or "stdlib"."""
    folder = pathlib.Path(local_tokens_folder(os.fspath(source)))
    if source == "stdlib":
        return ByteTokenizer()
    if (folder / "manifest.json").is_file():
        return _load_from_manifest(folder)
    path = folder / "train.tokens"
    if not path.exists():
        raise ValueError(
            f"{path} is missing, and it names the tokenizer of the run. Restore the token files, or name the tokenizer "
            "yourself."
        )
    return get_tokenizer(open_tokens(path, verify=False).tokenizer_name)


def _is_byte_tokenizer(path: pathlib.Path) -> bool:
    """Returns whether `ByteTokenizer.save` wrote the files in a folder."""
    try:
        return json.loads((path / CONFIG).read_bytes()).get(_MARKER) == ByteTokenizer().name
    except OSError, ValueError, AttributeError:
        return False


def _load_from_manifest(folder: pathlib.Path) -> Tokenizer:
    """Returns the tokenizer of a prepared folder, which must be the one that its manifest names."""
    try:
        recorded = json.loads((folder / "manifest.json").read_bytes())["tokenizer"]
        name, size = recorded["name"], recorded["vocab_size"]
    except (ValueError, KeyError, TypeError) as error:
        raise ValueError(
            f"the tokenizer's name cannot be read from {folder / 'manifest.json'}: {error!r}. Prepare the folder again."
        ) from error
    tokenizer: Tokenizer = ByteTokenizer() if name == "byte" else _fast_tokenizer.load(folder)
    if (tokenizer.name, tokenizer.vocab_size) != (name, size):
        raise ValueError(
            f"the tokens of {folder} were made with tokenizer {name!r} of {size} ids, but the tokenizer next to them is "
            f"{tokenizer.name!r} of {tokenizer.vocab_size} ids. Restore that tokenizer's files, or prepare the folder "
            "again."
        )
    return tokenizer
