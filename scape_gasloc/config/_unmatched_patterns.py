"""Finds the words in `optimizer.no_decay` and `optimizer.dense` that match no parameter of the model."""

import re
import shlex
from collections.abc import Collection

from _scape_common.arrays.trees import named_leaves
from scape_gasloc import models
from scape_gasloc.config._config import Config
from scape_gasloc.config._optimizer_section import OptimizerConfig, path_predicate


def unmatched_word_warnings(config: Config, keys: Collection[str] = ("no_decay", "dense")) -> list[str]:
    """Returns messages about the words of these settings that match no parameter."""
    if not keys:
        return []
    paths = [path for path, _ in named_leaves(models.abstract_params(config.model.build()))]
    messages = []
    for key in keys:
        words, defaults = getattr(config.optimizer, key), getattr(OptimizerConfig, key)
        # The default words cover all model families, so some match nothing here. A list that keeps them all is checked
        # only for the words that it adds.
        extends_defaults = set(defaults) <= set(words)
        custom = [word for word in words if word not in defaults] if extends_defaults else words
        if "" in words:
            messages.append(
                f"optimizer.{key} has an empty word, which matches every parameter. For none, write "
                f"--optimizer.{key} without a value."
            )
        if unmatched := [word for word in custom if not any(map(path_predicate((word,)), paths))]:
            messages.append(
                f"optimizer.{key} has {', '.join(map(repr, unmatched))}, which matches no parameter. "
                + _suggest_patterns(key, words, unmatched, paths)
            )
    return messages


def _suggest_patterns(key: str, words: tuple[str, ...], unmatched: list[str], paths: list[str]) -> str:
    """Suggests the flag that was probably meant, or else lists the words that the model's paths have."""

    def matching_parts(word: str) -> list[str]:
        """Returns the parts of a word that match a path, ignoring commas, quotes, wildcards and case."""
        return [x for x in re.findall(r"[\w/]+", word.lower()) if any(map(path_predicate((x,)), paths))]

    if all(map(matching_parts, unmatched)):
        meant: list[str] = []
        for word in words:
            meant += matching_parts(word) if word in unmatched else [word]
        return f"Did you mean --optimizer.{key} {shlex.join(dict.fromkeys(meant))}?"
    names = sorted({name for path in paths for name in path.split("/") if not name.isdecimal()})
    return f"The paths of this model consist of {', '.join(names)}."
