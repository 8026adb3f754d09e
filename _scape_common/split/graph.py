"""Defines the graph of a function of a batch, in which calls are inlined and each reduction over rows is an operation."""

import dataclasses
import enum
import functools
import itertools
import math
from collections.abc import Callable, Iterable
from fractions import Fraction
from typing import Any, NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.dtypes import float0
from jax.extend.core import JaxprEqn
from jax.sharding import PartitionSpec

from _scape_common.split.primitives import RULES, Kind

ORIGINAL = "the batch's order"
BY_GROUP = "the order of whichever sort has put the groups together"
OWN_ROW = "the row's own position"
_is_subtype = functools.cache(jnp.issubdtype)  # which is asked for each operand


class SplitError(ValueError):
    """The function does something that a part of the batch cannot do without the other parts' rows."""


class Form(enum.IntEnum):
    """Names the versions in which a value can be computed. Most values have only the first."""

    GLOBAL = 0  # as on the global batch
    LOCAL = 1  # as if the part's rows were the whole batch, which is what an index into them needs
    ESTIMATED = 2  # with counts that are estimated from the part, to go with its other statistics


class Sizes(NamedTuple):
    """Holds the numbers of rows of the global batch, of the two traces, and of a part, which is one worker's micro-batch."""

    whole: int
    base: int
    twin: int
    part: int

    def of_whole(self, base: Any, twin: Any) -> Any:
        return base if self.whole == self.base else twin

    def of_part(self, base: Any, twin: Any) -> Any:
        """Extrapolates a number, an array or nested tuples of them from the two traces to a part."""
        if isinstance(base, tuple):
            return tuple(map(self.of_part, base, twin, strict=True))
        if np.array_equal(base, twin):
            return base
        return base + (twin - base) * (self.part - self.base) // (self.twin - self.base)


class Sort(NamedTuple):
    """Names a sort by the place that calls it, which `remat` does not change. One by integers `makes_groups`."""

    place: Any
    makes_groups: bool


class Layout(NamedTuple):
    """Says which row of the batch lies where along a value's row axis. None fits anything, as a broadcast does.

    Attributes:
      cycles: how often the axis runs through the batch: 2 after `concatenate([x, y])`, and 1/2 after `x.reshape(2, -1)`.
      order: ORIGINAL, BY_GROUP, or the `Sort` that has permuted the rows.
      points_to: for indices of rows, the order of the rows that they index, or OWN_ROW.
      span: the number of rows over which these indices range.
      column: where they lie on the last axis, if that has other indices too.
      is_repeated: it is a residual of a `shard_map`, and equal on all workers.
    """

    cycles: Fraction | None = None
    order: Any = None
    points_to: Any = None
    span: Fraction | None = None
    column: int = 0
    is_repeated: bool = False

    @property
    def is_sorted(self) -> bool:
        return self.order not in (None, ORIGINAL)


AS_IN_BATCH = Layout(cycles=Fraction(1), order=ORIGINAL)  # each row once, in the batch's order


@dataclasses.dataclass(eq=False)
class Value:
    """Holds one array of the function.

    Attributes:
      aval: its type in the base trace.
      name, inputs: the primitive that computes it, and from what.
      forms: by position, the inputs that it takes in a fixed form. It takes the others in its own.
      axis: the axis of its rows, if it has any.
      is_per_device: it differs between the parts although its shape does not show that, as inside a `shard_map`.
      degree: it grows with this power of the batch size, so that a sum has 1 and a mean has 0.
      constant: for a literal, its values in the two traces.
      refusal: why a part cannot compute it.
      global_refusal: why a part can compute only its local form.
      is_cut: it has other rows in a part than in the batch, which is right only for what `chunks` accepts.
      source: the calls of jitted functions around its equation, and then that equation.
    """

    aval: Any
    name: str = "copy"
    inputs: list[Value] = dataclasses.field(default_factory=list, repr=False)
    forms: dict[int, Form] = dataclasses.field(default_factory=dict)
    axis: int | None = None
    layout: Layout = dataclasses.field(default_factory=Layout)
    is_per_device: bool = False
    degree: float = 0.0
    constant: tuple[Any, Any] | None = None
    refusal: str | None = None
    global_refusal: str | None = None
    is_cut: bool = False
    source: tuple[JaxprEqn, ...] = dataclasses.field(default=(), repr=False)
    id: int = dataclasses.field(default_factory=itertools.count().__next__)

    @property
    def has_rows(self) -> bool:
        return self.axis is not None or self.is_per_device

    @property
    def length(self) -> int:
        """Returns the length of the row axis in the base trace."""
        return self.aval.shape[self.axis]

    @property
    def scalar(self) -> Fraction | None:
        """Returns the finite literal of which it is a broadcast, or None."""
        if self.name in ("copy", "convert_element_type", "broadcast_in_dim") and len(self.inputs) == 1:
            return self.inputs[0].scalar
        if self.constant is None or self.constant[0].size != 1 or self.aval.dtype == float0:
            return None
        number = self.constant[0].item().real
        return Fraction(number) if math.isfinite(number) else None


def is_backward(names: Any) -> bool:
    """Returns whether a name stack is that of a backward pass, and not of a gradient inside the differentiated function."""
    return "transpose(" in str(names).partition("jvp(")[0]


def is_integer(x: Value) -> bool:
    return _is_subtype(getattr(x.aval, "dtype", float), jnp.integer)


def is_float(x: Value) -> bool:
    return _is_subtype(getattr(x.aval, "dtype", int), jnp.inexact)


@dataclasses.dataclass(eq=False)
class Op:
    """Computes `outputs`. It has the equation that it comes from, and that one's name stack with those of inlined calls."""

    eqn: JaxprEqn
    names: Any
    outputs: list[Value]


@dataclasses.dataclass(eq=False)
class Bind(Op):
    """Applies a primitive with the parameters of a part.

    Attributes:
      draws: it draws other random numbers for each "part" or "micro-batch".
      is_whole: it makes the rows of the whole batch instead, of which a part keeps its own.
    """

    params: Callable[[], dict[str, Any]]
    draws: str | None = None
    is_whole: bool = False


@dataclasses.dataclass(eq=False)
class Apply(Op):
    """Computes one output by a function of the worker's index and the inputs."""

    fn: Callable[..., Any]


@dataclasses.dataclass(eq=False)
class Barrier(Op):
    """Passes each output's input through one optimization barrier, which is all that is left of a differentiated `remat`."""


@dataclasses.dataclass(eq=False)
class Reduction(Op):
    """Combines the parts' results of a reduction over rows. Further inputs are the predicates of branches around it.

    Attributes:
      is_assumed: the primitive is a kernel. It may sum a gradient, which is the only reduction that it is trusted with.
      in_while: it runs an unknown number of times, so that its results cannot be collected.
    """

    kind: Kind
    is_assumed: bool = False
    in_while: bool = False


@dataclasses.dataclass(eq=False)
class Nested(Op):
    """Runs lists of operations, which read the values around them. `inner` are all values that they compute."""

    bodies: list[list[Op]]
    inner: list[Value]


@dataclasses.dataclass(eq=False)
class Scan(Nested):
    """Scans. Each of `carries` has its first and its next value as inputs, and `outputs` begin with their last ones.

    Attributes:
      kinds: for each carry "constant", or the kind of reduction if the body only accumulates in it, or None.
    """

    carries: list[Value]
    kinds: list[str | None]
    slices: list[Value]
    length: int


@dataclasses.dataclass(eq=False)
class While(Nested):
    """Loops. Its bodies are the condition and the step, and its outputs are carries like those of a `Scan`."""

    predicate: Value


@dataclasses.dataclass(eq=False)
class Cond(Nested):
    """Runs one of its bodies. The inputs of each output are those bodies' results, and then `index`."""

    index: Value


@dataclasses.dataclass(eq=False)
class ShardMap(Nested):
    """Maps its body over `axes`, which are those of a user's `shard_map` that lie inside a worker."""

    arguments: list[Value]
    axes: tuple[str, ...]
    in_specs: list[PartitionSpec]
    out_specs: list[PartitionSpec]


@dataclasses.dataclass
class Graph:
    """Holds a function. `inputs` are its arguments, after the arrays that it closes over, whose values are `consts`."""

    sizes: Sizes
    axes: tuple[str, ...]
    num_workers: int
    ops: list[Op] = dataclasses.field(default_factory=list)
    values: list[Value] = dataclasses.field(default_factory=list)
    consts: list[Any] = dataclasses.field(default_factory=list)
    inputs: list[Value] = dataclasses.field(default_factory=list)
    outputs: list[Value] = dataclasses.field(default_factory=list)
    effects: list[Value] = dataclasses.field(default_factory=list)
    reductions: dict[Value, Reduction] = dataclasses.field(default_factory=dict)
    communicates: bool = False  # by collectives of its own over the workers, outside of a shard_map

    @property
    def draws(self) -> list[Value]:
        """Returns the values that are random numbers."""
        return [
            x for x in self.values if x.name in RULES and RULES[x.name].draws and x.name != "random_split"
        ]


def reachable(start: Iterable[Any], neighbours: Callable[[Any], Iterable[Any]]) -> set[Any]:
    """Returns the nodes of `start`, their neighbours, the neighbours of those, and so on."""
    found = set(start)
    pending = list(found)
    while pending:
        new = set(neighbours(pending.pop())) - found
        found |= new
        pending += new
    return found
