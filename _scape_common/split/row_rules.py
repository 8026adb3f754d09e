"""Says what a primitive does with rows: whether it keeps them apart, reduces them, or mixes them."""

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import jax.numpy as jnp

from _scape_common.split.graph import ORIGINAL, OWN_ROW, Form, Kind, Layout, Value

REDUCTIONS: dict[str, Kind] = {
    **dict.fromkeys(["reduce_sum", "psum", "psum_invariant", "scatter-add"], "sum"),
    **dict.fromkeys(["dot_general", "ragged_dot_general", "conv_general_dilated"], "sum"),
    **dict.fromkeys(["reduce_max", "reduce_or", "pmax", "scatter-max"], "max"),
    **dict.fromkeys(["reduce_min", "reduce_and", "pmin", "scatter-min"], "min"),
}
PRODUCTS = ("mul", "dot_general", "ragged_dot_general", "conv_general_dilated")
PAIRS = "compares rows with each other, as a contrastive loss or an expert's capacity does"
_COMPARISONS = ("eq", "ne", "lt", "le", "gt", "ge", "is_finite", "sign")
_RESIZING = ("slice", "split", "pad", "concatenate", "tile", "dynamic_slice", "dynamic_update_slice")


def is_integer(x: Value) -> bool:
    return jnp.issubdtype(getattr(x.aval, "dtype", float), jnp.integer)


def is_float(x: Value) -> bool:
    return jnp.issubdtype(getattr(x.aval, "dtype", int), jnp.inexact)


def degree(name: str, params: dict[str, Any], inputs: Sequence[Value]) -> float:
    """Returns the power of the batch size with which a primitive's result grows, apart from any sum over rows in it."""
    degrees = [x.degree for x in inputs]
    if name in ("mul", "dot_general"):
        return sum(degrees)
    if name == "div":
        return degrees[0] - degrees[1]
    if name == "pow" and inputs[1].constant and not inputs[1].aval.shape:
        return degrees[0] * float(inputs[1].constant[0])
    if power := {"integer_pow": params.get("y"), "square": 2, "sqrt": 0.5, "rsqrt": -0.5}.get(name):
        return degrees[0] * power
    return 0.0 if name in _COMPARISONS else max(degrees, default=0.0)


def input_forms(
    name: str, params: dict[str, Any], inputs: Sequence[Value], is_kernel: bool
) -> dict[int, Form]:
    """Returns the forms that an operation on rows takes: global floats, and local integers where they may index its rows."""
    forms = {i: Form.GLOBAL for i, x in enumerate(inputs) if is_float(x)}
    indices = (
        [i for i, x in enumerate(inputs) if is_integer(x)]
        if is_kernel
        else _row_index_positions(name, params, inputs)
    )
    return forms | dict.fromkeys(indices, Form.LOCAL)


def _row_index_positions(name: str, params: dict[str, Any], inputs: Sequence[Value]) -> list[int]:
    """Returns the positions of the inputs that index a primitive's rows, or say how many of them go where."""
    if name == "gather" and inputs[0].axis in params["dimension_numbers"].start_index_map:
        return [1]
    if (
        name.startswith("scatter")
        and inputs[0].axis in params["dimension_numbers"].scatter_dims_to_operand_dims
    ):
        return [1]
    if name.startswith("ragged_dot"):
        return [2] if inputs[2].axis is None else []
    return []


def mixes_rows(name: str, params: dict[str, Any], inputs: Sequence[Value]) -> bool:
    """Returns whether a primitive that keeps the row axis computes along it, as `cumsum` or a convolution can."""
    axis = inputs[0].axis if inputs else None
    if axis is None:
        return False
    if name.startswith("cum") or name == "top_k":
        return axis == params.get("axis", inputs[0].aval.ndim - 1)
    if name.startswith("reduce_window"):
        return params["window_dimensions"][axis] > 1
    if name == "conv_general_dilated":
        return axis != params["dimension_numbers"].lhs_spec[0]
    if name == "fft":
        return axis >= inputs[0].aval.ndim - len(params["fft_lengths"])
    return name == "rev" and axis in params["dimensions"]


def follow_rows(name: str, params: dict[str, Any], inputs: Sequence[Value], outputs: Sequence[Value]) -> None:
    """Sets the layouts of a primitive's outputs, and their refusals if it brings different rows together."""
    rows = [x for x in inputs if x.axis is not None]
    if name == "sort" and rows and rows[0].axis == params["dimension"]:
        return _follow_sort(inputs, outputs)
    for out in outputs:
        if name == "iota" and out.axis == params["dimension"]:
            out.layout = Layout(Fraction(1), ORIGINAL, OWN_ROW)
        elif _row_index_positions(name, params, inputs) == [1]:
            _follow_indexing(inputs, out)
        elif rows:
            _follow_aligned(name, params, inputs, out)
        if out.axis is not None and mixes_rows(name, params, inputs):
            out.refusal = f"computes {name} along the rows"


def join_layouts(values: Sequence[Value]) -> Layout:
    """Returns the layout of values whose rows meet. Where they disagree, it has the one that is not the batch's."""
    cycles = [x.layout.cycles for x in values if x.layout.cycles is not None]
    orders = [x.layout.order for x in values if x.layout.order is not None]
    return Layout(
        cycles=next((n for n in cycles if n != 1), cycles[0] if cycles else None),
        order=next((order for order in orders if order != ORIGINAL), orders[0] if orders else None),
        points_to=next((x.layout.points_to for x in values if x.layout.points_to is not None), None),
    )


def is_grouped(x: Value) -> bool:
    """Returns whether a reshape has moved a factor of the rows to the first axis, as `x.reshape(2, -1)` does."""
    return x.layout.cycles is not None and x.layout.cycles.denominator > 1


def _follow_aligned(name: str, params: dict[str, Any], inputs: Sequence[Value], out: Value) -> None:
    """Follows a primitive whose inputs meet row by row."""
    rows = [x for x in inputs if x.axis is not None]
    layout = join_layouts(rows)
    is_resized = name in _RESIZING and out.axis is not None and _length(rows[0]) != _length(out)
    orders, cycles = ({getattr(x.layout, field) for x in rows} - {None} for field in ("order", "cycles"))
    if len(orders) > 1 or (len(cycles) > 1 and not is_resized):
        out.global_refusal = PAIRS
    if x := next((x for x in rows if x.layout.cycles is not None), None):
        if name == "reshape" and out.axis is not None:
            layout = layout._replace(cycles=_cycles_after_reshape(x, out))
        elif is_resized and not _is_strided(params, x):
            layout = layout._replace(cycles=_cycles_after_resize(name, params, x, out))
        elif is_grouped(x) and name not in ("broadcast_in_dim", "transpose"):
            # The groups must stay as long as the rows do, and be reduced with them.
            if (out.aval.shape[:1] == x.aval.shape[:1]) != (out.axis is not None):
                out.refusal = "treats groups of rows differently"
    # An index that is moved by a constant points to another row. JAX's own corrections of indices end in a select_n.
    is_shifted = name in ("add", "sub") and len(rows) < len(inputs)
    points_to = inputs[1].layout.points_to if name == "select_n" else layout.points_to
    out.layout = layout._replace(points_to=points_to if is_integer(out) and not is_shifted else None)


def _cycles_after_reshape(x: Value, out: Value) -> Fraction:
    """Returns 6 for the rows of a (6, rows) array that is flattened, and 1 for those of a (rows, 6) array."""
    return (
        Fraction(x.layout.cycles or 1)
        * math.prod(x.aval.shape[: x.axis])
        / math.prod(out.aval.shape[: out.axis])
    )


def _cycles_after_resize(name: str, params: dict[str, Any], x: Value, out: Value) -> Fraction:
    """Returns the cycles after a slice, a padding or a concatenation, and refuses those that cut through the batch."""
    batch_length = _length(x) / Fraction(x.layout.cycles or 1)
    start = params["start_indices"][x.axis] if name == "slice" else 0
    if _length(out) % batch_length or start % batch_length or name.startswith("dynamic"):
        out.refusal = "takes a slice of the rows, or pads them"
    return _length(out) / batch_length


def _length(x: Value) -> int:
    return x.aval.shape[x.axis]


def _is_strided(params: dict[str, Any], x: Value) -> bool:
    """Returns whether a slice takes every n-th row, or a padding undoes that. Neighbouring rows stay on one worker."""
    if "padding_config" in params:
        return params["padding_config"][x.axis][2] > 0
    return bool(params.get("strides")) and params["start_indices"][x.axis] < params["strides"][x.axis] > 1


def _follow_sort(inputs: Sequence[Value], outputs: Sequence[Value]) -> None:
    """Follows a sort along the rows. Each part sorts alone, which is right if its rows are restored afterwards."""
    key = inputs[0].layout
    # A sort is known by the place that calls it, which stays the same when `remat` repeats it.
    place = tuple(eqn.source_info.traceback for eqn in outputs[0].source)
    # Sorting a permutation restores the order that it indexes.
    order = place if key.points_to in (None, OWN_ROW) else key.points_to
    for x, out in zip(inputs, outputs, strict=True):
        is_argsort = x.layout.points_to == OWN_ROW
        out.layout = Layout(key.cycles, order, key.order if is_argsort else x.layout.points_to)
        if is_argsort:
            out.global_refusal = "ranks the rows"


def _follow_indexing(inputs: Sequence[Value], out: Value) -> None:
    """Follows a gather or a scatter whose indices are rows, and so must come from `arange` or `argsort`."""
    operand, index = inputs[0].layout, inputs[1].layout
    is_gather, is_identity = len(inputs) == 2, index.points_to == OWN_ROW
    if is_gather:
        fits = is_identity or operand.order in (None, index.points_to)
        out.layout = Layout(index.cycles, operand.order if is_identity else index.order, operand.points_to)
    else:
        updates = inputs[2].layout
        is_inverse = updates.points_to == OWN_ROW
        order = updates.order if is_identity else index.points_to
        fits = operand.order in (None, order) and (
            is_identity or is_inverse or updates.order in (None, index.order)
        )
        out.layout = Layout(operand.cycles, order, index.order if is_inverse else updates.points_to)
    if index.points_to is None or not fits:
        out.refusal = "picks rows by an index that may name another worker's"
