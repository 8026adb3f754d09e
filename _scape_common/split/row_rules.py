"""Applies the table of `primitives` to one operation: where its results' rows lie, and whether a part can compute them.

Rows are the examples of the batch, and a part is one worker's micro-batch. A value has its rows along `axis`, of `length`
entries. To follow an operation is to set its result's `layout`, or its `refusal`: the error to raise if the result is
needed. In a layout, `order` is the order of the rows, and `cycles` how often the row axis runs through the batch: 2 after
`concatenate([x, y])`, and None for a broadcast. A result `is_cut` if it cuts or pads the rows unevenly, which `chunks`
checks later. A value's global form is that on the whole batch, and its local form that on the part alone.
"""

import math
from collections.abc import Sequence
from fractions import Fraction

from _scape_common.split import row_indices
from _scape_common.split.graph import (
    AS_IN_BATCH,
    BY_GROUP,
    ORIGINAL,
    Form,
    Layout,
    Sizes,
    Sort,
    Value,
    is_float,
    is_integer,
)
from _scape_common.split.primitives import RULES, Params

PRODUCTS = ("mul", "dot_general", "ragged_dot_general", "conv_general_dilated")
PAIRS = "compares rows with each other, as a contrastive loss or an expert's capacity does"
GROUPS = "treats groups of rows differently, or takes statistics of each"
SLICES = "takes a slice of the rows, or pads them"
_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge", "is_finite", "sign")


def degree(name: str, params: Params, inputs: Sequence[Value]) -> float:
    """Returns the power of the batch size with which a primitive's result grows, apart from any sum over rows in it."""
    data = row_indices.data_inputs(name, inputs)
    # Integers beside floats are indices or sizes, as a kernel takes them.
    data = [x for x in data if is_float(x)] or data
    degrees = [x.degree for x in data]
    if name in PRODUCTS:
        return sum(degrees)
    if name == "div":
        return degrees[0] - degrees[1]
    if name == "pow" and inputs[1].constant and not inputs[1].aval.shape:
        return degrees[0] * float(inputs[1].constant[0])
    if power := {"integer_pow": params.get("y"), "square": 2, "sqrt": 0.5, "rsqrt": -0.5}.get(name):
        return degrees[0] * power
    # Zeros, with which a sum begins or a mask fills, fit any power.
    return 0.0 if name in _COMPARISONS else max((x.degree for x in data if x.scalar != 0), default=0.0)


def input_forms(name: str, params: Params, inputs: Sequence[Value], is_kernel: bool) -> dict[int, Form]:
    """Returns the forms that an operation on rows takes: global floats, and local integers where they may index its rows."""
    forms = {i: Form.GLOBAL for i, x in enumerate(inputs) if is_float(x)}
    integers = [i for i, x in enumerate(inputs) if is_integer(x)]
    indices = integers if is_kernel else row_indices.local_positions(name, params, inputs)
    return forms | dict.fromkeys(indices, Form.LOCAL)


def follow_rows(
    name: str,
    params: Params,
    inputs: Sequence[Value],
    outputs: Sequence[Value],
    sizes: Sizes,
    is_forward: bool,
) -> None:
    """Sets the layouts of a known primitive's outputs, and their refusals if it brings different rows together."""
    rule, rows = RULES[name], [x for x in inputs if x.axis is not None]
    if name == "sort" and rows and rows[0].axis == params["dimension"]:
        return row_indices.follow_sort(inputs, outputs)
    column = row_indices.row_column(name, params, inputs)
    mixes = any(x.axis in rule.along(params, i, x.aval.ndim) for i, x in enumerate(inputs) if x in rows)
    for position, out in enumerate(outputs):
        if name == "iota" and out.axis == params["dimension"]:
            out.layout = row_indices.arange_layout(out)
        elif not rows:
            out.layout = Layout() if rule.fills else AS_IN_BATCH
        elif out.axis is not None and row_indices.follow_bounds(name, inputs, out):
            continue
        elif mixes:
            out.refusal = f"computes {name} along the rows"
        elif column is not None:
            row_indices.follow_indexing(inputs, out, column)
        else:
            _follow_aligned(name, params, inputs, out, is_forward)
            row_indices.follow_arithmetic(name, params, inputs, out, position, sizes)
        if rows and out.axis is None and not (rule.reduces or rule.is_kernel):
            out.refusal = out.refusal or (SLICES if rule.resizes else f"reduces the rows by {name}")
        # Neighbours may be grouped only if each group stays inside one part, and inside one cycle through the batch.
        if out.axis is not None and out.layout.cycles:
            cycle_length = out.length / out.layout.cycles
            if cycle_length * sizes.part % sizes.base:
                out.refusal = out.refusal or GROUPS


def join_layouts(values: Sequence[Value]) -> Layout:
    """Returns the order and cycles of a result whose operands' rows meet. Its other fields are for indices, and are reset.

    Operands that disagree are refused by `_follow_aligned`. Until then the result must not pass for the plain batch, so a
    sort's order wins over BY_GROUP and that over ORIGINAL, and any number of cycles wins over 1.
    """
    cycles = [x.layout.cycles for x in values if x.layout.cycles is not None]
    orders = [x.layout.order for x in values if x.layout.order is not None]
    repeating = [n for n in cycles if n != 1]
    shuffled = [order for order in orders if order not in (ORIGINAL, BY_GROUP)]
    grouped = [order for order in orders if order == BY_GROUP]
    return Layout(
        cycles=next(iter(repeating + cycles), None), order=next(iter(shuffled + grouped + orders), None)
    )


def _follow_aligned(name: str, params: Params, inputs: Sequence[Value], out: Value, is_forward: bool) -> None:
    """Follows a primitive whose inputs meet row by row, after it may have reshaped, cut or joined them."""
    rule, rows = RULES[name], [x for x in inputs if x.axis is not None]
    out.layout = join_layouts(rows)
    orders = {x.layout.order for x in rows} - {None}
    cycles = {x.layout.cycles for x in rows} - {None}
    if name == "ragged_dot_general" and inputs[2].axis is None:
        orders.add(BY_GROUP)
        if not row_indices.is_count(inputs[2], may_be_scalar=True):
            out.refusal = "gives ragged_dot sizes of groups that it has not counted from the rows"
    is_resized = out.axis is not None and any(x.length != out.length for x in rows)
    if any(isinstance(order, Sort) and order.makes_groups for order in orders):
        # BY_GROUP is then that order.
        orders.discard(BY_GROUP)
    # Rows that lie differently would meet other rows than their own.
    if len(orders) > 1 or (len(cycles) > 1 and not is_resized):
        out.global_refusal = PAIRS
    if name == "dynamic_update_slice" and len(rows) == 1:
        out.refusal = SLICES
    elif rule.resizes and (is_resized or (name == "reshape" and out.layout.cycles)):
        _follow_resizing(name, params, rows, out, is_forward)
    elif is_resized and not rule.is_kernel and name != "conv_general_dilated":  # whose groups may be rows
        out.refusal = SLICES


def _follow_resizing(name: str, params: Params, rows: Sequence[Value], out: Value, is_forward: bool) -> None:
    """Follows a primitive that changes the length of the row axis."""
    operand = next((x for x in rows if x.layout.cycles is not None), rows[0])
    cycles = Fraction(operand.layout.cycles or 1)
    # Cotangents and constants fit any rows. Other broadcasts get a pattern, as the labels of two halves of a batch do.
    fits_any_rows = not is_forward or (name == "reshape" and operand.scalar is not None)
    if operand.layout.cycles is None and fits_any_rows:
        return
    keeps_neighbours = name == "reshape" or _is_strided(params, operand)
    # A (6, rows) array that is flattened has six cycles, and a (rows, 6) array has one.
    if name == "reshape":
        axes = list(params["dimensions"] or range(operand.aval.ndim))
        new_cycles = cycles * math.prod(operand.aval.shape[i] for i in axes[: axes.index(operand.axis or 0)])
        new_cycles /= math.prod(out.aval.shape[: out.axis])
        out.is_cut = new_cycles.denominator > cycles.denominator
    else:
        new_cycles = cycles if keeps_neighbours else cycles * out.length / operand.length
        is_dynamic = name.startswith("dynamic")
        out.is_cut = is_dynamic or not (keeps_neighbours or _keeps_cycles(name, params, operand, out))
    # A part's sorted rows have other neighbours than the batch's.
    out.is_cut |= is_forward and out.length < operand.length and operand.layout.is_sorted
    out.layout = out.layout._replace(cycles=new_cycles, order=out.layout.order or ORIGINAL)


def _keeps_cycles(name: str, params: Params, x: Value, out: Value) -> bool:
    """Returns whether a slice, a padding, a split or a concatenation takes or adds only whole cycles of rows.

    A cycle holds each row of the batch once, so the rows of `concatenate([a, b])` are two cycles.
    """
    cycle_length = x.length / Fraction(x.layout.cycles or 1)

    def are_whole_cycles(lengths: Sequence[int]) -> bool:
        return not any(n % cycle_length for n in lengths)

    if name == "slice":
        start, limit = params["start_indices"][x.axis], params["limit_indices"][x.axis]
        return are_whole_cycles([start, limit]) and out.length == limit - start
    if name == "pad":
        return are_whole_cycles(params["padding_config"][x.axis])
    return are_whole_cycles(params.get("sizes", [out.length]))


def _is_strided(params: Params, x: Value) -> bool:
    """Returns whether a slice takes every n-th row, or a padding undoes that. Neighbouring rows stay on one worker."""
    if "padding_config" in params:
        # An axis is padded by (low, high, interior).
        return params["padding_config"][x.axis][2] > 0
    if not params.get("strides"):
        return False
    start, limit, stride = (params[key][x.axis] for key in ("start_indices", "limit_indices", "strides"))
    # It must begin within the first stride of rows, and end within the last.
    return stride > max(1, start, x.length - limit)
