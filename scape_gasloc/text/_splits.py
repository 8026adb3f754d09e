"""Tells from a name what a file, a key or a row is for: training, validation or testing."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from typing import Any, Literal

Use = Literal["train", "validation", "dev", "test"]
"""dev is for validation if nothing is named for that, and otherwise like test."""
ALL = "all"
"""With this --split, no name holds anything out."""
COLUMN = "split"
_WORDS: dict[str, Use] = {
    **dict.fromkeys(("train", "training"), "train"),
    **dict.fromkeys(("val", "valid", "validation"), "validation"),
    **dict.fromkeys(("dev", "eval", "evaluation", "holdout", "heldout"), "dev"),
    **dict.fromkeys(("test", "testing"), "test"),
}
_WORDS |= {f"{word}set": use for word, use in _WORDS.items()}
_WORD = re.compile("[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_FILLERS = {"of", "set", "data", "split", "part"}


class Named(bytes):
    """A text or a record of which its file says what it is for."""

    use: Use


def named(data: Any, name: Any) -> Any:
    """Returns bytes as `Named` if they belong to a split of this name that is held out."""
    use = use_of(name)
    if type(data) is not bytes or use in (None, "train"):
        return data
    found = Named(data)
    found.use = use  # type: ignore[assignment]
    return found


def use_of(name: Any) -> Use | None:
    """Returns what a name says if it says nothing else, as "test" and "validation-00001-of-00004" do."""
    words = (
        [x for x in _words(name) if x not in _FILLERS] if isinstance(name, str) and len(name) < 100 else []
    )
    return _WORDS.get(words[0]) if len(words) == 1 else None


def _words(name: str) -> list[str]:
    return [word.lower() for word in _WORD.findall(name)]


def uses_of(
    names: Sequence[str], is_records: Callable[[str], bool], is_code: Callable[[str], bool]
) -> dict[str, Use]:
    """Returns what each file is for, by the last word of its path that says so.

    Such words are also just words. So among books and source code they count only beside a twin that is named train, or
    where a text file or its top folder has no other name.
    """
    found: dict[str, tuple[Use, tuple[str, ...]]] = {}
    for name in names:
        words = _words(name.rpartition("/")[0] if is_code(name) else name)
        if places := [i for i, word in enumerate(words) if word in _WORDS]:
            before, after = words[: places[-1]], words[places[-1] + 1 :]
            is_folder = words[places[-1]] not in _words(name.rpartition("/")[2]) or is_code(name)
            found[name] = _WORDS[words[places[-1]]], (*before, "", *([] if is_folder else after))
    twins = {others for use, others in found.values() if use == "train"}

    def counts(name: str, use: Use, others: tuple[str, ...]) -> bool:
        top = re.sub(r"(\.(gz|zst|bz2|xz))?$", "", name, count=1).partition("/")[0]
        is_alone = not is_code(name) and use_of(top if "/" in name else top.rpartition(".")[0] or top) == use
        return others in twins or (
            (is_records(name) or is_alone) and (use != "dev" or is_alone or bool(twins))
        )

    return {
        name: found[name][0] if name in found and counts(name, *found[name]) else "train" for name in names
    }
