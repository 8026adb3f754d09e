"""Walks a jaxpr with a custom rule for its equations, to analyze it or to evaluate it with changes."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

from jax.extend.core import Jaxpr, JaxprEqn, Literal, Var, jaxprs_in_params


def interpret[Value](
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


def scan_counts(eqn: JaxprEqn) -> tuple[int, int]:
    """Returns the numbers of a scan's constants and carries."""
    consts, carries, _ = eqn.params["ft_in"].unpack()
    return len(consts), len(carries)


def named_axes(eqn: JaxprEqn) -> tuple[str, ...]:
    """Returns the mesh axes that a collective names."""
    axes = eqn.params.get("axis_name", eqn.params.get("axes")) or ()
    return tuple(a for a in (axes if isinstance(axes, tuple) else [axes]) if isinstance(a, str))


def all_equations(jaxpr: Jaxpr) -> Iterator[JaxprEqn]:
    """Yields the equations of a jaxpr, each followed by those of the functions that it calls."""
    for eqn in jaxpr.eqns:
        yield eqn
        for inner in jaxprs_in_params(eqn.params):
            yield from all_equations(inner)
