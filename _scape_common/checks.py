"""Validates settings, with errors that state the requirement, the given value and a remedy."""

import numbers
from collections.abc import Callable
from typing import Any

import jax


def check_number(name: str, value: Any, must: str, holds: Callable[[Any], bool], hint: str) -> None:
    """Raises ValueError unless `value` is a real number for which `holds`. Arrays, as from inject_hyperparams, pass."""
    if isinstance(value, jax.Array):
        return
    if isinstance(value, bool) or not isinstance(value, numbers.Real) or not holds(value):
        raise ValueError(f"{name} must be {must}, got {value!r}. {hint}")


def check_static_number(name: str, value: Any) -> None:
    """Raises TypeError for an array: these numbers fix shapes, so they cannot be traced."""
    if isinstance(value, jax.Array):
        raise TypeError(
            f"{name} fixes the shapes of the exchange and must be a plain Python number, got {value!r}. "
            f"With optax.inject_hyperparams name it in static_args, as in static_args=({name!r},)."
        )


def check_integer(name: str, value: Any, minimum: int, hint: str) -> None:
    """Raises ValueError unless `value` is an int >= minimum."""
    check_static_number(name, value)
    if isinstance(value, bool) or not isinstance(value, numbers.Integral) or value < minimum:
        raise ValueError(f"{name} must be a whole number >= {minimum}, got {value!r}. {hint}")


def check_one_of(name: str, value: object, allowed: tuple[Any, ...]) -> None:
    """Raises ValueError unless `value` is one of the allowed ones."""
    if value not in allowed:
        raise ValueError(f"{name} must be one of {allowed}, got {value!r}. Use {allowed[0]!r} if in doubt.")
