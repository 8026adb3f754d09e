"""Finds in a step's jaxpr which arrays of its state it trains.

JAX marks the equations of a differentiated function with "jvp" in their name stack, and those of its backward pass with
"transpose". An array is trained if the former read it and its new value comes from the latter. Moments are not read, and
statistics and frozen weights get no gradient.

Arrays of the state go by their index, and `new[i]` describes the new value of array i. A value's origin is an id that it
shares with its casts, its sources are the arrays from which it is computed outside of differentiated functions, and it
`trains` those for which it counts as a gradient or an update.
"""

import dataclasses
import itertools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from jax.extend.core import Jaxpr, JaxprEqn, jaxprs_in_params

from _scape_common.jaxpr_interpreter import interpret

Indices = frozenset[int]  # of the state's arrays
_DATA = -1  # stands among them for the batch and the model's outputs
_ANY = -2  # marks a gradient that is not yet attributed to one array

_COPIES = (
    "convert_element_type",
    "copy",
    "device_put",
    "optimization_barrier",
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
      learning: the changed arrays that depend on the data, perhaps without a gradient, and follow no other weights as an
        EMA does. Each has the changed arrays from which it is computed.
      carried: the number of arrays whose new values are computed from their own old ones.
      trained: with a master weight in place of each copy.
      copies: array -> the master weight from which it is cast in every step.
      coupled: pairs of a trained array and another that may hold its weights too, as with lookahead.
      overwritten: trained arrays whose new values do not depend on the old ones, so that an exchange would be undone.
    """

    differentiates: bool
    changed: set[int]
    learning: dict[int, set[int]]
    carried: int
    trained: set[int]
    copies: dict[int, int]
    coupled: set[tuple[int, int]]
    overwritten: set[int]


@dataclasses.dataclass(frozen=True, eq=False)
class _Value:
    """Describes a traced value.

    Attributes:
      origin: a number that it shares with its casts, which is the index for an array of the state.
      sources: the arrays from which it is computed outside of differentiated functions, and perhaps _DATA.
      trains: the arrays for which it counts as a gradient or an update, or _ANY.
      conditions: the origins of the predicates that may choose another value in its place.
      difference: a and b, if it is a - b.
      is_magnitude: whether it is a square, an absolute value, or a sum of these.
    """

    origin: int
    sources: Indices = frozenset()
    trains: Indices = frozenset()
    conditions: frozenset[int] = frozenset()
    difference: tuple[_Value, _Value] | None = None
    is_magnitude: bool = False


class _Flow:
    """Interprets a step on `_Value`s, with the same origins in every run.

    Args:
      owners: origin of updated weights -> their arrays. What else is computed from them, such as an EMA, is not trained.

    Attributes:
      reads: the inputs of differentiated functions.
      new: the new values of the state.
      gradients: the origins of what backward passes compute.
    """

    def __init__(self, jaxpr: Jaxpr, first: int, count: int, owners: Mapping[int, Indices]):
        self._owners, self._origins = owners, itertools.count(count)
        self.gradients: set[int] = set()
        self.reads: list[_Value] = []
        inputs = [_Value(next(self._origins), frozenset([_DATA])) for _ in jaxpr.invars]
        inputs[first : first + count] = (_Value(i, frozenset([i])) for i in range(count))
        self.new = self._run(jaxpr, inputs)
        self.differentiates = bool(self.gradients)

    def _run(self, jaxpr: Jaxpr, inputs: Sequence[_Value]) -> list[_Value]:
        arguments = [*(self._combine() for _ in jaxpr.constvars), *inputs[len(inputs) - len(jaxpr.invars) :]]
        return interpret(jaxpr, arguments, self._evaluate, lambda _: self._combine())

    def _evaluate(self, _: int, eqn: JaxprEqn, operands: list[_Value]) -> Sequence[_Value]:
        """Returns the `_Value`s of an equation's results, and records what differentiated functions read."""
        name, scope = eqn.primitive.name, str(eqn.source_info.name_stack)
        if "jvp(" in scope or "transpose(" in scope:
            self.reads += [x for x in operands if x.origin not in self.gradients]
            origins = [next(self._origins) for _ in eqn.outvars]
            if "transpose(" not in scope:  # the forward pass
                return [_Value(x, frozenset([_DATA])) for x in origins]
            self.gradients.update(origins)
            return [_Value(x, trains=frozenset([_ANY])) for x in origins]
        if name in _COPIES or (name == "broadcast_in_dim" and _is_flag(eqn.invars[0].aval)):
            return operands
        if name in _CALLS + _CONTROL_FLOW:  # of a loop, one iteration shows all that matters here
            bodies = jaxprs_in_params({key: x for key, x in eqn.params.items() if key != "cond_jaxpr"})
            results = zip(*(self._run(body, operands) for body in bodies), strict=True)
            return [self._either(operands[0], *x) if len(x) > 1 else x[0] for x in results]
        if name == "select_n":
            return [self._either(*operands)]
        return [self._result(eqn, operands, x.aval) for x in eqn.outvars]

    def _combine(self, *values: _Value) -> _Value:
        """Returns a new value that is computed from `values`. If it is a weight's update, it trains only that weight."""
        origin, trains = next(self._origins), frozenset().union(*(x.trains for x in values))
        if trains and origin in self._owners:
            trains = self._owners[origin] if _ANY in trains else trains
        return _Value(origin, frozenset().union(*(x.sources for x in values)), trains)

    def _either(self, condition: _Value, *branches: _Value) -> _Value:
        """Merges branches. If all but one only skip an update, the result counts as that update."""
        if len({(x.origin, x.conditions) for x in branches}) == 1:
            return branches[0]
        merged, updates = self._combine(condition, *branches), [x for x in branches if x.trains]
        if len(updates) != 1:
            return merged
        conditions = updates[0].conditions | {condition.origin}
        return dataclasses.replace(updates[0], sources=merged.sources, conditions=conditions)

    def _result(self, eqn: JaxprEqn, operands: list[_Value], aval: Any) -> _Value:
        """Returns the `_Value` of a primitive's result of type `aval`, recognizing norms, differences and master weights."""
        name, relevant = eqn.primitive.name, operands
        # A test for overflow, a global norm or a loss scale would connect everything.
        if name == "is_finite" or _is_flag(aval):
            relevant = []
        elif getattr(aval, "shape", ()) and name not in ("reshape", "broadcast_in_dim"):
            relevant = [x for x, v in zip(operands, eqn.invars, strict=True) if getattr(v.aval, "shape", ())]
        result = self._combine(*relevant)
        is_square = name in ("mul", "dot_general") and operands[0].origin == operands[1].origin
        if is_square:
            is_norm = name == "dot_general"
        else:
            is_norm = name.startswith("reduce_") and operands[0].is_magnitude
        if is_norm and result.trains:  # a gradient's norm is a statistic, and no update
            return _Value(result.origin, result.sources | {_DATA})
        is_sum = name == "add" and all(x.is_magnitude for x in operands)
        if is_square or is_sum or name in ("abs", "square", "integer_pow"):
            return dataclasses.replace(result, is_magnitude=True)
        if name == "sub":
            return dataclasses.replace(result, difference=(operands[0], operands[1]))
        # An optax transformation that holds master weights can only set a parameter p to p + (master - p).
        for p, update in (operands, operands[::-1]) if name == "add" else ():
            if update.difference and update.difference[1].origin == p.origin:
                master = update.difference[0]
                return dataclasses.replace(
                    result, origin=master.origin, conditions=master.conditions | update.conditions
                )
        return result


def _is_flag(aval: Any) -> bool:
    return getattr(aval, "shape", None) == () and aval.dtype == bool


def find_roles(jaxpr: Jaxpr, first: int, like: Sequence[Any], floats: set[int]) -> Roles:
    """Returns the roles of a step's state arrays, which are its jaxpr's inputs from `first` on, and its first outputs.

    `like` has the types of these arrays, and `floats` the indices of the floating-point ones.
    """
    step = _Step(jaxpr, first, like, floats)
    trained = step.trained_by_gradients()
    ahead = step.trained_ahead(trained)
    trained |= {i for i, _ in ahead}
    return Roles(
        differentiates=step.differentiates,
        changed=step.changed,
        learning={i: step.changed & step.new[i].sources for i in step.changed if step.learns(i)},
        carried=sum(i in step.new[i].sources for i in floats),
        trained=trained,
        copies=step.copies,
        coupled=ahead | step.mutual(trained),
        overwritten={i for i in trained if not step.new[i].sources & {i, _DATA}},
    )


class _Step:
    """Interprets a step twice: first to find the weights, and then to tell which of them each update belongs to."""

    def __init__(self, jaxpr: Jaxpr, first: int, like: Sequence[Any], floats: set[int]):
        flow = _Flow(jaxpr, first, len(like), owners={})
        self._like, self.new, self.differentiates = like, flow.new, flow.differentiates
        self.changed = {i for i in floats if self.new[i].origin != i}
        # Weights that the step has updated already, as in a GAN, would make their moments count as read.
        self._reads = {x.sources for x in flow.reads if not x.trains}
        self._read = set().union(*self._reads)
        self.copies = {i: j for i in self.changed for j in self._peers(i) if self._is_master(j, i)}
        # Flax's fp8 layers pass their new scales and histories out as gradients, which replace the old ones.
        updated = [i for i in self.changed & self._read if self.new[i].origin not in flow.gradients]
        self._weights = {self.copies.get(i, i) for i in updated}

        # The second run learns which arrays each updated value belongs to, and so can attribute the gradients.
        owners = {x.origin: x.sources | {_DATA} for x in flow.reads if x.trains}
        # A target network that is set to the weights now and then has their origin, under more conditions.
        for i in sorted(self._weights, key=lambda i: -len(self.new[i].conditions)):
            owners[self.new[i].origin] = frozenset([i])
        self._trains = [x.trains for x in _Flow(jaxpr, first, len(like), owners).new[: len(like)]]

    def trained_by_gradients(self) -> set[int]:
        """Returns the weights that their own gradients update, at once or with a delay through a moment."""
        moments = {i for i in self.changed - self._read if self.new[i].trains}
        at_once = {i for i in self._weights if self._has_own_gradient(i)}
        return at_once | {
            i for i in self._weights if not self.new[i].trains and self.new[i].sources & moments
        }

    def trained_ahead(self, trained: set[int]) -> set[tuple[int, int]]:
        """Returns pairs of a weight and a trained array, such as Nesterov's velocity, at whose sum the gradient is taken."""

        def leads(j: int, i: int) -> bool:
            """Returns whether the loss reads i and j together, and j enters the update of i, but i not that of j."""
            are_read_together = any({i, j} <= x for x in self._reads)
            enters_only_its_own_update = i in self.new[i].sources and i not in self.new[j].sources
            return are_read_together and j in self._peers(i) and enters_only_its_own_update

        return {(i, j) for i in self._weights - trained for j in self._trains[i] & trained if leads(j, i)}

    def mutual(self, trained: set[int]) -> set[tuple[int, int]]:
        """Returns pairs of a trained array and another one, which are computed from each other."""
        others = self.changed - trained - set(self.copies)
        return {(i, j) for i in trained for j in self._peers(i) if j in others and i in self.new[j].sources}

    def learns(self, i: int) -> bool:
        """Returns whether a changed array follows its own gradient, or the data without any gradient."""
        if i in self.copies:
            return False
        return self._has_own_gradient(i) if self.new[i].trains else _DATA in self.new[i].sources

    def _has_own_gradient(self, i: int) -> bool:
        return bool(self._trains[i] & {i, _ANY})

    def _peers(self, i: int) -> list[int]:
        """Returns the other changed arrays of the same shape from which array i is computed."""
        return [
            j
            for j in self.new[i].sources & self.changed
            if j != i and self._like[j].shape == self._like[i].shape
        ]

    def _is_master(self, j: int, i: int) -> bool:
        """Returns whether array i is cast from array j, and the loss reads one of the two."""
        master, copy = self.new[j], self.new[i]
        are_equal = (master.origin, master.conditions) == (copy.origin, copy.conditions)
        is_preferred = self._like[j].dtype.itemsize > self._like[i].dtype.itemsize or i not in master.sources
        return are_equal and is_preferred and bool({i, j} & self._read)
