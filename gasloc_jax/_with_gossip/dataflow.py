"""Finds in a step's jaxpr which arrays of its state it trains.

JAX marks the equations of a differentiated function with "jvp" in their name stack, and those of its backward pass with
"transpose". An array is trained if the former read it and its new value comes from the latter. Moments are not read, and
statistics and frozen weights get no gradient.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params

from _scape_common.jaxpr_interpreter import interpret

Indices = frozenset[int]  # of the state's arrays

_COPIES = (
    "convert_element_type",
    "copy",
    "device_put",
    "pvary",
    "reshard",
    "sharding_constraint",
    "stop_gradient",
)
_CALLS = ("jit", "closed_call", "checkpoint", "remat2", "custom_jvp_call", "custom_vjp_call", "shard_map")
_CONTROL_FLOW = ("cond", "scan", "while")


class Roles(NamedTuple):
    """Describes what one program does with each array of the state.

    Attributes:
      differentiates: whether it has a backward pass. Without one, only `changed` is known.
      trained: with a master weight in place of each copy.
      copies: array -> the master weight from which it is cast in every step.
      coupled: pairs of a trained array and another that may hold its weights too, as with lookahead.
      overwritten: trained arrays whose new values do not depend on the old ones, so that an exchange would be undone.
    """

    differentiates: bool
    changed: set[int]
    trained: set[int]
    copies: dict[int, int]
    coupled: set[tuple[int, int]]
    overwritten: set[int]


@dataclasses.dataclass(frozen=True, eq=False)
class _Value:
    """Describes a traced value.

    Attributes:
      sources: the arrays from which it is computed outside of differentiated functions.
      origin: is shared with its casts, and is the index for an array of the state.
      difference: the origins of a and b, if it is a - b.
    """

    sources: Indices = frozenset()
    has_gradient: bool = False
    origin: object = dataclasses.field(default_factory=object)
    difference: tuple[object, object] | None = None


def _combine(values: Sequence[_Value]) -> _Value:
    return _Value(frozenset().union(*(x.sources for x in values)), any(x.has_gradient for x in values))


def _either(values: Sequence[_Value]) -> _Value:
    """Merges branches. If some only skip an update, the result counts as that update."""
    origins = {x.origin for x in values if x.has_gradient} or {x.origin for x in values}
    merged = _combine(values)
    return dataclasses.replace(merged, origin=origins.pop()) if len(origins) == 1 else merged


class _Flow:
    """Interprets a jaxpr on `_Value`s. `reads` collects the sources of each input of a differentiated function."""

    def __init__(self) -> None:
        self.reads: set[Indices] = set()
        self.differentiates = False

    def run(self, jaxpr: Jaxpr, inputs: Sequence[_Value]) -> list[_Value]:
        arguments = [*(_Value() for _ in jaxpr.constvars), *inputs[len(inputs) - len(jaxpr.invars) :]]
        return interpret(jaxpr, arguments, self._evaluate, lambda _: _Value())

    def _evaluate(self, _: int, eqn: JaxprEqn, operands: list[_Value]) -> Sequence[_Value]:
        name, scope = eqn.primitive.name, str(eqn.source_info.name_stack)
        if "jvp(" in scope or "transpose(" in scope:
            # Weights that the step has updated already, as in a GAN, would make their moments count as read.
            self.reads.update(x.sources for x in operands if not x.has_gradient)
            self.differentiates |= "transpose(" in scope
            return [_Value(has_gradient="transpose(" in scope) for _ in eqn.outvars]
        if name in _COPIES or name == "optimization_barrier":
            return operands
        if name in _CALLS + _CONTROL_FLOW:  # of a loop, one iteration shows all that matters here
            bodies = jaxprs_in_params({key: x for key, x in eqn.params.items() if key != "cond_jaxpr"})
            results = zip(*(self.run(body, operands) for body in bodies), strict=True)
            return [_either(x) if len(x) > 1 else x[0] for x in results]
        if name == "select_n":  # its condition, such as a test for overflow, does not count
            return [_either(operands[1:])]
        return [_result_of(eqn, operands, x.aval) for x in eqn.outvars]


def _result_of(eqn: JaxprEqn, operands: list[_Value], aval: Any) -> _Value:
    name = eqn.primitive.name
    if getattr(aval, "shape", ()) and name not in ("reshape", "broadcast_in_dim"):
        # A global norm or a loss scale would connect everything.
        operands = [
            x if getattr(v.aval, "shape", ()) else _Value() for x, v in zip(operands, eqn.invars, strict=True)
        ]
    result = _Value() if name == "is_finite" else _combine(operands)
    if name == "sub":
        return dataclasses.replace(result, difference=(operands[0].origin, operands[1].origin))
    # An optax transformation that holds master weights can only set a parameter p to p + (master - p).
    for p, update in (operands, operands[::-1]) if name == "add" else ():
        if update.difference and update.difference[1] == p.origin:
            return dataclasses.replace(result, origin=update.difference[0])
    return result


def find_roles(jaxpr: Jaxpr, first: int, like: Sequence[Any], floats: set[int]) -> Roles:
    """Analyzes a step that takes arrays like `like` from its argument `first` on, and returns their new values first."""
    inputs, flow = [_Value() for _ in jaxpr.invars], _Flow()
    for i in floats:
        inputs[first + i] = _Value(frozenset([i]), origin=i)
    new = flow.run(jaxpr, inputs)
    read, changed = frozenset().union(*flow.reads), {i for i in floats if new[i].origin != i}
    moments = {i for i in changed - read if new[i].has_gradient}
    trained = {i for i in changed & read if new[i].has_gradient or new[i].sources & moments}

    def peers(i: int) -> list[int]:
        return [j for j in new[i].sources & changed if j != i and like[j].shape == like[i].shape]

    def is_master(j: int, i: int) -> bool:
        is_preferred = like[j].dtype.itemsize > like[i].dtype.itemsize or i not in new[j].sources
        return new[j].origin == new[i].origin and is_preferred

    copies = {i: j for i in changed for j in peers(i) if is_master(j, i) and {i, j} & trained}
    trained = {copies.get(i, i) for i in trained}
    coupled, followers = set(), set()
    for i in trained:
        for j in set(peers(i)) - set(copies):
            if j not in trained:
                coupled |= {(i, j)} if i in new[j].sources else set()
            elif i not in new[j].sources and any({i, j} <= x for x in flow.reads):
                coupled.add((i, j))  # such as a gradient at the point that Nesterov's velocity leads to
            elif i not in new[j].sources:
                followers.add(i)  # an EMA that the loss reads as a teacher or a target network
    trained -= followers
    overwritten = {i for i in trained if i not in new[i].sources}
    return Roles(flow.differentiates, changed, trained, copies, coupled, overwritten)
