"""Adds a user's `shard_map`, and the collectives in it, to a `Graph`.

If its specs split the rows over the workers, its body is what one device runs. That needs no second trace, since each of its
reductions over rows ends in a collective over the workers.
"""

import math
from collections.abc import Callable
from typing import Any

import jax.numpy as jnp
from jax import lax
from jax.extend.core import JaxprEqn, Literal
from jax.sharding import PartitionSpec

from _scape_common.jaxpr_interpreter import all_equations, named_axes
from _scape_common.mesh.replica import axes_in, drop_axes
from _scape_common.split import row_rules
from _scape_common.split.builder import Builder
from _scape_common.split.graph import Kind, ShardMap, SplitError, Value

_COLLECTIVES: dict[Kind, Any] = {"sum": lax.psum, "max": lax.pmax, "min": lax.pmin}


def add_shard_map(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
    params, graph = eqn.params, builder.graph
    manual = params.get("newly_manual_axes", params.get("manual_axes", ()))
    workers = {a: params["mesh"].shape[a] for a in graph.axes if a in manual}
    in_dims, out_dims = (
        [_worker_dimension(x, workers) for x in params[key]] for key in ("in_specs", "out_specs")
    )
    is_split = any(
        dim is not None and not x.layout.is_repeated for x, dim in zip(inputs, in_dims, strict=True)
    )
    if is_split:
        _check_body_fits(builder, eqn, twin, math.prod(workers.values()))
    # JAX moves a body's constants out of a loop, into a map of their own. They have the sizes of that body.
    is_constant = all(not x.has_rows or (x.layout.is_repeated and x.layout.order is None) for x in inputs)
    is_split |= is_constant and math.prod(workers.values()) > 1
    twin_body = params["jaxpr"] if is_split else twin.params["jaxpr"]
    first_inner = len(graph.values)
    body = builder.enter(ops=[], worker_sizes=workers, is_per_device=builder.is_per_device or is_split)
    arguments = []
    for x, dim, var, other in zip(inputs, in_dims, params["jaxpr"].invars, twin_body.invars, strict=True):
        if dim is not None and not x.has_rows:
            x = builder.apply(
                eqn, _take_shard(dim, math.prod(workers.values())), x, is_per_device=True, axis=dim
            )
        shard = body.new_value(
            var,
            other,
            inputs=[x],
            source=builder.source(eqn),
            degree=x.degree,
            layout=x.layout._replace(is_repeated=False),
        )
        shard.is_per_device = body.is_per_device and x.has_rows and not x.layout.is_repeated
        if is_split and shard.is_per_device and dim != x.axis:
            shard.refusal = "gives a shard_map the rows of all workers"
        arguments.append(shard)
    operands = [_cut_to_part(body, eqn, shard) for shard in arguments]
    results = body.add_jaxpr(params["jaxpr"], twin_body, operands)

    outputs = []
    for y, dim, var, other in zip(results, out_dims, eqn.outvars, twin.outvars, strict=True):
        layout = row_rules.join_layouts(inputs)._replace(points_to=None) if y.is_per_device else y.layout
        out = builder.new_value(
            var, other, inputs=[y], source=builder.source(eqn), degree=y.degree, layout=layout
        )
        if dim is None and is_split and y.has_rows:
            out.refusal = "returns what differs between workers from a shard_map as if it were replicated"
        elif _is_residual(out, y, dim, is_split):
            out.axis, out.is_per_device, out.refusal = dim, True, None
            out.layout = layout._replace(is_repeated=not y.is_per_device)
        outputs.append(out)
    inner_axes = tuple(a for a in params["mesh"].axis_names if a in manual and a not in graph.axes)
    specs = ([drop_axes(x, graph.axes) for x in params[key]] for key in ("in_specs", "out_specs"))
    builder.append(
        ShardMap, eqn, outputs, [body.ops], graph.values[first_inner:], arguments, inner_axes, *specs
    )
    return outputs


def _cut_to_part(body: Builder, eqn: JaxprEqn, x: Value) -> Value:
    """Cuts a body's constant, which may have been made for the rows of all workers, to those of a part."""
    if x.axis is None or not x.inputs[0].layout.is_repeated:
        return x
    axis, sizes = x.axis, body.graph.sizes
    length = x.aval.shape[axis] * sizes.part // sizes.base
    return body.apply(eqn, lambda _, x: lax.slice_in_dim(x, 0, length, axis=axis), x)


def _is_residual(out: Value, result: Value, dim: int | None, is_split: bool) -> bool:
    """Returns whether an output is the devices' values as they are or stacked, and not an array with the batch's rows."""
    if not is_split:
        return dim is not None
    return dim != out.axis or (dim is not None and not result.is_per_device)


def _check_body_fits(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, num_shards: int) -> None:
    """Raises SplitError unless the body, which was traced for one device's rows, is right for those of a part."""
    sizes = builder.graph.sizes
    if sizes.part * num_shards != sizes.base:
        raise SplitError(
            f"has a shard_map that does not split its rows over all of the axes {builder.graph.axes}"
        )
    if sizes.base < sizes.whole and _float_literals(eqn.params["jaxpr"]) != _float_literals(
        twin.params["jaxpr"]
    ):
        raise SplitError("takes a mean over rows inside a shard_map, which micro-batches cannot share")


def _worker_dimension(spec: PartitionSpec, workers: dict[str, int]) -> int | None:
    """Returns the dimension that a spec shards over several workers, or None."""
    sizes = [math.prod(workers.get(a, 1) for a in axes_in(PartitionSpec(entry))) for entry in spec.partitions]
    return next((d for d, size in enumerate(sizes) if size > 1), None)


def _take_shard(dimension: int, count: int) -> Callable[..., Any]:
    def take(worker: Any, x: Any) -> Any:
        size = x.shape[dimension] // count
        return lax.dynamic_slice_in_dim(x, worker % count * size, size, dimension)

    return take


def _float_literals(program: Any) -> set[str]:
    """Returns the floating-point literals in a jaxpr, among which are the divisors of means."""
    literals = [x for eqn in all_equations(program) for x in eqn.invars if isinstance(x, Literal)]
    return {str(x.val) for x in literals if jnp.issubdtype(jnp.result_type(x.val), jnp.floating)}


def add_collective(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
    """Adds a collective. One over the workers is, inside a `shard_map`, a reduction over rows like any other."""
    name, workers = eqn.primitive.name, builder.worker_sizes
    crossed = [a for a in named_axes(eqn) if a in builder.graph.axes]
    kind = row_rules.REDUCTIONS.get(name.removeprefix("unreduced_"))
    if workers is None or not set(crossed) <= set(workers) or not (crossed or kind):
        builder.graph.communicates |= bool(crossed)
        return builder.add_primitive(eqn, twin, inputs)
    if name == "axis_index":
        return [_add_axis_index(builder, eqn, workers, crossed[0])]
    size = math.prod(workers[a] for a in crossed)
    if kind is None or size not in (1, math.prod(workers.values())):
        raise SplitError(f"sends rows to other workers, by {name} over {crossed[0]!r}")
    inner_axes = tuple(a for a in eqn.params["axes"] if a not in crossed)

    def reduce(x: Value) -> Value:
        x = builder.apply(eqn, lambda _, x: _COLLECTIVES[kind](x, inner_axes), x, name=name)
        if size > 1 and x.is_per_device:
            return builder.reduce(eqn, x, kind)
        return builder.apply(eqn, lambda _, x: x * size, x) if size > 1 and kind == "sum" else x

    return [reduce(x) for x in inputs]


def _add_axis_index(builder: Builder, eqn: JaxprEqn, workers: dict[str, int], axis: str) -> Value:
    sizes, position = list(workers.values()), list(workers).index(axis)
    stride, like = math.prod(sizes[position + 1 :]), Value(eqn.outvars[0].aval)
    is_per_device = sizes[position] > 1
    return builder.apply(
        eqn, lambda i: i // stride % sizes[position], like, inputs=[], is_per_device=is_per_device
    )
