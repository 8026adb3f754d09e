"""Checks that the tokenizer that the user names has made another trainer's token files.

The files do not say which it was, and with a wrong one a run trains well and then writes nonsense. But a tokenizer cuts a
text in only one way, so encoding the decoded ids gives them back if it is the right one, and others if not.
"""

import itertools
import json
import pathlib
import pickletools
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from _scape_common.messages import list_names
from scape_gasloc.data._fast_tokenizer import FILE, FastTokenizer
from scape_gasloc.data._special_tokens import ENDS
from scape_gasloc.data._tokenizer_comparison import MIN_SCORE, SAMPLE_TOKENS, SAMPLES, has_made, round_trip
from scape_gasloc.data.tokenizer import Tokenizer, get_tokenizer
from scape_gasloc.foreign_tokens._discovery import BinSelection
from scape_gasloc.foreign_tokens.files import BinFile
from scape_gasloc.prepare._converter import WrongTokenizer

META = "meta.pkl"
_META_BYTES = 2**24


def tokenizer_for(choice: BinSelection, spec: str, is_for_model: bool = False) -> Tokenizer:
    """Returns the tokenizer that `spec` names, or without one a tokenizer for the characters in nanoGPT's meta.pkl.

    Raises ValueError if there is neither, or if the named tokenizer disagrees with meta.pkl. Without that file, one that
    came with a model (`is_for_model`) must reproduce samples of the ids, and one that the user named is not checked here.
    """
    names = list_names(name for files in choice.parts.values() for name in files)
    folder = next(iter(choice.parts["train"].values())).path.parent
    samples = _samples(choice)
    characters = read_char_vocab(folder / META)
    if not spec:
        if characters:
            return _char_tokenizer(characters, folder / META)
        raise ValueError(
            f"{choice.folder} has token ids in {names}, which do not say what made them. Name it by --tokenizer: gpt2 for "
            f"nanoGPT's and llm.c's own scripts, OWNER/NAME on the hub, or a folder with its {FILE}."
        )
    tokenizer = get_tokenizer(spec)
    matches_characters = bool(characters) and _has_char_vocab(tokenizer, characters)
    if is_for_model and not (matches_characters if characters else has_made(tokenizer, samples)):
        raise ValueError(
            f"{choice.folder} has token ids in {names}, and the model's tokenizer does not seem to have made them. Give "
            "the text that they were made of."
        )
    if characters and not matches_characters:
        raise ValueError(
            f"by {folder / META} the ids in {names} stand for {len(characters)} characters, and they are not those of "
            f"tokenizer {spec!r}. Leave --tokenizer out to keep the characters."
        )
    return tokenizer


def check_ids(ids: NDArray[np.integer], tokenizer: Tokenizer, file: BinFile, start: int) -> None:
    """Raises ValueError if the tokenizer lacks one of the ids, which begin at `start` of the file."""
    if ids.min() < 0 or int(ids.max()) >= tokenizer.vocab_size:
        wrong = int(np.argmax((ids < 0) | (ids.astype(np.int64) >= tokenizer.vocab_size)))
        raise WrongTokenizer(
            f"{file.path} has the id {ids[wrong]} at position {start + wrong:,}, but tokenizer {tokenizer.name!r} has only "
            f"the ids 0 to {tokenizer.vocab_size - 1}. Name the --tokenizer that made the file, if it is one of tokens: "
            "that of nanoGPT's and llm.c's scripts is gpt2."
        )


def remarks(choice: BinSelection, tokenizer: Tokenizer) -> list[str]:
    """Returns sentences by which the user can see whether the tokenizer is the right one."""
    samples, name = _samples(choice), next(iter(choice.parts["train"]))
    lines = [f"By tokenizer {tokenizer.name}, {name} begins: {tokenizer.decode(samples[0][:64])[:100]!r}"]
    if (share := round_trip(tokenizer, samples)) < MIN_SCORE:
        lines.append(
            f"Warning: this tokenizer probably did not make {name}. Decoding and encoding again keeps {share:.0%} of the "
            "pairs of ids, and with the right one nearly all. If that is not your text, name another --tokenizer and add "
            "--restart."
        )
    return lines


def _samples(choice: BinSelection) -> list[NDArray[np.integer]]:
    """Returns runs of ids from all over the training split, the first from its beginning."""
    files, samples = list(choice.parts["train"].values()), []
    for number in range(SAMPLES):
        # The samples are evenly spaced over the list of files. This one is `part / SAMPLES` of the way into its file.
        index, part = divmod(number * len(files), SAMPLES)
        start = part * files[index].ids.count // SAMPLES
        samples.append(files[index].read(start, start + SAMPLE_TOKENS))
    return samples


def _pickled_constants(pickled: bytes) -> list[object]:
    """Returns the numbers and strings of a pickle in order, with references to earlier ones resolved."""
    values: list[object] = []
    memo: dict[object, object] = {}
    last: object = None
    for code, argument, _ in pickletools.genops(pickled):
        if code.name == "MEMOIZE" or code.name.endswith("PUT"):  # These store the last value for a later GET.
            memo[len(memo) if argument is None else argument] = last
        elif code.name not in ("PROTO", "FRAME"):  # whose numbers are no data
            last = memo.get(argument) if code.name.endswith("GET") else argument
            if last is not None:
                values.append(last)
    return values


def read_char_vocab(path: pathlib.Path) -> list[str]:
    """Reads the character vocabulary of nanoGPT's meta.pkl, if any, from its opcodes, since unpickling would run code."""
    if not path.is_file() or path.stat().st_size > _META_BYTES:
        return []
    try:
        values = _pickled_constants(path.read_bytes())
    except ValueError:
        return []
    # The pickle has two dicts: "itos" from ids to characters, and "stoi" the other way. Among its constants, a dict's keys
    # and values alternate after its name, up to the first pair of other types.
    for key in ("itos", "stoi"):
        items = values[values.index(key) + 1 :] if key in values else []
        ids, texts = (items[::2], items[1::2]) if key == "itos" else (items[1::2], items[::2])
        pairs = zip(ids, texts, strict=False)
        table = dict(itertools.takewhile(lambda x: isinstance(x[0], int) and isinstance(x[1], str), pairs))
        characters = [str(table.get(id, "")) for id in range(len(table))]
        # It must have one distinct character for each id from 0 on.
        if table and all(len(x) == 1 for x in characters) and len({*characters}) == len(table):
            return characters
    return []


def _has_char_vocab(tokenizer: Tokenizer, characters: Sequence[str]) -> bool:
    return len(characters) <= tokenizer.vocab_size and all(
        tokenizer.decode([id]) == x for id, x in enumerate(characters)
    )


def _char_tokenizer(characters: Sequence[str], source: pathlib.Path) -> FastTokenizer:
    """Builds a character-level tokenizer with this vocabulary and an end-of-text token."""
    flags = {"single_word": False, "lstrip": False, "rstrip": False, "normalized": False, "special": True}
    vocabulary = {token: id for id, token in enumerate((*characters, ENDS[0]))}
    settings = {
        "version": "1.0",
        "added_tokens": [{"id": len(characters), "content": ENDS[0], **flags}],
        "decoder": {"type": "Fuse"},
        "model": {"type": "BPE", "vocab": vocabulary, "merges": []},
    }
    return FastTokenizer({FILE: json.dumps(settings).encode()}, str(source))
