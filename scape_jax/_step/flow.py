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

WRONG_ROWS = (
    TypeError,
    ValueError,
    AssertionError,
)  # what a function raises that takes only a certain number of rows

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
_GUARDS = _ADDS | {"eq", "ne", "lt", "le", "gt", "ge", "clamp"}


class Facts(NamedTuple):
    """Of one value.

    Attributes:
      sources: the bits of what it depends on.
      size: the logarithm of its size.
      totals: if it is a count, such as `maximum(sum(mask), 1)`: the place and size of each sum in it.
      is_scaled: whether that count has been multiplied or divided, after which a bound means something else.
      step: the number of the operation that made it.
    """

    sources: int = 0
    size: float = 0.0
    totals: tuple[tuple[Place, float], ...] = ()
    is_scaled: bool = False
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
        found = [(op, _divisor(op.eqn)) for op in self.operations]
        return [(op, at) for op, at in found if at is not None and op.inputs[at].totals]

    def _walk(self, jaxpr: Any, consts: Sequence[Facts], args: Sequence[Facts], around: Place) -> list[Facts]:
        known = dict(zip(jaxpr.constvars, consts, strict=False)) | dict(zip(jaxpr.invars, args, strict=True))

        def read(x: Any) -> Facts:
            return constant(x.val) if isinstance(x, Literal) else known.get(x, Facts())

        for i, eqn in enumerate(jaxpr.eqns):
            inputs, place = [read(x) for x in eqn.invars], (*around, i)
            results = self._called(eqn, inputs, place)
            if results is None:
                self.operations.append(Operation(place, eqn, inputs))
                results = [_after(eqn, inputs, place)._replace(step=len(self.operations) - 1)] * len(
                    eqn.outvars
                )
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
        if name == "scan":  # what it adds to a carry grows with its length
            own = {id(x) for x in inner[0].invars}
            own |= {
                id(e.outvars[0])
                for e in inner[0].eqns
                if e.primitive.name in _KEEPS and id(e.invars[0]) in own
            }
            added = {
                e.outvars[0]
                for e in inner[0].eqns
                if e.primitive.name == "add" and own & {*map(id, e.invars)}
            }
            more = math.log(eqn.params["length"] or 1)
            for i, (x, outer) in enumerate(zip(inner[0].outvars, eqn.outvars, strict=True)):
                if not isinstance(x, Literal) and x in added and x.aval.shape == outer.aval.shape:
                    totals = tuple((at, size + more) for at, size in results[i].totals)
                    results[i] = results[i]._replace(size=results[i].size + more, totals=totals)
        return [x._replace(sources=_sources(inputs)) for x in results]


def _sources(inputs: Sequence[Facts]) -> int:
    return functools.reduce(operator.or_, (x.sources for x in inputs), 0)


def _divisor(eqn: Any) -> int | None:
    name = eqn.primitive.name
    if name not in ("div", "integer_pow") or not jnp.issubdtype(eqn.outvars[0].aval.dtype, np.floating):
        return None
    return 1 if name == "div" else 0 if eqn.params["y"] == -1 else None


def _after(eqn: Any, inputs: list[Facts], place: Place) -> Facts:
    """Of the results of an operation."""
    name, facts = eqn.primitive.name, Facts(_sources(inputs), _size(eqn, inputs))
    if name in ("reduce_sum", "dot_general") and facts.sources & (BATCH | OWN_KEY):
        # Every softmax and every norm has sums with a result for each row. Leaving them out spares most losses a trace.
        is_count = not eqn.outvars[0].aval.shape or (name == "reduce_sum" and not facts.sources & TRAINED)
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
    if name in _KEEPS:
        return sizes[0]
    if name in ("mul", "div"):
        return sizes[0] + (sizes[1] if name == "mul" else -sizes[1])
    if name == "integer_pow":
        return sizes[0] * eqn.params["y"]
    if name in _ADDS or name in ("concatenate", "stack"):
        terms = inputs[name == "select_n" :]
        # A constant beside a value of the batch is a bound or an epsilon.
        sizes = [x.size for x in terms if x.sources & BATCH] or [x.size for x in terms]
        return float(np.logaddexp.reduce(sizes)) - (0.0 if name in _ADDS else math.log(len(sizes)))
    # Of an unknown function nothing follows but that it stays the same if its inputs do. The factor keeps sizes small.
    size = sizes[0] if name == "reduce_sum" else 0.137 * sum(sizes) / max(1, len(sizes))
    summed = (
        eqn.params["dimension_numbers"][0][0]
        if name == "dot_general"
        else eqn.params["axes"]
        if name == "reduce_sum"
        else ()
    )
    return size + sum(math.log(eqn.invars[0].aval.shape[axis] or 1) for axis in summed)
