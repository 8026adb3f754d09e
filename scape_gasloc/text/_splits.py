"""Tells from a name what a file, a key or a row is for: training, validation or testing."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Literal

from scape_gasloc.text._stored import suffixes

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


class Named(bytes):
    """A text or a record of which its file says what it is for."""

    use: Use


def named(data: Any, name: Any) -> Any:
    """Returns bytes as `Named` if they belong to a split of this name that is held out."""
    use = use_of(name)
    if type(data) is not bytes or use is None or use == "train":
        return data
    found = Named(data)
    found.use = use
    return found


def use_of(name: Any) -> Use | None:
    """Returns what the name of a split says, such as "test" or "test_sft". A title with blanks says nothing."""
    is_name = isinstance(name, str) and len(name) < 100 and " " not in name.strip()
    words = _words(name) if is_name else []
    return _WORDS[words[place]] if (place := _place(words)) is not None else None


def _words(name: str) -> list[str]:
    words = (re.sub("[-_ ]", "", word).lower() for word in _WORD.findall(name))
    return [word for word in words if word not in _FILLERS]


def _place(words: list[str]) -> int | None:
    """Where a name has the word for its split: at its beginning, or else at its end."""
    return next((i for i in (0, len(words) - 1) if words and words[i] in _WORDS), None)


def uses_of(
    names: Sequence[str], is_records: Callable[[str], bool], is_code: Callable[[str], bool]
) -> dict[str, Use]:
    """Returns what each file is for, by the folders and the name in its path.

    Such words are also just words. So among books and source code they count only beside a twin that is named train or
    lacks the word, or where a text file or its top folder has no other name.
    """

    def path_of(name: str) -> list[list[str]]:
        *folders, stem = name[: len(name) - len("".join(suffixes(name)))].split("/")
        return [*map(_words, folders), [] if is_code(name) else _words(stem)]

    def others(path: list[list[str]], depth: int, place: int) -> tuple[str, ...]:
        """The words up to the end of this folder's or file's name, without the one in this place."""
        above = [word for words in path[:depth] for word in words]
        return *above, "/", *path[depth][:place], *path[depth][place + 1 :]

    paths = {name: path_of(name) for name in names}
    places = {
        name: [
            (depth, i) for depth, words in enumerate(path) for i, word in enumerate(words) if word in _WORDS
        ]
        for name, path in paths.items()
    }
    twins = {
        others(paths[x], *at) for x in names for at in places[x] if _WORDS[paths[x][at[0]][at[1]]] == "train"
    }
    has_train = any(len(words) == 1 for words in twins)  # something is named nothing but train
    # Among many pages, one is bound to be called like another with "-dev".
    plain = [
        x
        for x, path in paths.items()
        if path[-1] and not places[x] and (is_records(x) or len(names) <= _FEW_FILES)
    ]
    twins |= {others(paths[x], len(paths[x]) - 1, len(paths[x][-1])) for x in plain}

    def use(name: str) -> Use:
        found: Use | None = None
        for depth, place in places[name]:
            words = paths[name][depth]
            is_alone, is_outer = len(words) == 1, place == _place(words)
            counts = (
                others(paths[name], depth, place) in twins
                or (is_alone and not is_code(name) and (depth == 0 or is_records(name)))
                or (is_outer and is_records(name) and (words[place] not in _VAGUE or has_train))
                or (place == 0 and depth == 0 and has_train and not is_code(name) and " " not in name)
            )
            # What a folder holds out stays so, and in one for training only a name that says nothing else counts.
            if counts and (found is None or (found == "train" and is_alone)):
                found = _WORDS[words[place]]
        return found or "train"

    return {name: use(name) for name in names}
