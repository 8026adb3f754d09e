"""Tells from a name what a file, a key or a row is for: training, validation or testing."""

import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal

from scape_gasloc.text._files import suffixes

Use = Literal["train", "validation", "dev", "test"]
"""dev is for validation, unless files are named for that."""
ALL = "all"
"""With this --split, no name holds anything out."""
COLUMN = "split"
_WORDS: dict[str, Use] = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation"), "validation"),
    **dict.fromkeys(("dev", "eval", "evals", "evaluation", "holdout", "heldout"), "dev"),
    **dict.fromkeys(("test", "tests", "testing", "devtest"), "test"),
}
_FILLERS = ("of", "set", "data", "dataset", "split", "part")
_WORDS |= {word + filler: use for word, use in _WORDS.items() for filler in _FILLERS[1:]}
# Alone these name a split, but in a longer name mostly a subject.
_VAGUE = ("dev", "tests", "testing", "evaluation")
_FEW_FILES = 10
_WORD = re.compile("(?i:h[eo]ld[-_ ]out)|[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def parse_split(name: Any) -> Use | None:
    """Maps a name such as "test" or "test_sft" to its split, or returns None. Titles with spaces never match."""
    is_name = isinstance(name, str) and len(name) < 100 and " " not in name.strip()
    words = _name_to_words(name) if is_name else []
    place = _split_word_index(words)
    return None if place is None else _WORDS[words[place]]


def _name_to_words(name: str) -> list[str]:
    words = (re.sub("[-_ ]", "", word).lower() for word in _WORD.findall(name))
    return [word for word in words if word not in _FILLERS]


def _split_word_index(words: list[str]) -> int | None:
    """Returns the index of the word that names a split, if it is the first or last word."""
    return next((i for i in (0, len(words) - 1) if words and words[i] in _WORDS), None)


def infer_splits(
    names: Sequence[str], is_records: Callable[[str], bool], is_code: Callable[[str], bool]
) -> dict[str, Use]:
    """Infers each file's split from the folder and file names in its path.

    Such words are also just words. So among books and source code they count only beside a twin that is named train or
    lacks the word, or where a text file or its top folder has no other name.
    """
    paths = {name: _path_words(name, is_code(name)) for name in names}
    found_words = itertools.chain.from_iterable(map(_find_split_words, paths.values()))
    # A context is a path without its split word. Two paths with the same context are twins, as wiki.train and wiki.test.
    twins = {context for word, _, _, context in found_words if _WORDS[word] == "train"}
    has_train = any(len(context) == 1 for context in twins)  # something is named nothing but train
    for name, path in paths.items():
        # Among many pages, one is bound to be called like another with "-dev".
        if path[-1] and not any(_find_split_words(path)) and (is_records(name) or len(names) <= _FEW_FILES):
            twins.add((*itertools.chain(*path[:-1]), "/", *path[-1]))

    def infer_split(name: str) -> Use:
        found: Use | None = None
        for word, depth, place, context in _find_split_words(paths[name]):
            words = paths[name][depth]
            is_alone, is_outer = len(words) == 1, place == _split_word_index(words)
            counts = (
                context in twins
                # test.txt or test/ at the top, or anywhere above records
                or (is_alone and not is_code(name) and (depth == 0 or is_records(name)))
                # wiki_test.jsonl
                or (is_outer and is_records(name) and (word not in _VAGUE or has_train))
                # test_wiki.txt beside train.txt
                or (place == 0 and depth == 0 and has_train and not is_code(name) and " " not in name)
            )
            # What a folder holds out stays so, and in one for training only a name that says nothing else counts.
            if counts and (found is None or (found == "train" and is_alone)):
                found = _WORDS[word]
        return found or "train"

    return {name: infer_split(name) for name in names}


def _path_words(name: str, is_code: bool) -> list[list[str]]:
    """Returns the words of each folder and of the file: a/MyBook.txt -> [["a"], ["my", "book"]]."""
    *folders, stem = name[: len(name) - len("".join(suffixes(name)))].split("/")
    return [*map(_name_to_words, folders), [] if is_code else _name_to_words(stem)]


def _find_split_words(path: list[list[str]]) -> Iterator[tuple[str, int, int, tuple[str, ...]]]:
    """Yields each word that names a split, its component, its place there, and the other words up to that component."""
    for depth, words in enumerate(path):
        for place, word in enumerate(words):
            if word in _WORDS:
                context = (*itertools.chain(*path[:depth]), "/", *words[:place], *words[place + 1 :])
                yield word, depth, place, context
