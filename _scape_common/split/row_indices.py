"""Follows integers that index the rows or bound groups of them, and the sorts, gathers and scatters that use these.

Rows are the examples of the batch, and a part is one worker's micro-batch, which can index only its own rows. To follow an
operation is to set its result's `layout`, or its `refusal`: the error to raise if the result is needed. In a layout, `order`
is the order of the rows, and `cycles` how often the row axis runs through the batch. For indices, `points_to` is the order
of the rows that they index (OWN_ROW for an `arange`), `span` the number of those rows, and `column` their place in an index
vector. `x.length` is the length of a value's row axis, `x.scalar` the literal of which it is a broadcast, if any, and
`x.degree` the power of the batch size with which it grows.
"""

from collections.abc import Sequence
from fractions import Fraction

import numpy as np

from _scape_common.split.graph import (
    BY_GROUP,
    ORIGINAL,
    OWN_ROW,
    Form,
    Layout,
    Sizes,
    Sort,
    Value,
    is_float,
    is_integer,
)
from _scape_common.split.primitives import Params

COPIES = ("copy", "convert_element_type", "reshard", "sharding_constraint")
MOVES = (*COPIES, "broadcast_in_dim", "reshape", "squeeze", "transpose", "slice", "split", "unstack", "tile")
_JOINS = ("concatenate", "stack")
# The inputs that hold data, beside indices and predicates.
_INDEXED = {
    **dict.fromkeys(["gather", "dynamic_slice"], slice(1)),
    **dict.fromkeys(["dynamic_update_slice", "ragged_dot_general"], slice(2)),
    **dict.fromkeys(["scatter", "scatter-add"], slice(0, 3, 2)),
    "select_n": slice(1, None),
}
_PICKS = "picks rows by an index that may name another worker's"


def arange_layout(x: Value) -> Layout:
    return Layout(Fraction(1), ORIGINAL, OWN_ROW, Fraction(x.length))


def data_inputs(name: str, inputs: Sequence[Value]) -> Sequence[Value]:
    return inputs[_INDEXED.get(name, slice(None))]


def local_positions(name: str, params: Params, inputs: Sequence[Value]) -> list[int]:
    """Returns the positions of the inputs that index a primitive's rows, or say how many of them go where."""
    axis = inputs[0].axis if inputs else None
    if row_column(name, params, inputs) is not None:
        return [1]  # the indices of a gather or a scatter
    if name in ("dynamic_slice", "dynamic_update_slice") and axis is not None:
        return [len(inputs) - inputs[0].aval.ndim + axis]  # The last inputs are a start for each axis.
    # The third input of `ragged_dot` holds the sizes of the groups.
    return [2] if name == "ragged_dot_general" and inputs[2].axis is None else []


def row_column(name: str, params: Params, inputs: Sequence[Value]) -> int | None:
    """Returns the column of a gather's or scatter's indices that picks rows, if one does."""
    if name != "gather" and not name.startswith("scatter"):
        return None
    numbers = params["dimension_numbers"]
    axes = numbers.start_index_map if name == "gather" else numbers.scatter_dims_to_operand_dims
    return axes.index(inputs[0].axis) if inputs[0].axis in axes else None


def follow_arithmetic(
    name: str, params: Params, inputs: Sequence[Value], out: Value, position: int, sizes: Sizes
) -> None:
    """Marks `out`, the result at `position`, as row indices if its inputs are, and it cannot name another part's row."""
    takes_from_stack = name in ("slice", "unstack") and inputs[0].name == "stack"
    if takes_from_stack and out.aval.size == inputs[0].inputs[0].aval.size:
        # It is one of the stacked arrays again, as with those of `jnp.indices`.
        stack = inputs[0]
        axis = stack.source[-1].params["axis"]
        inputs = [stack.inputs[params["start_indices"][axis] if name == "slice" else position]]
    indices = [x for x in inputs if x.layout.points_to is not None and x.layout.span]
    if not indices or not is_integer(out):
        return
    index = indices[0]
    others = [x for x in inputs if x is not index]
    span, column = index.layout.span or Fraction(0), index.layout.column
    if name == "concatenate" and params["dimension"] == out.aval.ndim - 1 != out.axis:
        column = sum(x.aval.shape[-1] for x in inputs[: inputs.index(index)])
    elif name == "mul" and others and (factor := others[0].scalar):
        span *= factor
    elif name == "div" and (divisor := inputs[1].scalar):
        span /= divisor
    elif not _keeps_span(name, inputs, indices, out):
        return
    # The span must still be a whole number when it is scaled from the traced batch to a part.
    if span * sizes.part % sizes.base == 0:
        out.layout = out.layout._replace(points_to=index.layout.points_to, span=span, column=column)


def _keeps_span(name: str, inputs: Sequence[Value], indices: Sequence[Value], out: Value) -> bool:
    """Returns whether `out` indexes the same rows as the first of `indices`, which are among its `inputs`."""
    index = indices[0]
    others = [x for x in inputs if x is not index]

    def is_alike(x: Value) -> bool:
        return (x.layout.points_to, x.layout.span) == (index.layout.points_to, index.layout.span)

    if name in ("add", "sub") and others and len(indices) == 1:
        return _stays_in_row(name, index, others[0]) and (name == "add" or inputs[0] is index)
    if name in ("max", "min") and others:  # which may only clip to the bounds
        return others[0].scalar == (0 if name == "max" else (index.layout.span or 0) - 1)
    if name == "select_n":
        return all(map(is_alike, inputs[1:])) or unwrapped(out) is index
    return name in MOVES or (name in _JOINS and all(map(is_alike, inputs)))


def _stays_in_row(name: str, index: Value, offset: Value) -> bool:
    """Returns whether adding or subtracting `offset` keeps a flat `index`, such as `arange(n) * width`, inside its row.

    This accepts `arange(n) * width + i - 1`, where an `i` that comes from the batch is trusted to be in bounds.
    """
    width = (index.layout.span or 0) / index.length  # entries in a row
    if offset.degree or width <= 1:
        return False
    if offset.scalar is None:  # It is `i`, which comes from the batch.
        return name == "add" and offset.layout.order is not None
    # A constant may be subtracted only after `i` was added.
    has_offset = index.name == "add" and all(x.scalar is None for x in index.inputs)
    return 0 <= offset.scalar < width and (name == "add" or has_offset)


def unwrapped(x: Value) -> Value:
    """Returns the value before JAX's correction of a negative index or quotient, if `x` is one, and otherwise `x`.

    No index of a row is negative, so these corrections change nothing.
    """
    if x.name != "select_n":
        return x
    test, first = x.inputs[:2]
    is_wrap = test.name == "lt" and test.inputs[1].scalar == 0 and test.inputs[0].layout == first.layout
    is_wrap |= test.constant is not None and not any(map(np.any, test.constant))  # NumPy has made the test
    is_floor = any(eqn.params.get("name") == "floor_divide" for eqn in x.source)
    return first if is_wrap or is_floor else x


def follow_sort(inputs: Sequence[Value], outputs: Sequence[Value]) -> None:
    """Follows a sort along the rows. Each part sorts alone, which is right if its rows are restored afterwards."""
    key = inputs[0].layout
    place = tuple(eqn.source_info.traceback for eqn in outputs[0].source)
    sort = Sort(place, makes_groups=not is_float(inputs[0]))
    # Sorting a permutation restores the order that it indexes.
    order = sort if key.points_to in (None, OWN_ROW) else key.points_to
    for x, out in zip(inputs, outputs, strict=True):
        is_argsort = x.layout.points_to == OWN_ROW
        points_to = key.order if is_argsort else x.layout.points_to
        out.layout = Layout(cycles=key.cycles, order=order, points_to=points_to, span=x.layout.span)
        if x.aval.size > x.length:
            out.refusal = "sorts several columns along the rows"
        if is_argsort:
            out.global_refusal = "ranks the rows"


def follow_indexing(inputs: Sequence[Value], out: Value, column: int) -> None:
    """Follows a gather or a scatter whose indices are rows, and so must come from `arange` or `argsort`.

    `inputs` are the operand, the indices and a scatter's updates. Entry `column` of an index vector picks the row.
    """
    operand, index = inputs[0].layout, inputs[1].layout
    is_identity = index.points_to == OWN_ROW
    # It fits if the operand's rows are in the order to which the indices refer.
    if len(inputs) == 2:  # a gather
        fits = is_identity or operand.order in (None, index.points_to)
        cycles = operand.cycles if is_identity and index.cycles == 1 else index.cycles
        out.layout = operand._replace(cycles=cycles, order=operand.order if is_identity else index.order)
    else:
        updates = inputs[2].layout
        is_inverse = updates.points_to == OWN_ROW  # as in zeros.at[permutation].set(arange)
        order = (updates.order or operand.order) if is_identity else index.points_to
        updates_fit = is_identity or is_inverse or updates.order in (None, BY_GROUP, index.order)
        fits = updates_fit and operand.order in (None, order)
        cycles = operand.cycles or (updates.cycles if is_identity else None)
        points_to = index.order if is_inverse else updates.points_to
        out.layout = Layout(cycles=cycles, order=order, points_to=points_to, span=updates.span)
    if index.span != inputs[0].length or index.column != column or not fits:
        out.refusal = _PICKS


def follow_bounds(name: str, inputs: Sequence[Value], out: Value) -> bool:
    """Follows a primitive that finds each sorted row's group from the groups' sizes, and returns whether it is one.

    A part has sorted its own rows, so it takes its own sizes. These are trusted to count the keys of that sort.
    """
    # `jnp.repeat` marks where groups begin by adding ones to zeros. Only its cumsum may read these marks.
    if name == "scatter-add" and inputs[0].scalar == 0 and inputs[2].scalar == 1 and is_count(inputs[1]):
        out.forms, out.global_refusal = {}, _PICKS
        return True
    if name in ("lt", "ge", "lt_to", "gt", "le", "le_to"):  # Positions are compared with the groups' ends.
        position, bound = inputs if name in ("lt", "ge", "lt_to") else inputs[::-1]
        finds_groups = (
            position.layout.points_to == OWN_ROW and position.layout.span == out.length and is_count(bound)
        )
    else:
        finds_groups = name == "cumsum" and inputs[0].global_refusal == _PICKS
    if not finds_groups:
        return False
    out.forms, out.layout = dict.fromkeys(range(len(inputs)), Form.LOCAL), Layout(order=BY_GROUP)
    return True


def is_count(x: Value, *, may_be_scalar: bool = False) -> bool:
    """Returns whether a value adds up entries of a histogram of the rows, so that the parts' values add up to it."""
    if (x := unwrapped(x)).name == "reduction":
        return x.degree == 1 and (may_be_scalar or bool(x.aval.shape))
    is_sum = x.name in (*MOVES, *_JOINS, *_INDEXED, "add", "sub", "pad", "cumsum", "reduce_sum")
    terms = [y for y in data_inputs(x.name, x.inputs) if y.scalar != 0] if is_sum else []
    return bool(terms) and all(is_count(y, may_be_scalar=may_be_scalar) for y in terms)
