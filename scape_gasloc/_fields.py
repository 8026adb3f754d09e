"""Coerces and validates the fields of settings dataclasses, and suggests corrections for unknown keys.

Every value passes through `coerce`, so YAML's string "3e-4" becomes a float, and "False" never becomes a true flag.
"""

import contextlib
import contextvars
import dataclasses
import difflib
import functools
import json
import math
import os
import types
import typing
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, ClassVar, Literal, Union

from scape_gasloc import _json
from scape_gasloc._files import ABOUT

_NEAR = 0.5  # similarity from which a name is offered: "sparisty" has 0.53 to "density"
_SHOWN_CHARACTERS = 200
_TRUE, _FALSE = ("true", "yes", "on", "1"), ("false", "no", "off", "0")
_type_hints: Any = functools.cache(typing.get_type_hints)
_gathered: contextvars.ContextVar[list[str] | None] = contextvars.ContextVar("gathered", default=None)


@contextlib.contextmanager
def gather_problems() -> Iterator[list[str]]:
    """Collects the problems recorded in the block and raises them as one ValueError. Only the outermost block raises."""
    outer = _gathered.get()
    if outer is not None:
        yield outer
        return
    problems: list[str] = []
    with _gathered.set(problems):
        yield problems
    if len(problems) == 1:
        raise ValueError(problems[0])
    if problems:
        raise ValueError(f"{len(problems)} settings are wrong:\n  " + "\n  ".join(problems))


def record_problem(problem: str) -> None:
    """Adds a problem to those of the surrounding `gather_problems`, or raises it if there is none."""
    problems = _gathered.get()
    if problems is None:
        raise ValueError(problem)
    if problem not in problems:  # an option parser makes a section more than once
        problems.append(problem)


def require(condition: bool, problem: str) -> bool:
    """Records `problem` unless `condition` holds, and returns the condition. NaN fails every comparison."""
    if not condition:
        record_problem(problem)
    return condition


def did_you_mean(name: str, known: Sequence[str]) -> str:
    """Returns " Did you mean 'x'?" with the closest known name, or "" if none is close."""
    near = difflib.get_close_matches(str(name), [str(k) for k in known], n=1)
    return f" Did you mean {near[0]!r}?" if near else ""


def coerce(value: Any, annotation: Any, name: str) -> Any:
    """Returns `value` as the annotated type, or raises a ValueError that names the setting."""
    origin, options = typing.get_origin(annotation), typing.get_args(annotation)
    if origin in (Union, types.UnionType):
        return _coerce_union(value, options, name)
    if value is None:  # YAML's form of an empty value
        raise ValueError(f"{name} must have a value, got none. Write one, or leave {name} out.")
    if origin is Literal:
        return _coerce_choice(value, options, name)
    if origin is tuple:
        if not _is_list(value):
            kind = options[0].__name__
            raise ValueError(f"{name} must be a list of {kind}, got {_brief(value)}. Write it as [a, b].")
        return tuple(coerce(item, options[0], f"{name}[{i}]") for i, item in enumerate(value))
    if convert := {bool: _coerce_bool, int: _coerce_int, float: _coerce_float}.get(annotation):
        return convert(value, name)
    if isinstance(value, annotation):
        return value
    if annotation is str:
        raise ValueError(f"{name} must be text, got {_brief(value)}. Put it in quotes.")
    raise ValueError(f"{name} must be a section of settings, got {_brief(value)}. Write its keys under it.")


def _is_list(value: Any) -> bool:
    return isinstance(value, Sequence) and not isinstance(value, str)


def _coerce_union(value: Any, options: Sequence[Any], name: str) -> Any:
    """Coerces to `X | None`, or to `X | tuple[X, ...]` by whether the value is a list."""
    is_none = value is None or (isinstance(value, str) and value.lower() in ("none", "null"))
    if is_none and type(None) in options:
        return None
    kinds = [option for option in options if option is not type(None)]
    if len(kinds) > 1:
        tuples = [kind for kind in kinds if typing.get_origin(kind) is tuple]
        kinds = tuples if _is_list(value) else [kind for kind in kinds if kind not in tuples]
    return coerce(value, kinds[0], name)


def _coerce_choice(value: Any, allowed: Sequence[Any], name: str) -> Any:
    if isinstance(value, bool) and {"on", "off"} <= set(allowed):  # YAML turns these words into booleans
        value = "on" if value else "off"
    if value in allowed:
        return value
    hint = did_you_mean(value, allowed) or " Use one of these."
    raise ValueError(f"{name} must be one of {', '.join(map(str, allowed))}, got {_brief(value)}.{hint}")


def _coerce_float(value: Any, name: str) -> float:
    if isinstance(value, bool) or not isinstance(value, (int, float, str)):
        raise ValueError(f"{name} must be a number, got {_brief(value)}. Write one such as 3e-4.")
    with contextlib.suppress(ValueError, OverflowError):
        return float(value)
    raise ValueError(f"{name} must be a number such as 3e-4, got the text {_brief(value)}. Write digits.")


def _brief(value: Any) -> str:
    """Returns the repr of a value, truncated for an error message."""
    text = repr(value)
    return text if len(text) <= _SHOWN_CHARACTERS else f"{text[:_SHOWN_CHARACTERS]}..."


def _coerce_bool(value: Any, name: str) -> bool:
    if isinstance(value, bool):
        return value
    text = str(value).lower() if isinstance(value, (str, int)) else ""
    if text in _TRUE or text in _FALSE:
        return text in _TRUE
    raise ValueError(f"{name} must be True or False, got {_brief(value)}. Write one of the two.")


def _coerce_int(value: Any, name: str) -> int:
    if isinstance(value, str):
        with contextlib.suppress(ValueError):
            return int(value.replace("_", ""))
        with contextlib.suppress(ValueError):
            value = float(value)  # such as 1e3
    if isinstance(value, str):
        raise ValueError(f"{name} must be a whole number, got the text {_brief(value)}. Write digits.")
    if isinstance(value, bool) or not isinstance(value, (int, float)) or value % 1 != 0:  # inf % 1 is NaN
        raise ValueError(f"{name} must be a whole number, got {_brief(value)}. Write one without a fraction.")
    return int(value)


@dataclasses.dataclass(frozen=True)
class Settings:
    """Coerces and validates a section's fields at construction, and reports all problems together."""

    section: ClassVar[str] = ""  # before the names of the fields in messages
    paths: ClassVar[tuple[str, ...]] = ()  # fields with paths, in which ~ is the home folder
    # Construction sets this to whether all values have their types, which checks across sections rely on.
    well_typed: ClassVar[bool] = True

    def __post_init__(self) -> None:
        """Gives each field its annotated type, and checks the ranges if all fields could be converted."""
        hints = _type_hints(type(self))
        with gather_problems():
            well_typed = True
            for field in dataclasses.fields(self):
                try:
                    value = coerce(getattr(self, field.name), hints[field.name], self._full_name(field.name))
                except ValueError as error:
                    record_problem(str(error))
                    well_typed = False
                    continue
                if field.name in self.paths:
                    expand = os.path.expanduser
                    value = expand(value) if isinstance(value, str) else tuple(map(expand, value))
                object.__setattr__(self, field.name, value)
            object.__setattr__(self, "well_typed", well_typed)
            if well_typed:
                self.check()

    def check(self) -> None:
        """Notes values out of range. Sections override it."""

    def unused(self, config: Any) -> Iterable[tuple[str, str]]:
        """Returns each dotted setting or section of the run that this section leaves without effect, and why."""
        return ()

    def outward_keys(self) -> tuple[str, ...]:
        """Returns the dotted settings by which this section imports code, opens connections or reads secrets."""
        return ()

    def _full_name(self, key: str) -> str:
        return f"{self.section}.{key}" if self.section else key

    def _require_min(self, minimum: int, **advice: str) -> None:
        """Requires settings to be finite and at least `minimum`. Each keyword names one, and its text is the error's
        advice.
        """
        for key, text in advice.items():
            value = getattr(self, key)
            finite = "finite and " if isinstance(value, float) else ""
            require(
                minimum <= value < math.inf,
                f"{self._full_name(key)} must be {finite}at least {minimum}, got {value}. {text}",
            )

    def _require_fractions(self, *keys: str) -> None:
        """Requires that these settings are fractions of the run."""
        for key in keys:
            value = getattr(self, key)
            require(
                0 <= value <= 1,
                f"{self._full_name(key)} must be a fraction of the run in [0, 1], got {value}. 0.1 is a tenth of run.steps.",
            )

    def _validate_with(self, build: Callable[..., Any], *keys: str, when: str = "") -> None:
        """Validates settings by passing them to the library function `build` and recording its errors.

        Each rejected setting is dropped to find the next. `when` names the condition under which the check applies.
        """
        arguments = {key: value for key in keys if (value := getattr(self, key)) is not None}
        while True:
            try:
                build(**arguments)
                return
            except ValueError as error:
                message = str(error)
                record_problem(self._full_name(message.replace(", got", f"{when}, got", 1)))
                rejected = message.split()[0]  # The libraries' errors begin with the argument's name.
                if rejected not in arguments:
                    return
                del arguments[rejected]


def to_dict(settings: Settings) -> dict[str, Any]:
    """Converts settings to nested dicts for strict JSON. Infinities become strings, which `update` accepts."""
    return json.loads(_json.dumps(dataclasses.asdict(settings)))


def dotted(settings: Settings, prefix: str = "") -> dict[str, Any]:
    """Flattens settings into {"section.key": value}."""
    flat: dict[str, Any] = {}
    for field in dataclasses.fields(settings):
        value = getattr(settings, field.name)
        if isinstance(value, Settings):
            flat.update(dotted(value, f"{prefix}{field.name}."))
        else:
            flat[f"{prefix}{field.name}"] = value
    return flat


def update[T](settings: T, values: Mapping[str, Any], *, prefix: str = "", known: Sequence[str] = ()) -> T:
    """Returns `settings` with the nested or dotted `values` in place of its own.

    `prefix` and `known` are for the recursion into a section: its dotted name, and all dotted names of the whole.

    Raises:
      ValueError: names all wrong values at once, and for each unknown key the nearest known one.
    """
    known = known or tuple(dotted(settings))  # type: ignore[arg-type]
    if not isinstance(values, Mapping):
        raise ValueError(
            f"{prefix.rstrip('.') or 'the file'} must hold keys and values, got {_brief(values)}. Write key: value."
        )
    names = {field.name for field in dataclasses.fields(settings)}  # type: ignore[arg-type]
    sections: dict[str, dict[str, Any]] = {}
    replaced: dict[str, Any] = {}
    with gather_problems():
        for key, value in values.items():
            head, _, tail = str(key).partition(".")
            if f"{prefix}{key}" == ABOUT and isinstance(value, Mapping):  # which a saved config has
                continue
            name, unknown = f"{prefix}{head}", f"unknown setting {prefix + str(key)!r}."
            is_section = head in names and isinstance(getattr(settings, head), Settings)
            if head not in names:
                record_problem(f"{unknown} {_suggest_key(f'{prefix}{key}', known)}")
            elif is_section and (tail or isinstance(value, Mapping)):
                sections.setdefault(head, {}).update({tail: value} if tail else value)
            elif is_section:  # None is a section whose lines are all comments.
                require(value is None, f"{name} is a section, got {_brief(value)}. Write its keys under it.")
            elif tail:
                record_problem(f"{unknown} {name} has no keys of its own; write {name}: value.")
            else:
                replaced[head] = value
        for head, entries in sections.items():
            replaced[head] = update(getattr(settings, head), entries, prefix=f"{prefix}{head}.", known=known)
        return dataclasses.replace(settings, **replaced)  # type: ignore[type-var]


def _suggest_key(name: str, known: Sequence[str]) -> str:
    """Offers the known name most similar to `name` in the same section, or all names of that section if none is near."""
    section, _, last = name.rpartition(".")
    sections = sorted({key.partition(".")[0] for key in known})
    siblings = [key for key in known if key.rpartition(".")[0] == section] if section else sections
    candidates = siblings or known  # The section may be misspelt.
    similarity = {
        key: difflib.SequenceMatcher(None, last, key.rpartition(".")[2]).ratio() for key in candidates
    }
    best = max(candidates, key=similarity.__getitem__)
    if similarity[best] >= _NEAR:
        return f"Did you mean {best!r}?"
    return f"Known ones: {', '.join(siblings or sections)}."
