"""Adds a user's `shard_map`, and the collectives in it, to a `Graph`.

If its specs split the rows over the workers, its body is what one device runs. That needs no second trace, since each of its
reductions over rows ends in a collective over the workers.

Rows are the examples of the batch, and a part is one worker's micro-batch. The graph merges two traces, of `sizes.base` and
`sizes.twin` rows, and `twin` is an equation's or variable's counterpart in the second. A value has its rows along `axis`,
and `is_per_device` if it differs between devices. Its layout `is_repeated` if it is stacked over the workers but equal on
all, and its `refusal` is the error to raise if it is needed. `dim` is the dimension that a spec shards over the workers, or
None. `builder.apply` adds a function of the worker's index and a value.
"""

import math
from typing import Any

import jax.numpy as jnp
from jax import lax
from jax.extend.core import JaxprEqn, Literal
from jax.sharding import PartitionSpec

from _scape_common.jaxpr_interpreter import all_equations, named_axes
from _scape_common.mesh.replica import axes_in, drop_axes
from _scape_common.split import row_rules
from _scape_common.split.builder import OTHER_OPERATIONS, Builder
from _scape_common.split.graph import Layout, ShardMap, SplitError, Value, is_float, reachable
from _scape_common.split.primitives import RULES, Kind

_COLLECTIVES: dict[Kind, Any] = {"sum": lax.psum, "max": lax.pmax, "min": lax.pmin}


def add_shard_map(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
    """Adds a model's `shard_map`, which then maps only the axes inside a worker."""
    params, graph = eqn.params, builder.graph
    manual = params.get("newly_manual_axes", params.get("manual_axes", ()))
    workers = {a: params["mesh"].shape[a] for a in graph.axes if a in manual}
    in_dims = [_worker_dimension(x, workers) for x in params["in_specs"]]
    out_dims = [_worker_dimension(x, workers) for x in params["out_specs"]]
    is_split = _is_split(builder, eqn, twin, inputs, in_dims, math.prod(workers.values()))
    # A split body already has a part's rows. It is its own twin, so that no size in it changes.
    jaxpr = params["jaxpr"]
    twin_jaxpr = jaxpr if is_split else twin.params["jaxpr"]

    # Add the body, on each worker's shard of the operands.
    first_inner = len(graph.values)
    body = builder.enter(ops=[], worker_sizes=workers, is_per_device=builder.is_per_device or is_split)
    body.has_varying_types = is_split and params["check_vma"] and not builder.is_per_device
    operands = [_take_shard(builder, eqn, x, dim) for x, dim in zip(inputs, in_dims, strict=True)]
    matches = zip(operands, in_dims, jaxpr.invars, twin_jaxpr.invars, strict=True)
    arguments = [_argument(body, eqn, *match) for match in matches]
    results = body.add_jaxpr(jaxpr, twin_jaxpr, [_cut_to_part(body, eqn, x) for x in arguments])

    layout = row_rules.join_layouts(inputs)
    # At another size the body may keep other residuals, which then have no twins.
    twins = twin.outvars if len(twin.outvars) == len(eqn.outvars) else [None] * len(eqn.outvars)
    outputs = [
        _output(builder, eqn, layout, *match)
        for match in zip(results, out_dims, eqn.outvars, twins, strict=True)
    ]
    # Record the map without the workers' axes, since the evaluator already runs inside one worker.
    inner_axes = tuple(a for a in params["mesh"].axis_names if a in manual and a not in graph.axes)
    specs = ([drop_axes(x, graph.axes) for x in params[key]] for key in ("in_specs", "out_specs"))
    builder.append(
        ShardMap, eqn, outputs, [body.ops], graph.values[first_inner:], arguments, inner_axes, *specs
    )
    return [
        _mean_if_unequal(builder, eqn, x, graph.values[first_inner:]) if dim is None else x
        for x, dim in zip(outputs, out_dims, strict=True)
    ]


def _mean_if_unequal(builder: Builder, eqn: JaxprEqn, x: Value, inner: list[Value]) -> Value:
    """Averages an output that is declared replicated but is each device's own. JAX differentiates it as that mean."""
    if not x.is_per_device or builder.is_per_device:
        return x
    if not is_float(x):
        x.refusal = "returns integers that differ between workers from a shard_map as if they were replicated"
    sizes, sources = builder.graph.sizes, reachable([x], lambda y: y.inputs if y.is_per_device else ())
    if sizes.base < sizes.whole and sources & set(inner) & set(builder.graph.reductions):
        x.refusal = (
            "adds up a psum in a loop of a shard_map, which micro-batches can share only with check_vma=True"
        )
    return builder.reduce(eqn, builder.apply(eqn, lambda _, x: x / builder.graph.num_workers, x), "sum")


def _argument(body: Builder, eqn: JaxprEqn, x: Value, dim: int | None, var: Any, twin: Any) -> Value:
    """Returns the body's view of an operand that is sharded over the workers along `dim`."""
    layout = x.layout._replace(is_repeated=False)
    argument = body.new_value(var, twin, inputs=[x], source=body.source(eqn), degree=x.degree, layout=layout)
    argument.is_per_device = body.is_per_device and x.has_rows and not x.layout.is_repeated
    if argument.is_per_device and dim != x.axis:
        argument.refusal = "gives a shard_map the rows of all workers"
    return argument


def _cut_to_part(body: Builder, eqn: JaxprEqn, x: Value) -> Value:
    """Cuts an argument to the rows of a part. It has more if it is a constant that JAX has moved out of the body."""
    if x.axis is None:
        return x
    axis, sizes = x.axis, body.graph.sizes
    length = x.aval.shape[axis] * sizes.part // sizes.base
    return body.apply(eqn, lambda _, x: lax.slice_in_dim(x, 0, length, axis=axis), x)


def _output(
    builder: Builder, eqn: JaxprEqn, layout: Layout, result: Value, dim: int | None, var: Any, twin: Any
) -> Value:
    """Returns what a body's result is outside: as it is, the batch's rows along `dim`, or the devices' values stacked."""
    out = builder.derive(result, aval=var.aval, source=builder.source(eqn))
    if dim is None:
        return out
    sizes, shape = builder.graph.sizes, list(var.aval.shape)
    shape[dim] = shape[dim] * sizes.twin // sizes.base
    has_rows = result.is_per_device and (twin is None or list(twin.aval.shape) == shape)
    out.axis, out.is_per_device = dim, not has_rows
    out.layout = layout if result.is_per_device else result.layout._replace(is_repeated=True)
    return out


def _is_split(
    builder: Builder,
    eqn: JaxprEqn,
    twin: JaxprEqn,
    inputs: list[Value],
    dims: list[int | None],
    num_shards: int,
) -> bool:
    """Returns whether the body is that of one device. Raises SplitError if it is not right for a part's rows."""
    sizes, body, twin_body = builder.graph.sizes, eqn.params["jaxpr"], twin.params["jaxpr"]
    if any(dim is not None and not x.layout.is_repeated for x, dim in zip(inputs, dims, strict=True)):
        if sizes.part * num_shards != sizes.base:
            raise SplitError(
                f"has a shard_map that does not split its rows over all of the axes {builder.graph.axes}"
            )
        # With micro-batches, a literal that changes with the batch size is taken for the divisor of a mean.
        if sizes.base < sizes.whole and _float_literals(body) != _float_literals(twin_body):
            raise SplitError("takes a mean over rows inside a shard_map, which micro-batches cannot share")
        return True
    # JAX moves a body's constants out of a loop, into a map of their own. They keep the sizes that they have.
    are_constants = all(not x.has_rows or (x.layout.is_repeated and x.layout.order is None) for x in inputs)
    if num_shards > 1 and are_constants:
        return True
    if len(body.invars) != len(twin_body.invars):
        raise SplitError(OTHER_OPERATIONS)
    return False


def _worker_dimension(spec: PartitionSpec, workers: dict[str, int]) -> int | None:
    """Returns the dimension that a spec shards over several workers, or None."""
    sizes = [math.prod(workers.get(a, 1) for a in axes_in(PartitionSpec(entry))) for entry in spec.partitions]
    return next((d for d, size in enumerate(sizes) if size > 1), None)


def _take_shard(builder: Builder, eqn: JaxprEqn, x: Value, dim: int | None) -> Value:
    """Returns a worker's shard of an operand that has no rows, such as a key for each device. Others are shards already."""
    if dim is None or x.has_rows:
        return x
    size = x.aval.shape[dim] // builder.graph.num_workers
    take = lambda worker, x: lax.dynamic_slice_in_dim(x, worker * size, size, dim)  # noqa: E731
    return builder.apply(eqn, take, x, is_per_device=True, axis=dim)


def _float_literals(program: Any) -> set[str]:
    """Returns the floating-point literals in a jaxpr, among which are the divisors of means."""
    literals = [x for eqn in all_equations(program) for x in eqn.invars if isinstance(x, Literal)]
    return {str(x.val) for x in literals if jnp.issubdtype(jnp.result_type(x.val), jnp.floating)}


def add_collective(builder: Builder, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
    """Adds a collective. One over the workers is, inside a `shard_map`, a reduction over rows like any other."""
    name, workers = eqn.primitive.name, builder.worker_sizes
    crossed = [a for a in named_axes(eqn) if a in builder.graph.axes]
    kind = RULES[name].reduces if name in RULES else None
    is_in_shard_map = workers is not None and set(crossed) <= set(workers)
    # Outside such a `shard_map`, or if it neither crosses workers nor reduces, it is an ordinary primitive.
    if workers is None or not is_in_shard_map or not (crossed or kind):
        builder.graph.communicates |= bool(crossed)
        return builder.add_primitive(eqn, twin, inputs)
    if name == "axis_index":
        return [_add_axis_index(builder, eqn, workers, crossed[0])]
    size = math.prod(workers[a] for a in crossed)
    if kind is None or size not in (1, math.prod(workers.values())):
        raise SplitError(f"sends rows to other workers, by {name} over {crossed[0]!r}")
    inner_axes = tuple(a for a in eqn.params["axes"] if a not in crossed)

    def reduce(x: Value) -> Value:
        """Reduces over the axes inside a worker, and then over the workers."""
        x = builder.apply(eqn, lambda _, x: _COLLECTIVES[kind](x, inner_axes), x, name=name)
        if size > 1 and x.is_per_device:
            return builder.reduce(eqn, x, kind)
        # What is equal on all workers needs no message.
        return builder.apply(eqn, lambda _, x: x * size, x) if size > 1 and kind == "sum" else x

    return [reduce(x) for x in inputs]


def _add_axis_index(builder: Builder, eqn: JaxprEqn, workers: dict[str, int], axis: str) -> Value:
    """Adds `lax.axis_index(axis)`, as that digit of the part's number which belongs to this one of the workers' axes."""
    sizes, position = list(workers.values()), list(workers).index(axis)
    stride, like = math.prod(sizes[position + 1 :]), Value(eqn.outvars[0].aval)
    is_per_device = sizes[position] > 1
    return builder.apply(
        eqn, lambda i: i // stride % sizes[position], like, inputs=[], is_per_device=is_per_device
    )
