"""Walks a jaxpr with a custom rule for its equations, to analyze it or to evaluate it with changes."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from jax.extend import source_info_util
from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var

Value = TypeVar("Value")


def interpret(
    jaxpr: Jaxpr,
    inputs: Sequence[Value],
    evaluate: Callable[[int, JaxprEqn, list[Value]], Sequence[Value]],
    read_literal: Callable[[Literal], Value],
) -> list[Value]:
    """Returns a jaxpr's outputs for its constants and arguments, calling `evaluate(index, equation, operands)` in order."""
    values = dict(zip([*jaxpr.constvars, *jaxpr.invars], inputs, strict=True))

    def read(atom: Var | Literal) -> Value:
        return read_literal(atom) if isinstance(atom, Literal) else values[atom]

    for index, eqn in enumerate(jaxpr.eqns):
        values.update(zip(eqn.outvars, evaluate(index, eqn, [read(x) for x in eqn.invars]), strict=True))
    return [read(x) for x in jaxpr.outvars]


def bind_equation(eqn: JaxprEqn, operands: Sequence[Any], params: dict[str, Any]) -> list[Any]:
    """Applies an equation's primitive to new operands and parameters in the current trace."""
    results = eqn.primitive.bind(*operands, **eqn.primitive.get_bind_params(params))
    return results if eqn.primitive.multiple_results else [results]


def source_context(eqn: JaxprEqn) -> AbstractContextManager[None]:
    """Returns a context in which new operations get the equation's source location and name stack."""
    names = source_info_util.current_name_stack() + eqn.source_info.name_stack
    return source_info_util.user_context(eqn.source_info.traceback, name_stack=names)
