"""Adds loops and branches to a `Graph`, and builds a whole one.

The graph merges two traces at different batch sizes, and `twin` is an equation's counterpart in the second. Rows are the
examples of the batch, and a part is one worker's micro-batch. A `Value` has its rows along `axis`, in the order that its
`layout` gives, or `is_per_device` if it differs between parts without such an axis. It grows with the power `degree` of the
batch size. `Form.GLOBAL` asks for an input as on the whole batch, and `builder.derive` copies a value with changes.
"""

from collections.abc import Callable
from typing import Any

from jax import lax
from jax.extend.core import JaxprEqn, mapped_aval

from _scape_common.jaxpr_interpreter import scan_counts
from _scape_common.split import row_rules
from _scape_common.split.builder import Builder
from _scape_common.split.graph import (
    AS_IN_BATCH,
    Cond,
    Form,
    Graph,
    Layout,
    Scan,
    SplitError,
    Value,
    While,
)
from _scape_common.split.primitives import Kind
from _scape_common.split.row_indices import COPIES
from _scape_common.split.shard_maps import add_collective, add_shard_map

ACCUMULATING: dict[str, Kind] = {
    "add": "sum",
    "add_any": "sum",
    "scatter-add": "sum",
    "max": "max",
    "min": "min",
}


def fill_graph(graph: Graph, base: Any, twin: Any, part_traces: Callable[[], Any]) -> Graph:
    """Merges two closed jaxprs of one function into an empty graph, and returns it.

    `part_traces()` yields the function's jaxprs at the size of a part, from which kernels take their parameters.

    Raises:
      SplitError: the two do not have the same operations, or a loop or a `shard_map` cannot be split.
    """
    nested = {
        "scan": _scan,
        "while": _while,
        "cond": _cond,
        "shard_map": add_shard_map,
        "collective": add_collective,
    }
    builder = Builder(graph, base, part_traces, nested)
    arguments = [builder.new_value(*pair) for pair in zip(base.invars, twin.invars, strict=True)]
    for x in arguments:
        x.layout = AS_IN_BATCH if x.has_rows else Layout()
    graph.outputs = builder.add_jaxpr(base, twin, arguments)
    graph.inputs += arguments
    return graph


def _scan(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
    """Adds a scan. One whose length grows with the batch runs over rows, and each worker runs its part."""
    graph = builder.graph
    num_consts, num_carry = scan_counts(eqn)
    consts = inputs[:num_consts]
    starts = inputs[num_consts:][:num_carry]
    xs = inputs[num_consts + num_carry :]
    lengths = eqn.params["length"], twin.params["length"]
    over_rows = lengths[0] != lengths[1]
    if over_rows and lengths[0] * graph.sizes.part % graph.sizes.base:
        raise SplitError(f"scans over {lengths[0]} chunks of rows, which do not divide among the workers")
    zeros = [builder.zeros_like(eqn, x) for x in starts] if over_rows else []

    # The body gets a value for each carry and for each slice of the scanned arrays.
    first_inner = len(graph.values)
    body = builder.enter(
        ops=[], is_per_device=builder.is_per_device or over_rows, is_backward=not builder.is_forward(eqn)
    )
    carries = [
        body.derive(x, source=builder.source(eqn), is_per_device=x.is_per_device or body.may_differ(var))
        for x, var in zip(starts, eqn.outvars, strict=False)
    ]
    slices = [body.derive(x, **_slice_fields(x, over_rows)) for x in xs]
    results = body.add_jaxpr(eqn.params["jaxpr"], twin.params["jaxpr"], [*consts, *carries, *slices])
    in_body = graph.values[first_inner:]
    kinds = [_carry_kind(x, y, in_body, results) for x, y in zip(carries, results, strict=False)]

    # The outputs are the last carries, and then the stacked results of all iterations.
    outputs = []
    for carry, result in zip(carries, results, strict=False):
        carry.inputs.append(result)
        outputs.append(builder.derive(carry, layout=result.layout, degree=result.degree))
    for y, var in list(zip(results, eqn.outvars, strict=True))[num_carry:]:
        outputs.append(builder.derive(y, aval=var.aval, **_stacked_fields(y, xs, over_rows)))
    length = graph.sizes.of_part(*lengths)
    builder.append(
        Scan, eqn, list(outputs), [body.ops], graph.values[first_inner:], carries, kinds, slices, length
    )

    # A scan over the rows is a map, whose carries may only stay as they are or accumulate. An accumulated one starts from
    # zero on each part, and is then reduced over the parts.
    for i, kind in enumerate(kinds if over_rows else ()):
        if kind == "constant":
            outputs[i] = starts[i]
        elif kind is None:  # It may count chunks, or be their gradient.
            carries[i].is_cut, outputs[i].is_per_device = True, starts[i].axis is None
        elif kind == "sum":
            carries[i].inputs[0] = zeros[i]
            outputs[i] = builder.reduce(eqn, outputs[i], "sum", starts[i])
        else:
            outputs[i] = builder.reduce(eqn, outputs[i], ACCUMULATING[kind])
    return outputs


def _slice_fields(x: Value, over_rows: bool) -> dict[str, Any]:
    """Returns how one iteration's slice differs from the array that is scanned over."""
    fields = {
        "aval": mapped_aval(x.aval.shape[0], 0, x.aval),
        "axis": None if not x.axis else x.axis - 1,
    }
    return fields | ({"is_per_device": True, "layout": Layout()} if over_rows else {})


def _stacked_fields(y: Value, xs: list[Value], over_rows: bool) -> dict[str, Any]:
    """Returns how a scan's stacked output differs from one iteration's."""
    if over_rows:
        return {"axis": 0, "is_per_device": False, "layout": row_rules.join_layouts(xs)}
    return {"axis": None if y.axis is None else y.axis + 1}


def _carry_kind(carry: Value, result: Value, in_body: list[Value], results: list[Value]) -> str | None:
    """Returns "constant" if a body returns a carry unchanged, or "sum", "max" or "min" if it only accumulates in it.

    Otherwise it returns None. `result` is the carry's next value, among the body's `results` and its values `in_body`.
    """
    origin = result
    while origin is not carry and origin.name in COPIES and len(origin.inputs) == 1:
        origin = origin.inputs[0]
    if origin is carry:
        return "constant"
    # It accumulates if a single chain of copies and of one kind of reduction leads from the carry to the result.
    last, kinds = carry, set[str | None]()
    while True:
        readers = [x for x in in_body for operand in x.inputs if operand is last]
        if len(readers) != 1 or last in results:
            break
        last = readers[0]
        if last.name not in COPIES:
            kinds.add(ACCUMULATING.get(last.name))
    ends_in_result = last is result and not readers and results.count(last) == 1
    return kinds.pop() if ends_in_result and len(kinds) == 1 and carry.axis is None else None


def _while(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
    """Adds a while loop. Its predicate is the global batch's, so all workers run the same iterations."""
    num_cond, num_body = eqn.params["cond_nconsts"], eqn.params["body_nconsts"]
    first_inner, num_reductions = len(builder.graph.values), len(builder.graph.reductions)
    starts = inputs[num_cond + num_body :]
    carries = [
        builder.derive(x, name="while", is_per_device=x.is_per_device or builder.may_differ(var))
        for x, var in zip(starts, eqn.outvars, strict=True)
    ]
    cond, body = builder.enter(ops=[], in_while=True), builder.enter(ops=[], in_while=True)
    (predicate,) = cond.add_jaxpr(
        eqn.params["cond_jaxpr"], twin.params["cond_jaxpr"], inputs[:num_cond] + carries
    )
    results = body.add_jaxpr(
        eqn.params["body_jaxpr"], twin.params["body_jaxpr"], inputs[num_cond:][:num_body] + carries
    )
    if predicate.aval.shape:  # under vmap each row has its own, and the loop goes on while any holds
        any_row = cond.apply(eqn, lambda _, x: x.any(), predicate, axis=None, name="reduce_or")
        results = [
            body.apply(eqn, _keep_finished, y, inputs=[predicate, y, x], name="while")
            for x, y in zip(carries, results, strict=True)
        ]
        predicate = any_row
    for carry, result in zip(carries, results, strict=True):
        carry.inputs += [result, predicate]
        carry.forms = {2: Form.GLOBAL}  # Its inputs are now the start, the body's result and the predicate.
    _guard_effects(builder.graph, first_inner, predicate)
    builder.append(While, eqn, carries, [cond.ops, body.ops], builder.graph.values[first_inner:], predicate)
    if len(builder.graph.reductions) == num_reductions:
        return carries
    # What follows from the reductions inside is equal on all workers, and can be collected as their maximum.
    return [
        x if x.has_rows else builder.reduce(eqn, builder.apply(eqn, lambda _, x: x, x), "max")
        for x in carries
    ]


def _guard_effects(graph: Graph, first_inner: int, predicate: Value) -> None:
    """Makes the effects in a body, such as a debug print, need the predicate that decides whether it runs."""
    inner = set(graph.values[first_inner:])
    for effect in (x for x in graph.effects if x in inner):
        effect.inputs.append(predicate)
        effect.is_per_device |= predicate.has_rows


def _keep_finished(_: Any, goes_on: Any, new: Any, old: Any) -> Any:
    return lax.select(lax.broadcast_in_dim(goes_on, new.shape, range(goes_on.ndim)), new, old)


def _cond(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
    """Adds a conditional. Its index is the global batch's, so all workers take the same branch."""
    index, first_inner = inputs[0], len(builder.graph.values)
    bodies = [builder.enter(ops=[], predicates=(*builder.predicates, index)) for _ in eqn.params["branches"]]
    branches = zip(bodies, eqn.params["branches"], twin.params["branches"], strict=True)
    results = [body.add_jaxpr(branch, other, inputs[1:]) for body, branch, other in branches]
    # A branch may return a mere zero. So an output is modelled on a result with rows, else a nonzero one of highest degree.
    outputs = [
        builder.derive(
            max(choices, key=lambda x: (x.has_rows, x.scalar != 0, x.degree)),
            name="cond",
            inputs=[*choices, index],
            forms={len(choices): Form.GLOBAL},
            layout=next((x.layout for x in choices if x.layout.points_to), row_rules.join_layouts(choices)),
            is_per_device=any(x.is_per_device for x in (*choices, index)),
        )
        for choices in zip(*results, strict=True)
    ]
    _guard_effects(builder.graph, first_inner, index)
    builder.append(Cond, eqn, outputs, [x.ops for x in bodies], builder.graph.values[first_inner:], index)
    return outputs
