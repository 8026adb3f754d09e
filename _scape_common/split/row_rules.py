"""Says what a primitive does with rows: whether it keeps them apart, reduces them, or mixes them."""

import math
from collections.abc import Sequence
from fractions import Fraction
from typing import Any

import jax.numpy as jnp

from _scape_common.split.graph import ORIGINAL, OWN_ROW, Form, Kind, Layout, Sizes, Value

REDUCTIONS: dict[str, Kind] = {
    **dict.fromkeys(["reduce_sum", "psum", "psum_invariant", "scatter-add"], "sum"),
    **dict.fromkeys(["dot_general", "ragged_dot_general", "conv_general_dilated"], "sum"),
    **dict.fromkeys(["reduce_max", "reduce_or", "pmax", "scatter-max"], "max"),
    **dict.fromkeys(["reduce_min", "reduce_and", "pmin", "scatter-min"], "min"),
}
PRODUCTS = ("mul", "dot_general", "ragged_dot_general", "conv_general_dilated")
PAIRS = "compares rows with each other, as a contrastive loss or an expert's capacity does"
GROUPS = "treats groups of rows differently, or takes statistics of each"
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


def follow_rows(
    name: str,
    params: dict[str, Any],
    inputs: Sequence[Value],
    outputs: Sequence[Value],
    sizes: Sizes,
    is_forward: bool,
) -> None:
    """Sets the layouts of a primitive's outputs, and their refusals if it brings different rows together."""
    rows = [x for x in inputs if x.axis is not None]
    if name == "sort" and rows and rows[0].axis == params["dimension"]:
        return _follow_sort(inputs, outputs)
    for out in outputs:
        if name == "iota" and out.axis == params["dimension"]:
            out.layout = arange_layout(out)
        elif _row_index_positions(name, params, inputs) == [1]:
            _follow_indexing(inputs, out)
        elif rows:
            _follow_aligned(name, params, rows, out, is_forward)
            _follow_index_arithmetic(name, inputs, out, sizes)
        if out.axis is not None and mixes_rows(name, params, inputs):
            out.refusal = f"computes {name} along the rows"


def arange_layout(x: Value) -> Layout:
    return Layout(Fraction(1), ORIGINAL, OWN_ROW, Fraction(_length(x)))


def treats_groups_alike(name: str, params: dict[str, Any], inputs: Sequence[Value], out: Value) -> bool:
    """Returns whether a primitive cannot tell the groups of `x.reshape(groups, -1)` apart, which no worker's match."""
    grouped = next(x for x in inputs if is_grouped(x))
    if name in ("reduce_sum", "reduce_max", "reduce_min"):
        return (0 in params["axes"]) == (out.axis is None)
    if grouped.axis is None or name == "reshape":
        return name in ("reshape", "convert_element_type")
    others_are_scalars = all(is_grouped(x) or _scalar(x) is not None or not x.aval.shape for x in inputs)
    keeps_groups = params.get("permutation", params.get("broadcast_dimensions", [0]))[0] == 0
    return (
        others_are_scalars and keeps_groups and name != "rev" and out.aval.shape[:1] == grouped.aval.shape[:1]
    )


def join_layouts(values: Sequence[Value]) -> Layout:
    """Returns the layout of values whose rows meet. Where they disagree, it has the one that is not the batch's."""
    cycles = [x.layout.cycles for x in values if x.layout.cycles is not None]
    orders = [x.layout.order for x in values if x.layout.order is not None]
    return Layout(
        cycles=next((n for n in cycles if n != 1), cycles[0] if cycles else None),
        order=next((order for order in orders if order != ORIGINAL), orders[0] if orders else None),
    )


def is_grouped(x: Value) -> bool:
    """Returns whether a reshape has moved a factor of the rows to the first axis, as `x.reshape(2, -1)` does."""
    return x.layout.cycles is not None and x.layout.cycles.denominator > 1


def _follow_aligned(
    name: str, params: dict[str, Any], rows: Sequence[Value], out: Value, is_forward: bool
) -> None:
    """Follows a primitive whose inputs `rows` meet row by row."""
    out.layout = join_layouts(rows)
    is_resized = name in _RESIZING and out.axis is not None and any(_length(x) != _length(out) for x in rows)
    orders, cycles = ({getattr(x.layout, field) for x in rows} - {None} for field in ("order", "cycles"))
    if len(orders) > 1 or (len(cycles) > 1 and not is_resized):
        out.global_refusal = PAIRS
    if out.axis is None:
        return
    x = next((x for x in rows if x.layout.cycles is not None), rows[0])
    if name == "reshape":
        new_cycles = _cycles_after_reshape(x, out)
    elif is_resized and not _is_strided(params, x):
        new_cycles = Fraction(x.layout.cycles or 1) * _length(out) / _length(x)
        if name.startswith("dynamic") or (cycles and _cuts_batch(name, params, x, out)):
            out.refusal = "takes a slice of the rows, or pads them"
    else:
        return
    # Broadcasts that are put side by side, as the labels of two halves of a batch are, no longer fit any rows.
    if cycles or (is_forward and new_cycles > 1):
        out.layout = out.layout._replace(cycles=new_cycles)


def _follow_index_arithmetic(name: str, inputs: Sequence[Value], out: Value, sizes: Sizes) -> None:
    """Lets the result of arithmetic on indices of rows be such indices too, if it stays among a part's rows."""
    # JAX's own corrections of indices, such as of negative ones, end in a select_n whose first case is the index.
    candidates = inputs[1:2] if name == "select_n" else inputs
    index = next((x.layout for x in candidates if x.layout.points_to is not None), None)
    if index is None or index.span is None or not is_integer(out) or name in ("rem", "sub", "neg", "xor"):
        return
    span = index.span
    if name in ("mul", "div"):
        factor = _scalar(inputs[1]) or (_scalar(inputs[0]) if name == "mul" else None)
        span = (span * factor if name == "mul" else span / factor) if factor else Fraction(0)
    is_shifted = name == "add" and any(x.axis is None or x.layout.order is None for x in inputs)
    if span and not is_shifted and span * sizes.part % sizes.base == 0:
        out.layout = out.layout._replace(points_to=index.points_to, span=span)


def _scalar(x: Value) -> Fraction | None:
    """Returns the finite literal of which a value is a broadcast, or None."""
    while x.name in ("copy", "convert_element_type", "broadcast_in_dim") and len(x.inputs) == 1:
        x = x.inputs[0]
    is_scalar = (
        x.constant is not None and x.constant[0].size == 1 and math.isfinite(abs(x.constant[0].item()))
    )
    return Fraction(x.constant[0].item().real) if x.constant and is_scalar else None


def _cycles_after_reshape(x: Value, out: Value) -> Fraction:
    """Returns 6 for the rows of a (6, rows) array that is flattened, and 1 for those of a (rows, 6) array."""
    return (
        Fraction(x.layout.cycles or 1)
        * math.prod(x.aval.shape[: x.axis])
        / math.prod(out.aval.shape[: out.axis])
    )


def _cuts_batch(name: str, params: dict[str, Any], x: Value, out: Value) -> bool:
    """Returns whether a slice, a padding or a concatenation begins or ends in the middle of the batch."""
    batch_length = _length(x) / Fraction(x.layout.cycles or 1)
    start = params["start_indices"][x.axis] if name == "slice" else 0
    return bool(_length(out) % batch_length or start % batch_length)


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
        out.layout = Layout(key.cycles, order, key.order if is_argsort else x.layout.points_to, x.layout.span)
        if x.aval.size > _length(x):
            out.refusal = "sorts several columns along the rows"
        if is_argsort:
            out.global_refusal = "ranks the rows"


def _follow_indexing(inputs: Sequence[Value], out: Value) -> None:
    """Follows a gather or a scatter whose indices are rows, and so must come from `arange` or `argsort`."""
    operand, index = inputs[0].layout, inputs[1].layout
    is_identity = index.points_to == OWN_ROW
    if len(inputs) == 2:
        fits = is_identity or operand.order in (None, index.points_to)
        out.layout = operand._replace(
            cycles=index.cycles, order=operand.order if is_identity else index.order
        )
    else:
        updates = inputs[2].layout
        is_inverse = updates.points_to == OWN_ROW  # as in zeros.at[permutation].set(arange)
        order = updates.order if is_identity else index.points_to
        updates_fit = is_identity or is_inverse or updates.order in (None, index.order)
        fits = updates_fit and operand.order in (None, order)
        out.layout = Layout(
            operand.cycles, order, index.order if is_inverse else updates.points_to, updates.span
        )
    if index.span != _length(inputs[0]) or not fits:
        out.refusal = "picks rows by an index that may name another worker's"
