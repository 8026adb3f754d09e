"""Analyzes the jaxpr of a loss function for what each value depends on, and how it scales with the batch size.

A jaxpr does not mark its batch axis. So the function is traced at two batch sizes, B and 2 B, and an abstract interpreter
gives each value the magnitude that it would have if all inputs were ones. Doubling the batch doubles that magnitude for a
sum over the batch, but not for a mean.
"""

import dataclasses
import functools
import math
import operator
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend.core import JaxprEqn, jaxprs_in_params

from _scape_common.jaxpr_interpreter import interpret

BATCH, LOCAL_KEY, TRAINED = 1, 2, 4  # bit flags for what a value depends on

# The indices of the enclosing jit calls and of the equation. None stands for any other call, which is not rewritten.
EqnPath = tuple[int | None, ...]

_PRESERVING = {
    "convert_element_type",
    "broadcast_in_dim",
    "reshape",
    "squeeze",
    "stop_gradient",
    "copy",
    "pvary",
    "reshard",
}
_PRESERVING |= {"sharding_constraint", "device_put", "neg", "abs", "transpose", "slice", "split", "unstack"}
_ADDITIVE = {"add", "sub", "max", "min", "select_n"}
_GUARDS = _ADDITIVE | {"eq", "ne", "lt", "le", "gt", "ge", "clamp", "concatenate", "stack"}
_LINEAR = (_PRESERVING - {"abs"}) | {
    "add",
    "sub",
    "select_n",
    "reduce_sum",
    "psum",
    "psum_invariant",
    "concatenate",
    "stack",
}


class ValueInfo(NamedTuple):
    """Holds what the analysis knows about one value of a jaxpr.

    Attributes:
      sources: the flags of the inputs that it depends on.
      size: the logarithm of its magnitude if all inputs were ones.
      totals: if it is a count, such as `maximum(sum(mask), 1)`, the path and size of each sum in it.
      is_scaled: whether that count has been multiplied or divided, which changes the meaning of a later clamp.
      linear, nonlinear: the paths of the divisions by a count on whose quotient it depends linearly, and nonlinearly.
      producer: the index of the operation that computed it.
    """

    sources: int = 0
    size: float = 0.0
    totals: tuple[tuple[EqnPath, float], ...] = ()
    is_scaled: bool = False
    linear: frozenset[EqnPath] = frozenset()
    nonlinear: frozenset[EqnPath] = frozenset()
    producer: int | None = None


class Operation(NamedTuple):
    path: EqnPath
    eqn: Any
    inputs: list[ValueInfo]


def has_doubled(size: float, doubled_size: float) -> bool:
    return math.isclose(doubled_size - size, math.log(2), abs_tol=1e-6)


def constant_info(x: Any, sources: int = 0) -> ValueInfo:
    """Returns the `ValueInfo` of a literal or constant, whose value may be derived from the batch size."""
    # Only small constants are read, since large ones would be slow to fetch and to average.
    is_known = not isinstance(x, jax.Array) or (
        not isinstance(x, jax.core.Tracer) and x.size <= 8 and x.is_fully_addressable
    )
    if (
        sources
        or not is_known
        or not 0 < np.size(x) < 1 << 16
        or not jnp.issubdtype(jax.typeof(x).dtype, np.number)
    ):
        return ValueInfo(sources)
    mean = float(np.abs(np.asarray(x)).astype(np.float64).mean())
    return ValueInfo(size=math.log(mean) if 0 < mean < math.inf else 0.0)


@dataclasses.dataclass
class Dataflow:
    """Lists all operations of a jaxpr, including those in calls, loops and branches, with their `ValueInfo`."""

    operations: list[Operation] = dataclasses.field(default_factory=list)
    results: list[ValueInfo] = dataclasses.field(default_factory=list)

    @classmethod
    def analyze(cls, jaxpr: Any, consts: Sequence[ValueInfo], args: Sequence[ValueInfo]) -> "Dataflow":
        flow = cls()
        flow.results = flow._analyze_jaxpr(jaxpr, consts, args, ())
        return flow

    @functools.cached_property
    def divisions(self) -> list[tuple[Operation, int]]:
        """Returns the operations that divide by a count, each with the index of its divisor among the inputs."""
        found = [(op, _divisor_index(op.eqn, op.inputs)) for op in self.operations]
        return [(op, at) for op, at in found if at is not None]

    def _analyze_jaxpr(
        self, jaxpr: Any, consts: Sequence[ValueInfo], args: Sequence[ValueInfo], prefix: EqnPath
    ) -> list[ValueInfo]:
        def evaluate(index: int, eqn: JaxprEqn, inputs: list[ValueInfo]) -> list[ValueInfo]:
            path = (*prefix, index)
            if (results := self._analyze_call(eqn, inputs, path)) is not None:
                return results
            self.operations.append(Operation(path, eqn, inputs))
            info = _propagate_linearity(_result_info(eqn, inputs, path), eqn, inputs, path)
            return [info._replace(producer=len(self.operations) - 1)] * len(eqn.outvars)

        consts = consts or [ValueInfo()] * len(jaxpr.constvars)
        return interpret(jaxpr, [*consts, *args], evaluate, lambda literal: constant_info(literal.val))

    def _analyze_call(self, eqn: Any, inputs: list[ValueInfo], path: EqnPath) -> list[ValueInfo] | None:
        """Analyzes the body of a call, scan or conditional, and returns None for any other operation."""
        name = eqn.primitive.name
        inner: list[Any] = list(jaxprs_in_params(eqn.params))
        fits = all(len(x.outvars) == len(eqn.outvars) and len(x.invars) <= len(inputs) for x in inner)
        if not inner or not fits or name.startswith(("scatter", "reduce", "select", "pallas")):
            return None
        if name == "jit":
            consts = [constant_info(x) for x in eqn.params["jaxpr"].consts]
            return self._analyze_jaxpr(inner[0], consts, inputs, path)
        branches = [
            self._analyze_jaxpr(x, (), inputs[len(inputs) - len(x.invars) :], (*path, None)) for x in inner
        ]
        results = [max(candidates, key=lambda x: x.sources) for candidates in zip(*branches, strict=True)]
        for i in _accumulated_carries(inner[0], eqn) if name == "scan" else ():
            log_length = math.log(eqn.params["length"] or 1)
            totals = tuple((at, size + log_length) for at, size in results[i].totals)
            results[i] = results[i]._replace(size=results[i].size + log_length, totals=totals)
        return [x._replace(sources=_union_of_sources(inputs)) for x in results]


def _union_of_sources(inputs: Sequence[ValueInfo]) -> int:
    return functools.reduce(operator.or_, (x.sources for x in inputs), 0)


def _accumulated_carries(body: Any, scan: Any) -> list[int]:
    """Returns the indices of a scan's carries to which each iteration adds."""
    inputs, sums = {id(x) for x in body.invars}, set()
    for eqn in body.eqns:
        if any(id(x) in inputs for x in eqn.invars):
            inputs |= {id(eqn.outvars[0])} if eqn.primitive.name in _PRESERVING else set()
            sums |= {id(eqn.outvars[0])} if eqn.primitive.name == "add" else set()
    pairs = enumerate(zip(body.outvars, scan.outvars, strict=True))
    return [i for i, (x, outer) in pairs if id(x) in sums and x.aval.shape == outer.aval.shape]


def _divisor_index(eqn: Any, inputs: list[ValueInfo]) -> int | None:
    """Returns the index of the divisor among the inputs if the operation may divide by a count, and None otherwise."""
    name, power = eqn.primitive.name, eqn.params.get("y")
    if name == "pow":
        power = getattr(eqn.invars[1], "val", None)
    divisor = 1 if name == "div" else 0 if name in ("pow", "integer_pow") and np.all(power == -1) else None
    if divisor is None or not jnp.issubdtype(eqn.outvars[0].aval.dtype, np.floating):
        return None
    return divisor if _may_be_count(inputs[divisor].sources, eqn.invars[divisor]) else None


def _may_be_count(sources: int, variable: Any) -> bool:
    # Every softmax and every norm has sums with a result for each row. Leaving them out spares most losses a trace.
    return bool(sources & (BATCH | LOCAL_KEY)) and not (variable.aval.shape and sources & TRAINED)


def _propagate_linearity(info: ValueInfo, eqn: Any, inputs: list[ValueInfo], path: EqnPath) -> ValueInfo:
    """Returns `info` with the divisions by a count on which an operation's result depends linearly and nonlinearly."""
    name = eqn.primitive.name
    if name in ("eq", "ne", "is_finite"):  # guards against 0 / 0
        return info
    linear = frozenset().union(*(x.linear for x in inputs))
    nonlinear = frozenset().union(*(x.nonlinear for x in inputs))
    others = [(x, v) for x, v in zip(inputs, eqn.invars, strict=True) if not x.linear]
    is_factor = len(others) == 1 and (name in ("mul", "dot_general") or (name == "div" and inputs[0].linear))
    # A mean times a local scalar, such as the shard's fraction of the targets, is already weighted by the user.
    is_weighted = info.sources & TRAINED and any(x.sources == BATCH and not v.aval.shape for x, v in others)
    if name not in _LINEAR and (not is_factor or (is_weighted and name != "div")):
        linear, nonlinear = frozenset(), nonlinear | linear
    return info._replace(
        linear=linear | {path} if _divisor_index(eqn, inputs) is not None else linear, nonlinear=nonlinear
    )


def _result_info(eqn: Any, inputs: list[ValueInfo], path: EqnPath) -> ValueInfo:
    """Infers the dependencies, magnitude and counts of an operation's results from those of its inputs."""
    name, info = eqn.primitive.name, ValueInfo(_union_of_sources(inputs), _result_log_magnitude(eqn, inputs))
    if name == "reduce_sum" or (name == "dot_general" and not eqn.outvars[0].aval.shape):
        is_count = _may_be_count(info.sources, eqn.outvars[0])
        return info._replace(totals=((path, info.size),)) if is_count else info
    counts = [x for x in inputs if x.totals]
    if not counts or any(x.sources and not x.totals for x in inputs):
        return info
    totals, is_scaled = tuple(t for x in counts for t in x.totals), any(x.is_scaled for x in counts)
    if name in _GUARDS and is_scaled:
        totals = tuple(((None,), size) for _, size in totals)
    scales = (name == "mul" and len(counts) == 1) or (name == "div" and not inputs[1].totals)
    if scales or name in _PRESERVING or name in _GUARDS:
        return info._replace(totals=totals, is_scaled=is_scaled or scales)
    return info


def _result_log_magnitude(eqn: Any, inputs: list[ValueInfo]) -> float:
    """Returns the logarithm of the magnitude of an operation's result, from those of its inputs."""
    name, sizes = eqn.primitive.name, [x.size for x in inputs]
    if name in _GUARDS and eqn.outvars[0].aval.dtype == bool:
        return 0.0
    if name in (*_PRESERVING, "gather", "dynamic_slice") or (name == "reduce_sum" and not summed_axes(eqn)):
        return sizes[0]
    if name in ("mul", "div"):
        return sizes[0] + (sizes[1] if name == "mul" else -sizes[1])
    if name == "integer_pow" or (name == "pow" and _divisor_index(eqn, inputs) is not None):
        return sizes[0] * eqn.params.get("y", -1)
    if name in _ADDITIVE or name in ("concatenate", "stack"):
        terms = inputs[name == "select_n" :]  # without a select's predicate
        # A constant beside a value of the batch is a bound or an epsilon.
        sizes = [x.size for x in terms if x.sources & BATCH] or [x.size for x in terms]
        return float(np.logaddexp.reduce(sizes)) - (0.0 if name in _ADDITIVE else math.log(len(sizes)))
    if name == "scatter-add":
        return sizes[2] + math.log((eqn.invars[2].aval.size or 1) / (eqn.outvars[0].aval.size or 1))
    if axes := summed_axes(eqn):
        return sizes[0] + sum(math.log(eqn.invars[0].aval.shape[axis] or 1) for axis in axes)
    # An unknown function is only known to be constant if its inputs are. The arbitrary factor keeps sizes small.
    axes = eqn.params["dimension_numbers"][0][0] if name == "dot_general" else ()
    size = 0.137 * sum(sizes) / max(1, len(sizes))
    return size + sum(math.log(eqn.invars[0].aval.shape[axis] or 1) for axis in axes)


def summed_axes(eqn: Any) -> list[int]:
    """Returns the array axes that an equation sums over, including a `psum` under `vmap`, or [] if it is not a sum."""
    is_sum = eqn.primitive.name.startswith(("reduce_sum", "psum"))
    return [axis for axis in eqn.params["axes"] if isinstance(axis, int)] if is_sum else []
