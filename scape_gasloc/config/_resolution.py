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
            problems.clear()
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
        origins = {**self.origins, **dict.fromkeys(values, (origin, why))}
        if not values:
            return self
        return dataclasses.replace(self, values={**self.values, **values}, origins=origins)

    def derive(self, values: Mapping[str, Any], why: str) -> Resolution:
        """Sets those values that the user did not give."""
        return self.set({key: x for key, x in values.items() if key not in self.given}, "derived", why)

    def explain(self) -> Iterator[str]:
        """Yields a line for each reason, with the flags that would give the derived values."""
        for why in dict.fromkeys(why for _, why in self.origins.values() if why):
            yield f"Picked for {why}: {as_flags({k: x for k, x in self.values.items() if self.origins[k][1] == why})}"

    def side_effects(
        self, without: Callable[[Collection[str]], Resolution], keys: Collection[str]
    ) -> Iterator[str]:
        """Warns of each of `keys` that changes other settings, although the run would have its value anyway.

        `without` resolves the same request without some keys.
        """
        outer_step = [key for key in ("outer.learning_rate", "outer.momentum") if key in keys]
        for group in filter(None, (outer_step, *([key] for key in sorted(keys) if key not in outer_step))):
            try:
                lost = changes(self.config, (other := without(group)).config)
            except ValueError:  # the run needs this setting
                continue
            others = {key: x for key, x in lost.items() if key not in group}
            # Any outer step turns the picked one off, which is as surprising next to the picked value as at it.
            if not others or (others != lost and group is not outer_step):
                continue
            # The graph that suits the picked step can diverge with a distant one.
            current = dotted(self.config)
            is_near = all(
                math.isclose(current[k] or 0, lost[k] or 0, rel_tol=0.1) for k in lost if k in group
            )
            # What another rule derived in place of the one that is off would change again with `others`.
            rederived = [
                key for key in other.values if self.origins[key][1] not in ("", other.origins[key][1])
            ]
            flags = as_flags(others | {key: other.values[key] for key in rederived})
            undo = f"add {flags}" if is_near else "leave the outer step to the run"
            yield f"giving {' and '.join(group)} also changes {', '.join(others)}. To undo that, {undo}."


def changes(before: Config, after: Config) -> dict[str, Any]:
    old = dotted(before)
    return {key: x for key, x in dotted(after).items() if x != old[key]}


def as_flags(values: Mapping[str, Any]) -> str:
    words = ((f"--{key}", *(x if isinstance(x, tuple | list) else [x])) for key, x in values.items())
    return shlex.join(str(word) for flag in words for word in flag)
