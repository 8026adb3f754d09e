"""Tells from a name what a file, a key or a row is for: training, validation or testing."""

import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, NamedTuple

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


class _SplitWord(NamedTuple):
    """Locates a word such as "test" in a file's path."""

    word: str
    depth: int  # the index of its folder or file name in the path
    place: int  # its index among the words of that name
    context: tuple[str, ...]  # the other words of the path up to that name, with "/" before those of the name


def infer_splits(
    names: Sequence[str], is_records: Callable[[str], bool], is_code: Callable[[str], bool]
) -> dict[str, Use]:
    """Infers each file's split from the words in its path, such as "test". A file without one is for training.

    Such words also occur in the titles of books and in source code, so one counts only where the layout supports it.
    `is_records` says whether a file is a table or JSON, and `is_code` whether it is source code or a manual's page.
    """
    paths = {name: _path_words(name, is_code(name)) for name in names}
    # A split word counts if the path without it is that of a training file, as for wiki.test beside wiki.train.
    all_words = itertools.chain.from_iterable(map(_find_split_words, paths.values()))
    train_contexts = {x.context for x in all_words if _WORDS[x.word] == "train"}
    has_plain_train = ("/",) in train_contexts  # as in train.txt or train/, at the top
    for name, path in paths.items():
        # So it does beside wiki.txt, except among many text files, where such a pair may be an accident.
        if path[-1] and not any(_find_split_words(path)) and (is_records(name) or len(names) <= _FEW_FILES):
            train_contexts.add((*itertools.chain(*path[:-1]), "/", *path[-1]))

    def names_a_split(name: str, found: _SplitWord) -> bool:
        words, is_at_top = paths[name][found.depth], found.depth == 0
        is_alone, is_first_or_last = len(words) == 1, found.place == _split_word_index(words)
        return (
            found.context in train_contexts
            # test.txt or test/ at the top, or anywhere in the path of records
            or (is_alone and not is_code(name) and (is_at_top or is_records(name)))
            # wiki_test.jsonl
            or (is_first_or_last and is_records(name) and (found.word not in _VAGUE or has_plain_train))
            # test_wiki.txt beside train.txt
            or (found.place == 0 and is_at_top and has_plain_train and not is_code(name) and " " not in name)
        )

    def infer_split(name: str) -> Use:
        """Returns the split of the first word that counts. After "train", a name that is only a split word overrides it."""
        split: Use | None = None
        for found in _find_split_words(paths[name]):
            is_alone = len(paths[name][found.depth]) == 1
            if names_a_split(name, found) and (split is None or (split == "train" and is_alone)):
                split = _WORDS[found.word]
        return split or "train"

    return {name: infer_split(name) for name in names}


def _path_words(name: str, is_code: bool) -> list[list[str]]:
    """Returns the words of each folder and of the file: a/MyBook.txt -> [["a"], ["my", "book"]]."""
    *folders, stem = name[: len(name) - len("".join(suffixes(name)))].split("/")
    return [*map(_name_to_words, folders), [] if is_code else _name_to_words(stem)]


def _find_split_words(path: list[list[str]]) -> Iterator[_SplitWord]:
    """Yields each word that may name a split, given the words of each folder and of the file."""
    for depth, words in enumerate(path):
        for place, word in enumerate(words):
            if word in _WORDS:
                context = (*itertools.chain(*path[:depth]), "/", *words[:place], *words[place + 1 :])
                yield _SplitWord(word, depth, place, context)
