"""What the jaxpr of a loss function shows without being run: where its values come from, and how they grow with the batch.

No operation says that it works on the rows of a batch. So the function is traced twice, the second time with twice as many
rows, and each value gets a size: what it would be if all arrays held ones. A sum over the rows doubles it, and a mean does
not.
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
from jax.extend.core import Literal, jaxprs_in_params

BATCH, OWN_KEY, TRAINED = 1, 2, 4  # what a value may depend on, as bits

# The numbers of an equation and of the calls of jit around it. None stands for any other call, which cannot be entered.
Place = tuple[int | None, ...]

_KEEPS = {
    "convert_element_type",
    "broadcast_in_dim",
    "reshape",
    "squeeze",
    "stop_gradient",
    "copy",
    "pvary",
    "reshard",
}
_KEEPS |= {"sharding_constraint", "device_put", "neg", "abs", "transpose", "slice", "split", "unstack"}
_ADDS = {"add", "sub", "max", "min", "select_n"}
_GUARDS = _ADDS | {"eq", "ne", "lt", "le", "gt", "ge", "clamp", "concatenate", "stack"}
_LINEAR = (_KEEPS - {"abs"}) | {
    "add",
    "sub",
    "select_n",
    "reduce_sum",
    "psum",
    "psum_invariant",
    "concatenate",
    "stack",
}


class Facts(NamedTuple):
    """Of one value.

    Attributes:
      sources: the bits of what it depends on.
      size: the logarithm of its size.
      totals: if it is a count, such as `maximum(sum(mask), 1)`: the place and size of each sum in it.
      is_scaled: whether that count has been multiplied or divided, after which a bound means something else.
      linear, bent: the places of the divisions by a count in whose quotient it is linear, and is not.
      step: the number of the operation that made it.
    """

    sources: int = 0
    size: float = 0.0
    totals: tuple[tuple[Place, float], ...] = ()
    is_scaled: bool = False
    linear: frozenset[Place] = frozenset()
    bent: frozenset[Place] = frozenset()
    step: int | None = None


class Operation(NamedTuple):
    place: Place
    eqn: Any
    inputs: list[Facts]


def has_doubled(size: float, of_twice: float) -> bool:
    return math.isclose(of_twice - size, math.log(2), abs_tol=1e-6)


def constant(x: Any, sources: int = 0) -> Facts:
    """Of a literal or a constant. Its numbers may follow from the number of rows."""
    is_known = not isinstance(x, jax.Array) or (
        not isinstance(x, jax.core.Tracer) and x.size <= 8 and x.is_fully_addressable
    )
    if (
        sources
        or not is_known
        or not 0 < np.size(x) < 1 << 16
        or not jnp.issubdtype(jax.typeof(x).dtype, np.number)
    ):
        return Facts(sources)
    mean = float(np.abs(np.asarray(x)).astype(np.float64).mean())
    return Facts(size=math.log(mean) if 0 < mean < math.inf else 0.0)


@dataclasses.dataclass
class Flow:
    """All operations of a jaxpr, also those inside its calls, loops and branches, and the facts of its results."""

    operations: list[Operation] = dataclasses.field(default_factory=list)
    results: list[Facts] = dataclasses.field(default_factory=list)

    @classmethod
    def of(cls, jaxpr: Any, consts: Sequence[Facts], args: Sequence[Facts]) -> "Flow":
        flow = cls()
        flow.results = flow._walk(jaxpr, consts, args, ())
        return flow

    @functools.cached_property
    def divisions(self) -> list[tuple[Operation, int]]:
        """The operations that divide by a count, and which of their inputs it is."""
        found = [(op, _divisor(op.eqn, op.inputs)) for op in self.operations]
        return [(op, at) for op, at in found if at is not None]

    def _walk(self, jaxpr: Any, consts: Sequence[Facts], args: Sequence[Facts], around: Place) -> list[Facts]:
        known = dict(zip(jaxpr.constvars, consts, strict=False)) | dict(zip(jaxpr.invars, args, strict=True))

        def read(x: Any) -> Facts:
            return constant(x.val) if isinstance(x, Literal) else known.get(x, Facts())

        for i, eqn in enumerate(jaxpr.eqns):
            inputs, place = [read(x) for x in eqn.invars], (*around, i)
            results = self._called(eqn, inputs, place)
            if results is None:
                self.operations.append(Operation(place, eqn, inputs))
                facts = _with_quotients(_after(eqn, inputs, place), eqn, inputs, place)
                results = [facts._replace(step=len(self.operations) - 1)] * len(eqn.outvars)
            known.update(zip(eqn.outvars, results, strict=True))
        return [read(x) for x in jaxpr.outvars]

    def _called(self, eqn: Any, inputs: list[Facts], place: Place) -> list[Facts] | None:
        """The results of a call, a scan or a conditional; None for any other operation."""
        name = eqn.primitive.name
        inner: list[Any] = list(jaxprs_in_params(eqn.params))
        fits = all(len(x.outvars) == len(eqn.outvars) and len(x.invars) <= len(inputs) for x in inner)
        if not inner or not fits or name.startswith(("scatter", "reduce", "select", "pallas")):
            return None
        if name == "jit":
            consts = [constant(x) for x in eqn.params["jaxpr"].consts]
            return self._walk(inner[0], consts, inputs, place)
        branches = [self._walk(x, (), inputs[len(inputs) - len(x.invars) :], (*place, None)) for x in inner]
        results = [max(of_one, key=lambda x: x.sources) for of_one in zip(*branches, strict=True)]
        for i in _added_up(inner[0], eqn) if name == "scan" else ():
            more = math.log(eqn.params["length"] or 1)
            totals = tuple((at, size + more) for at, size in results[i].totals)
            results[i] = results[i]._replace(size=results[i].size + more, totals=totals)
        return [x._replace(sources=_sources(inputs)) for x in results]


def _sources(inputs: Sequence[Facts]) -> int:
    return functools.reduce(operator.or_, (x.sources for x in inputs), 0)


def _added_up(body: Any, scan: Any) -> list[int]:
    """The numbers of the results that are carried, and to which each pass adds."""
    given, added = {id(x) for x in body.invars}, set()
    for eqn in body.eqns:
        if any(id(x) in given for x in eqn.invars):
            given |= {id(eqn.outvars[0])} if eqn.primitive.name in _KEEPS else set()
            added |= {id(eqn.outvars[0])} if eqn.primitive.name == "add" else set()
    pairs = enumerate(zip(body.outvars, scan.outvars, strict=True))
    return [i for i, (x, outer) in pairs if id(x) in added and x.aval.shape == outer.aval.shape]


def _divisor(eqn: Any, inputs: list[Facts]) -> int | None:
    """Which input is the divisor, if the operation divides by what may be a count."""
    name, power = eqn.primitive.name, eqn.params.get("y")
    if name == "pow":
        power = getattr(eqn.invars[1], "val", None)
    at = 1 if name == "div" else 0 if name in ("pow", "integer_pow") and np.all(power == -1) else None
    if at is None or not jnp.issubdtype(eqn.outvars[0].aval.dtype, np.floating):
        return None
    return at if _may_be_count(inputs[at].sources, eqn.invars[at]) else None


def _may_be_count(sources: int, variable: Any) -> bool:
    # Every softmax and every norm has sums with a result for each row. Leaving them out spares most losses a trace.
    return bool(sources & (BATCH | OWN_KEY)) and not (variable.aval.shape and sources & TRAINED)


def _with_quotients(facts: Facts, eqn: Any, inputs: list[Facts], place: Place) -> Facts:
    name = eqn.primitive.name
    if name in ("eq", "ne", "is_finite"):  # guards against 0 / 0
        return facts
    linear = frozenset().union(*(x.linear for x in inputs))
    bent = frozenset().union(*(x.bent for x in inputs))
    others = [(x, v) for x, v in zip(inputs, eqn.invars, strict=True) if not x.linear]
    is_factor = len(others) == 1 and (name in ("mul", "dot_general") or (name == "div" and inputs[0].linear))
    # A mean times a number of this part's own, as its share of the targets is, has been weighted by its author.
    is_weighted = facts.sources & TRAINED and any(x.sources == BATCH and not v.aval.shape for x, v in others)
    if name not in _LINEAR and (not is_factor or (is_weighted and name != "div")):
        linear, bent = frozenset(), bent | linear
    return facts._replace(linear=linear | {place} if _divisor(eqn, inputs) is not None else linear, bent=bent)


def _after(eqn: Any, inputs: list[Facts], place: Place) -> Facts:
    """Of the results of an operation."""
    name, facts = eqn.primitive.name, Facts(_sources(inputs), _size(eqn, inputs))
    if name == "reduce_sum" or (name == "dot_general" and not eqn.outvars[0].aval.shape):
        is_count = _may_be_count(facts.sources, eqn.outvars[0])
        return facts._replace(totals=((place, facts.size),)) if is_count else facts
    counts = [x for x in inputs if x.totals]
    if not counts or any(x.sources and not x.totals for x in inputs):
        return facts
    totals, is_scaled = tuple(t for x in counts for t in x.totals), any(x.is_scaled for x in counts)
    if name in _GUARDS and is_scaled:
        totals = tuple(((None,), size) for _, size in totals)
    scales = (name == "mul" and len(counts) == 1) or (name == "div" and not inputs[1].totals)
    if scales or name in _KEEPS or name in _GUARDS:
        return facts._replace(totals=totals, is_scaled=is_scaled or scales)
    return facts


def _size(eqn: Any, inputs: list[Facts]) -> float:
    name, sizes = eqn.primitive.name, [x.size for x in inputs]
    if name in _GUARDS and eqn.outvars[0].aval.dtype == bool:
        return 0.0
    if name in (*_KEEPS, "gather", "dynamic_slice") or (name == "reduce_sum" and not summed_axes(eqn)):
        return sizes[0]
    if name in ("mul", "div"):
        return sizes[0] + (sizes[1] if name == "mul" else -sizes[1])
    if name == "integer_pow" or (name == "pow" and _divisor(eqn, inputs) is not None):
        return sizes[0] * eqn.params.get("y", -1)
    if name in _ADDS or name in ("concatenate", "stack"):
        terms = inputs[name == "select_n" :]
        # A constant beside a value of the batch is a bound or an epsilon.
        sizes = [x.size for x in terms if x.sources & BATCH] or [x.size for x in terms]
        return float(np.logaddexp.reduce(sizes)) - (0.0 if name in _ADDS else math.log(len(sizes)))
    if name == "scatter-add":
        return sizes[2] + math.log((eqn.invars[2].aval.size or 1) / (eqn.outvars[0].aval.size or 1))
    if axes := summed_axes(eqn):
        return sizes[0] + sum(math.log(eqn.invars[0].aval.shape[axis] or 1) for axis in axes)
    # Of an unknown function nothing follows but that it stays the same if its inputs do. The factor keeps sizes small.
    axes = eqn.params["dimension_numbers"][0][0] if name == "dot_general" else ()
    size = 0.137 * sum(sizes) / max(1, len(sizes))
    return size + sum(math.log(eqn.invars[0].aval.shape[axis] or 1) for axis in axes)


def summed_axes(eqn: Any) -> list[int]:
    """Those of a sum, which under a vmap may be a psum; none of other operations."""
    is_sum = eqn.primitive.name.startswith(("reduce_sum", "psum"))
    return [axis for axis in eqn.params["axes"] if isinstance(axis, int)] if is_sum else []
