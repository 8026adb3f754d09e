"""Holds a run's settings with the origin of each value, and tells the user what was derived."""

import dataclasses
import functools
import math
import shlex
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Any, Literal

from scape_gasloc._fields import dotted, gather_problems, update
from scape_gasloc.config._config import Config

Origin = Literal["default", "preset", "file", "flag", "derived", "migrated"]


@dataclasses.dataclass(frozen=True)
class Resolution:
    """Holds dotted settings, which need not be valid until `config` is read.

    Attributes:
      preset: the name that --config gave, or "" for a resumed run.
      origins: where each value is from, and the reason for a derived one.
      given: the settings of the file and the flags, which no rule tunes.
      typed: the same without those of a run's config.json, which lists every setting.
    """

    preset: str
    values: Mapping[str, Any]
    origins: Mapping[str, tuple[Origin, str]]
    given: frozenset[str]
    typed: frozenset[str]

    @functools.cached_property
    def _config_and_problems(self) -> tuple[Config, list[str]]:
        """Returns the settings even if they are invalid, and their problems."""
        with gather_problems() as problems:
            result = update(Config(), self.values), problems.copy()
            problems.clear()  # so that the block does not raise them
        return result

    @property
    def unchecked(self) -> Config:
        return self._config_and_problems[0]

    @property
    def problems(self) -> list[str]:
        return self._config_and_problems[1]

    @property
    def config(self) -> Config:
        """Returns the settings, or raises one ValueError with all their problems."""
        return update(Config(), self.values) if self.problems else self.unchecked

    @property
    def picks_batch(self) -> bool:
        return self.preset == "finetune" and "data.global_batch" not in self.given

    def set(self, values: Mapping[str, Any], origin: Origin, why: str = "") -> Resolution:
        if not values:
            return self
        origins = {**self.origins, **dict.fromkeys(values, (origin, why))}
        return dataclasses.replace(self, values={**self.values, **values}, origins=origins)

    def derive(self, values: Mapping[str, Any], why: str) -> Resolution:
        """Sets those values that the user did not give."""
        return self.set({key: x for key, x in values.items() if key not in self.given}, "derived", why)

    def explain(self) -> Iterator[str]:
        """Yields a line for each reason, with the flags that would give the derived values."""
        reasons = {key: why for key, (_, why) in self.origins.items() if why}
        for why in dict.fromkeys(reasons.values()):
            values = {key: x for key, x in self.values.items() if reasons.get(key) == why}
            yield f"Picked for {why}: {as_flags(values)}"

    def side_effects(
        self, without: Callable[[Collection[str]], Resolution], keys: Collection[str]
    ) -> Iterator[str]:
        """Yields a warning for each of the user's settings `keys` that changes other settings unexpectedly.

        Giving a setting turns off the rules that would derive it, and these may derive others too. That is a surprise if
        the run would have had the given value anyway. `without` resolves the same request without some keys.
        """
        # The outer rate and momentum are picked together, so they are left out together.
        outer_step = [key for key in ("outer.learning_rate", "outer.momentum") if key in keys]
        groups = [outer_step] if outer_step else []
        groups += [[key] for key in sorted(keys) if key not in outer_step]
        for group in groups:
            try:
                other = without(group)
                differences = changes(self.config, other.config)
            except ValueError:  # the run needs this setting
                continue
            affected = {key: x for key, x in differences.items() if key not in group}
            is_redundant = affected == differences  # The run would have the given value anyway.
            # For the outer rate and momentum it warns at any value, since a value near the derived one is as surprising.
            if affected and (is_redundant or group is outer_step):
                undo = self._how_to_undo(group, differences, other)
                yield f"giving {' and '.join(group)} also changes {', '.join(affected)}. To undo that, {undo}."

    def _how_to_undo(self, group: list[str], differences: dict[str, Any], other: Resolution) -> str:
        """Returns advice on how to undo the side effects of giving the settings `group`.

        `other` is the request resolved without them, and `differences` has the values in which it differs from this one.
        """
        current = dotted(self.config)
        # Only the outer step can differ from its derived value here. If it is far off, the derived topology may diverge.
        for key in differences.keys() & group:
            # A momentum may be None.
            if not math.isclose(current[key] or 0, differences[key] or 0, rel_tol=0.1):
                return "leave the outer step to the run"
        flags = {key: x for key, x in differences.items() if key not in group}
        # A value that is now derived for another reason could change again with these flags, so it is given too.
        for key, value in other.values.items():
            (_, reason), (_, other_reason) = self.origins[key], other.origins[key]
            if reason and reason != other_reason:
                flags[key] = value
        return f"add {as_flags(flags)}"


def changes(before: Config, after: Config) -> dict[str, Any]:
    old = dotted(before)
    return {key: x for key, x in dotted(after).items() if x != old[key]}


def as_flags(values: Mapping[str, Any]) -> str:
    words = []
    for key, value in values.items():
        words += [f"--{key}", *(value if isinstance(value, tuple | list) else [value])]
    return shlex.join(map(str, words))
