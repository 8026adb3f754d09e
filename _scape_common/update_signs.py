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
        if isinstance(x, Literal) and np.ndim(x.val) == 0:
            return _Sign(float(np.real(x.val)), _SCALAR)
        # If the optimizer got no traced parameters, any input may be one.
        array = _Sign(1.0, _ARRAY, is_parameter=not (self._check and self._check.params))
        unknown = array if getattr(x.aval, "shape", ()) else _Sign(0.5, _SCALAR)
        return unknown if isinstance(x, Literal) else self.signs.get(x, unknown)

    def _run(self, eqns: Sequence[JaxprEqn]) -> None:
        for eqn in (x for x in eqns if "jvp(" not in str(x.source_info.name_stack)):
            operands, check = list(map(self.read, eqn.invars)), check_of(eqn)
            if isinstance(check, _Descent):
                own = _Sign(-0.5, _UPDATE) if check is self._check else None
                # Another optimizer has negated its inputs, however it computes.
                other = _Sign(math.nan if check.is_outer else -0.5, _ARRAY)
                given = [_Sign(-x.number, _UPDATE) for x in map(self.read, check.grads) if x.rank == _UPDATE]
                results = [own or (given[0] if given and not check.is_outer else other)] * len(eqn.outvars)
            elif eqn.primitive.name in ("jit", "closed_call", "custom_jvp_call", "cond", "scan"):
                branches = [self._call(body, operands) for body in jaxprs_in_params(eqn.params)]
                results = list(map(_merge, zip(*branches, strict=True)))
            else:
                results = [self._apply(eqn, operands)] if operands and len(eqn.outvars) == 1 else []
            self.signs.update(zip(eqn.outvars, results, strict=False))

    def _call(self, body: Any, operands: list[_Sign]) -> list[_Sign]:
        self.signs.update(zip(reversed(body.invars), reversed(operands), strict=False))
        self._run(body.eqns)
        return list(map(self.read, body.outvars))

    def _apply(self, eqn: JaxprEqn, operands: list[_Sign]) -> _Sign:
        name, first, aval = eqn.primitive.name, operands[0], eqn.outvars[0].aval
        ranks, limit = [x.rank for x in operands], _UPDATE if getattr(aval, "shape", ()) else _SCALAR
        if name in _COPIES:
            return first
        if name in _EVEN or getattr(aval, "dtype", bool) == np.bool_ or eqn.params.get("y", 1) % 2 == 0:
            return _Sign(0.5, min(*ranks, _ARRAY, limit))
        if name in ("mul", "div", "dot_general"):
            number = 0.5 if eqn.invars[0] is eqn.invars[1] else first.number * operands[1].number
            return _Sign(number, min(max(ranks), _ARRAY if min(ranks) == _UPDATE else _UPDATE, limit))
        if name in ("neg", "sub"):
            operands = [*operands[:-1], operands[-1]._replace(number=-operands[-1].number)]
        result = _merge(operands[name == "select_n" :] if name in _MERGING else operands[:1])
        if name in ("add", "sub") and result.rank == _UPDATE and any(x.is_parameter for x in operands):
            self.applied.append(result.number)
            return _Sign(math.nan, _ARRAY)
        self.has_moments |= name == "add" and result.rank == _UPDATE and min(ranks) < _UPDATE
        return _Sign(result.number, min(result.rank, limit))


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
    return any(-1 != flow.read(x).number < 0 for x in filter(None, map(tracer_variable, leaves)))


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
        # The jaxpr outlives the trace, and must not keep its tracers alive.
        eqns, self.read_equations = self.read_equations(), list
        flow, read = _Flow(eqns, self), {id(x) for eqn in eqns for x in eqn.invars}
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
