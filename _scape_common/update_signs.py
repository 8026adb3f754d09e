"""Follows signs through a trace, to find two optimizers in a row. Each negates its input, so together they ascend.

Gradients, parameters, states and unknown rates count as positive. The updates of an optimizer are then negative.
"""

import dataclasses
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var, jaxprs_in_params

from _scape_common._compat import trace_readers, tracer_variable
from _scape_common.trace_hook import attach_check, check_of
from _scape_common.typing import Grads, Params

_SCALAR, _ARRAY, _UPDATE = range(3)
_COPIES = (
    "convert_element_type",
    "copy",
    "pvary",
    "broadcast_in_dim",
    "reshard",
    "sharding_constraint",
    "stop_gradient",
)
_EVEN = ("abs", "square", "sqrt", "rsqrt", "exp", "pow")
_MERGING = ("add", "add_any", "sub", "max", "min", "clamp", "select_n", "concatenate")


class _Sign(NamedTuple):
    """Holds a number with a value's sign, or NaN. In a sum, the terms of the highest rank decide."""

    number: float
    rank: int
    is_parameter: bool = False


class _Flow:
    """Finds the signs of a trace's values.

    Attributes:
      applied: the signs with which the updates of `check` reach the parameters.
      has_moments: whether they are added to other arrays on their way.
    """

    def __init__(self, eqns: Sequence[JaxprEqn], check: _Descent | None = None):
        self._check, self.applied, self.has_moments = check, list[float](), False
        self.signs = dict.fromkeys(check.params if check else (), _Sign(1.0, _ARRAY, is_parameter=True))
        self._run(eqns)

    def read(self, x: Any) -> _Sign:
        """Returns the sign of a literal or a variable. One that was not computed here counts as positive."""
        if isinstance(x, Literal) and np.ndim(x.val) == 0:
            return _Sign(float(np.real(x.val)), _SCALAR)
        # If the optimizer got no traced parameters, any input may be one.
        array = _Sign(1.0, _ARRAY, is_parameter=not (self._check and self._check.params))
        unknown = array if getattr(x.aval, "shape", ()) else _Sign(0.5, _SCALAR)
        return unknown if isinstance(x, Literal) else self.signs.get(x, unknown)

    def _run(self, eqns: Sequence[JaxprEqn]) -> None:
        for eqn in eqns:
            # Gradients count as positive, however they are computed.
            if "jvp(" in str(eqn.source_info.name_stack):
                continue
            operands, check = list(map(self.read, eqn.invars)), check_of(eqn)
            if isinstance(check, _Descent):
                results = [self._sign_of_updates(check)] * len(eqn.outvars)
            elif eqn.primitive.name in ("jit", "closed_call", "custom_jvp_call", "cond", "scan"):
                branches = [self._call(body, operands) for body in jaxprs_in_params(eqn.params)]
                results = list(map(_merge, zip(*branches, strict=True)))
            else:
                results = [self._apply(eqn, operands)] if operands and len(eqn.outvars) == 1 else []
            self.signs.update(zip(eqn.outvars, results, strict=False))

    def _sign_of_updates(self, optimizer: _Descent) -> _Sign:
        """Returns the sign of what one of our optimizers has returned."""
        if optimizer is self._check:
            return _Sign(-0.5, _UPDATE)
        if optimizer.is_outer:
            return _Sign(math.nan, _ARRAY)
        # Another optimizer has negated its inputs, however it computes.
        updates = [x for x in map(self.read, optimizer.grads) if x.rank == _UPDATE]
        return _Sign(-updates[0].number, _UPDATE) if updates else _Sign(-0.5, _ARRAY)

    def _call(self, body: Any, operands: list[_Sign]) -> list[_Sign]:
        # From the end, since a conditional's first operand is its index.
        self.signs.update(zip(reversed(body.invars), reversed(operands), strict=False))
        self._run(body.eqns)
        return list(map(self.read, body.outvars))

    def _apply(self, eqn: JaxprEqn, operands: list[_Sign]) -> _Sign:
        """Returns the sign of a primitive's result. A scalar always has the lowest rank."""
        name, aval = eqn.primitive.name, eqn.outvars[0].aval
        ranks = [x.rank for x in operands]
        highest_rank = _UPDATE if getattr(aval, "shape", ()) else _SCALAR
        if name in _COPIES:
            return operands[0]
        is_even_power = eqn.params.get("y", 1) % 2 == 0
        if name in _EVEN or is_even_power or getattr(aval, "dtype", bool) == np.bool_:
            return _Sign(0.5, min(*ranks, _ARRAY, highest_rank))
        if name in ("mul", "div", "dot_general"):
            is_square = eqn.invars[0] is eqn.invars[1]
            number = 0.5 if is_square else operands[0].number * operands[1].number
            rank = _ARRAY if min(ranks) == _UPDATE else max(ranks)  # A product of two updates is no update.
            return _Sign(number, min(rank, highest_rank))
        if name in ("neg", "sub"):
            operands = [*operands[:-1], operands[-1]._replace(number=-operands[-1].number)]
        if name == "select_n":
            result = _merge(operands[1:])  # after the predicate
        else:
            result = _merge(operands) if name in _MERGING else operands[0]
        if name in ("add", "sub") and result.rank == _UPDATE and any(x.is_parameter for x in operands):
            self.applied.append(result.number)
            return _Sign(math.nan, _ARRAY)
        self.has_moments |= name == "add" and result.rank == _UPDATE and min(ranks) < _UPDATE
        return _Sign(result.number, min(result.rank, highest_rank))


def _merge(terms: Sequence[_Sign]) -> _Sign:
    """Returns the sign of a sum or a choice. Scalars that disagree, as in 1 - decay or a warm-up, are positive."""
    rank = max(x.rank for x in terms)
    first, *others = [x for x in terms if x.rank == rank and x.number] or terms
    if all(x.number * first.number > 0 for x in others):
        return first
    return _Sign(0.5 if rank == _SCALAR else math.nan, rank)


def has_optimizer_before(grads: Grads) -> bool:
    """Returns whether traced gradients have been negated and scaled. Negation alone makes a pseudo-gradient of a change."""
    leaves = jax.tree.leaves(grads)
    if not leaves or not (readers := trace_readers(leaves[0])):
        return False
    flow = _Flow(readers[0]())
    numbers = [flow.read(x).number for x in filter(None, map(tracer_variable, leaves))]
    return any(x < 0 and x != -1 for x in numbers)


@dataclasses.dataclass(eq=False, repr=False)
class _Descent:
    """Refuses a trace in which an optimizer's updates are reversed before they reach the parameters, or are returned."""

    grads: list[Var]
    params: list[Var]
    message: str
    is_outer: bool
    read_equations: Callable[[], list[JaxprEqn]]
    is_reversed: bool = False

    def report(self, used: tuple[int, ...]) -> None:
        """Raises ValueError if the traced step applies or returns the updates with the wrong sign."""
        # The jaxpr outlives the trace, and must not keep its tracers alive.
        eqns, self.read_equations = self.read_equations(), list
        flow = _Flow(eqns, self)
        # What no equation reads is a result of the step.
        read = {id(x) for eqn in eqns for x in eqn.invars}
        returned = [flow.read(x) for eqn in eqns for x in eqn.outvars if id(x) not in read]
        # Whoever returns an outer step with a plain negative factor may subtract it.
        signs = [x.number for x in returned if x.rank == _UPDATE and (flow.has_moments or not self.is_outer)]
        self.is_reversed |= any(x > 0 for x in flow.applied or signs)
        if self.is_reversed:
            raise ValueError(self.message)


def refuse_if_reversed(
    updates: Grads, grads: Grads, params: Params, message: str, *, is_outer: bool = False
) -> Any:
    """Tags an optimizer's traced updates, so that lowering raises ValueError if later lines reverse them."""
    leaves = jax.tree.leaves(updates)
    if not leaves or not (readers := trace_readers(leaves[0])):
        return updates
    inputs, weights = (list(filter(None, map(tracer_variable, jax.tree.leaves(x)))) for x in (grads, params))
    return attach_check(updates, _Descent(inputs, weights, message, is_outer, readers[0]))
