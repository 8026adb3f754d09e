"""Finds the words in `optimizer.no_decay` and `optimizer.dense` that match no parameter of the model."""

from __future__ import annotations

import re
import shlex

import jax

from scape_gasloc import models
from scape_gasloc.config._config import Config
from scape_gasloc.config._optimizer_section import OptimizerConfig, path_predicate


def idle_words(config: Config) -> list[str]:
    """A warning for each such list. It is no error, since stored runs must resume as they began."""
    leaves = jax.tree.leaves_with_path(models.abstract_params(config.model.build()))
    paths = [jax.tree_util.keystr(path, simple=True, separator="/") for path, _ in leaves]
    warnings = []
    for key in ("no_decay", "dense"):
        words, usual = getattr(config.optimizer, key), getattr(OptimizerConfig, key)
        # The default has words for every family of models, and so has a list that only adds to it.
        own = [word for word in words if word not in usual or not {*usual} <= {*words}]
        if "" in words:
            warnings.append(
                f"optimizer.{key} has an empty word, which matches every parameter. For none, write "
                f"--optimizer.{key} without a value."
            )
        if idle := [word for word in own if not any(map(path_predicate((word,)), paths))]:
            warnings.append(
                f"optimizer.{key} has {', '.join(map(repr, idle))}, which matches no parameter. "
                + _advice(key, words, idle, paths)
            )
    return warnings


def _advice(key: str, words: tuple[str, ...], idle: list[str], paths: list[str]) -> str:
    def known(word: str) -> list[str]:
        """The parts of a word that match, without commas, quotes, wildcards and capitals."""
        return [x for x in re.findall(r"[\w/]+", word.lower()) if any(map(path_predicate((x,)), paths))]

    if all(map(known, idle)):
        meant = dict.fromkeys(x for word in words for x in (known(word) if word in idle else [word]))
        return f"Did you mean --optimizer.{key} {shlex.join(meant)}?"
    names = sorted({name for path in paths for name in path.split("/") if not name.isdecimal()})
    return f"The paths of this model consist of {', '.join(names)}."
