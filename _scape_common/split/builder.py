"""Builds a `Graph` from two traces of a function at different batch sizes, the base trace and its twin.

Rows are the examples of the batch, and a value has rows if its two shapes differ. An argument `twin` is the same jaxpr,
equation or variable in the second trace. A part is one worker's micro-batch. A value's degree is the power of the batch size
with which it grows, its layout says in which order its rows lie, and its refusal is the error to raise if a part turns out
to need it. Its global form is its value on the whole batch, and its local form that on the part alone.
"""

import contextlib
import copy
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.extend import source_info_util
from jax.extend.core import Jaxpr, JaxprEqn, Literal

from _scape_common.jaxpr_interpreter import all_equations, named_axes
from _scape_common.split import row_indices, row_rules
from _scape_common.split.graph import (
    AS_IN_BATCH,
    Apply,
    Barrier,
    Bind,
    Form,
    Graph,
    Layout,
    Op,
    Reduction,
    SplitError,
    Value,
    is_backward,
    is_float,
    is_integer,
)
from _scape_common.split.primitives import RULES, Kind, Rule

_CALLS = (
    "jit",
    "closed_call",
    "core_call",
    "eval_jaxpr",
    "composite",
    "xla_metadata_call",
    "remat2",
    "custom_jvp_call",
    "custom_vjp_call",
    "custom_vmap_call",
)
# Only differentiation needs these, and the evaluator says itself what varies over the workers.
_TYPE_CASTS = ("pvary", "preduced", "reduced_vary_cast", "vary_unreduced_cast")
# The parameters that hold sizes, which are extrapolated to a part, and those for scalars, which may not compare equal.
_SIZES = ("shape", "new_sizes", "sizes", "slice_sizes", "start_indices", "limit_indices", "padding_config")
_SIZES += ("feature_group_count", "batch_group_count")
_SCALARS = ("update_jaxpr", "select_jaxpr", "scatter_jaxpr", "computation", "fill_value")
OTHER_OPERATIONS = "runs other operations for another batch size, as a Python loop over the rows does"


class Builder:
    """Adds the operations of two traces to a graph.

    Args:
      base_trace: the first of the two traces.
      part_traces: yields traces at the size of a part, since kernels cannot be extrapolated to it.
      nested: by primitive, the functions (builder, equation, its twin, inputs) -> outputs for control flow.

    Attributes:
      ops: the list that gets the operations.
      names, calls, predicates: the name stack, the jitted calls and the branch conditions around these operations.
      is_backward, in_while: whether they stand in a scan of a backward pass, and whether in a while loop.
      is_per_device: whether they run on one device's or one iteration's rows, so that they reduce nothing.
      worker_sizes: inside a `shard_map`, the sizes of the workers' axes that it maps.
      has_varying_types: whether that `shard_map` says in its values' types which of them differ between devices.
    """

    def __init__(
        self,
        graph: Graph,
        base_trace: Any,
        part_traces: Callable[[], Any],
        nested: dict[str, Callable[..., Any]],
    ):
        """Starts at the function's top level, outside of all calls, branches and loops. `enter` steps into these."""
        self.graph, self.ops, self._nested = graph, graph.ops, nested
        self._base_trace, self._part_traces = base_trace, part_traces
        self.names = source_info_util.NameStack()
        self.calls: tuple[JaxprEqn, ...] = ()
        self.predicates: tuple[Value, ...] = ()
        self.is_per_device = self.is_backward = self.in_while = self.has_varying_types = False
        self.worker_sizes: dict[str, int] | None = None

    def enter(self, **changes: Any) -> Builder:
        """Returns a builder with other attributes, for the body of an operation."""
        inner = copy.copy(self)
        vars(inner).update(changes)
        return inner

    def source(self, eqn: JaxprEqn) -> tuple[JaxprEqn, ...]:
        return (*self.calls, eqn)

    def may_differ(self, carry: Any) -> bool:
        """Returns whether a loop's carry may come to differ between the devices of a `shard_map`, or between iterations."""
        is_equal = self.has_varying_types and not carry.aval.manual_axis_type.varying & set(self.graph.axes)
        return self.is_per_device and not is_equal

    def is_forward(self, eqn: JaxprEqn) -> bool:
        return not self.is_backward and not is_backward(self.names + eqn.source_info.name_stack)

    def add_jaxpr(self, jaxpr: Jaxpr, twin: Jaxpr, arguments: Sequence[Value]) -> list[Value]:
        """Adds the equations of a jaxpr, and returns its outputs."""
        _check_correspondence(jaxpr, twin)
        constants = map(
            self._constant, jaxpr.constvars, twin.constvars, jaxpr.consts, twin.consts, strict=True
        )
        values = dict(zip([*jaxpr.constvars, *jaxpr.invars], [*constants, *arguments], strict=True))

        def read(atoms: Sequence[Any], twins: Sequence[Any]) -> list[Value]:
            """Returns the values of variables, and adds a constant for each literal."""
            literals = [x for x in atoms if isinstance(x, Literal)]
            twin_literals = [x for x in twins if isinstance(x, Literal)]
            if len(literals) != len(twin_literals):
                raise SplitError(OTHER_OPERATIONS)
            pairs = zip(literals, twin_literals, strict=True)
            constants = (self._constant(x, y, x.val, y.val) for x, y in pairs)
            return [next(constants) if isinstance(x, Literal) else values[x] for x in atoms]

        for eqn, twin_eqn in zip(jaxpr.eqns, twin.eqns, strict=True):
            outputs = self._add_equation(eqn, twin_eqn, read(eqn.invars, twin_eqn.invars))
            values.update(zip(eqn.outvars, outputs, strict=True))
            for var, twin_var in zip(eqn.outvars, twin_eqn.outvars, strict=False):
                # An empty array needs no rows, though `jnp.pad` cuts one from the first.
                if is_float(values[var]) and 0 in (shape := values[var].aval.shape):
                    values[var] = self._constant(var, twin_var, np.zeros(shape), np.zeros(shape))
        return read(jaxpr.outvars, twin.outvars)

    def new_value(self, var: Any, twin: Any, **fields: Any) -> Value:
        """Adds the value for a variable of the base trace and its twin, and finds its rows."""
        shape, twin_shape = (getattr(x.aval, "shape", ()) for x in (var, twin))
        if len(shape) != len(twin_shape):
            raise SplitError(OTHER_OPERATIONS)
        value, sizes = Value(var.aval, **fields), self.graph.sizes
        growing_axes = [i for i in range(len(shape)) if shape[i] != twin_shape[i]]
        if growing_axes:
            value.axis = growing_axes[0]
            is_proportional = value.length * sizes.twin == twin_shape[value.axis] * sizes.base
            divides = value.length * sizes.part % sizes.base == 0
            if len(growing_axes) > 1:
                value.refusal = row_rules.PAIRS
            elif not (is_proportional and divides):
                value.refusal = (
                    "shifts, pads or groups the rows, so that they no longer divide among the workers"
                )
        self.graph.values.append(value)
        return value

    def derive(self, x: Value, **fields: Any) -> Value:
        """Adds a value that is a copy of `x`, except for `fields`."""
        like = {"axis": x.axis, "layout": x.layout, "is_per_device": x.is_per_device, "degree": x.degree}
        merged: dict[str, Any] = {"aval": x.aval, "inputs": [x], "source": x.source} | like | fields
        value = Value(**merged)
        self.graph.values.append(value)
        return value

    def append(self, kind: type[Op], eqn: JaxprEqn, outputs: list[Value], *fields: Any) -> Any:
        op = kind(eqn, self.names + eqn.source_info.name_stack, outputs, *fields)
        self.ops.append(op)
        return op

    def apply(self, eqn: JaxprEqn, fn: Callable[..., Any], x: Value, **fields: Any) -> Value:
        """Adds a value like `x` that is `fn(the worker's index, *its inputs)`."""
        return self.append(Apply, eqn, [self.derive(x, **fields)], fn).outputs[0]

    def zeros_like(self, eqn: JaxprEqn, x: Value) -> Value:
        return self.apply(eqn, lambda _, x: jnp.zeros_like(x), x)

    def reduce(self, eqn: JaxprEqn, local: Value, kind: Kind | None, start: Value | None = None) -> Value:
        """Adds the reduction of the parts' values `local`, plus `start`. Without a kind, it is assumed to be a sum."""
        local.is_per_device = True
        total = self.derive(local, axis=None, is_per_device=False, layout=Layout(), name="reduction")
        # The conditions of the branches around it are further inputs, since they decide whether it runs.
        total.inputs += self.predicates
        total.forms = dict.fromkeys(range(1, len(total.inputs)), Form.GLOBAL)
        total.degree += kind == "sum"  # A sum over the rows grows with their number.
        is_assumed = not kind
        self.graph.reductions[total] = self.append(
            Reduction, eqn, [total], kind or "sum", is_assumed, self.in_while
        )
        if start is None:
            return total
        return self.apply(eqn, lambda _, a, b: a + b, total, inputs=[start, total], name="add")

    def _constant(self, var: Any, twin: Any, x: Any, twin_x: Any) -> Value:
        """Adds a literal or a closed-over array, which is `x` in the base trace and `twin_x` in the other.

        An array on the devices that has no rows becomes an input of the graph. All others are stored in it.
        """
        value = self.new_value(var, twin, name="constant")
        if isinstance(x, jax.Array | jax.Ref) and value.axis is None:
            self.graph.inputs.append(value)
            self.graph.consts.append(self.graph.sizes.of_whole(x, twin_x))
            return value
        x, twin_x = np.asarray(x, var.aval.dtype), np.asarray(twin_x, var.aval.dtype)
        value.constant = x, twin_x
        if value.axis is not None:
            # It has an entry for each row of the batch, which may be that row's index.
            is_arange = is_integer(value) and np.array_equal(x.ravel(), np.arange(value.length))
            value.layout = row_indices.arange_layout(value) if is_arange else AS_IN_BATCH
        elif x.size == 1 and x != twin_x and np.isfinite(x * twin_x) and x * twin_x != 0:
            # A number such as len(batch) grows with some power of the batch size.
            sizes = self.graph.sizes
            value.degree = round(math.log(abs(twin_x.item() / x.item()), sizes.twin / sizes.base))
        return value

    def _add_equation(self, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
        """Adds any equation to the graph by the handler for its primitive, and returns its outputs."""
        name = eqn.primitive.name
        if name == "optimization_barrier":
            return self.append(Barrier, eqn, [self.derive(x) for x in inputs]).outputs
        if name in _TYPE_CASTS:  # The evaluator types the values along the workers' axes itself.
            is_over_workers = set(named_axes(eqn)) <= set(self.graph.axes)
            if is_over_workers or self.worker_sizes is not None:
                return inputs
        if name in _CALLS:
            return self._inline(eqn, twin, inputs)
        if name == "custom_linear_solve":  # Once it is differentiated, it only calls its solver.
            counts = eqn.params["const_lengths"]
            consts = inputs[counts.matvec + counts.vecmat :][: counts.solve]
            solver, twin_solver = (x.params["jaxprs"].solve for x in (eqn, twin))
            return self.add_jaxpr(solver, twin_solver, consts + inputs[sum(counts) :])
        if name in self._nested:
            return self._nested[name](self, eqn, twin, inputs)
        if name not in _TYPE_CASTS and named_axes(eqn):
            return self._nested["collective"](self, eqn, twin, inputs)
        return self.add_primitive(eqn, twin, inputs)

    def _inline(self, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
        """Inlines a call. The function is not differentiated again, so custom rules are no longer needed."""
        # A barrier keeps XLA from merging the recomputation of a `remat` with the forward pass.
        if eqn.params.get("differentiated") and np.any(eqn.params["prevent_cse"]):
            inputs = self.append(Barrier, eqn, [self.derive(x) for x in inputs]).outputs
        key = next(key for key in ("call_jaxpr", "call", "jaxpr") if key in eqn.params)
        calls = self.source(eqn) if eqn.primitive.name == "jit" else self.calls
        inner = self.enter(names=self.names + eqn.source_info.name_stack, calls=calls)
        return inner.add_jaxpr(eqn.params[key], twin.params[key], inputs)

    def add_primitive(self, eqn: JaxprEqn, twin: JaxprEqn, inputs: list[Value]) -> list[Value]:
        """Adds an equation without control flow, and a `Reduction` for each output that has lost the inputs' rows."""
        name, start = eqn.primitive.name, None
        takes_rows = any(x.has_rows for x in inputs)
        # Each part scatters into zeros, so that the operand is added only once.
        if name == "scatter-add" and takes_rows and not inputs[0].has_rows and not self.is_per_device:
            start, inputs = inputs[0], [self.zeros_like(eqn, inputs[0]), *inputs[1:]]
        # Record the operation, with a function that gives its parameters at the size at which it will run.
        degree = row_rules.degree(name, eqn.params, inputs)
        outputs = [
            self.new_value(x, y, name=name, inputs=inputs, source=self.source(eqn), degree=degree)
            for x, y in zip(eqn.outvars, twin.outvars, strict=True)
        ]
        has_rows = takes_rows or any(x.has_rows for x in outputs)
        rule = RULES.get(name, Rule())
        has_part_sizes = has_rows or (name == "pallas_call" and self.worker_sizes is None)
        # Rows that come from no rows, and are not all alike, can only be made for the whole batch.
        is_whole = has_rows and not takes_rows and not rule.fills
        # If parameters other than plain sizes differ between the traces, as a kernel's grid does, it is traced again.
        is_kernel = has_part_sizes and bool(outputs) and not _has_same_params(eqn, twin)
        if is_whole:
            params = functools.partial(self.graph.sizes.of_whole, eqn.params, twin.params)
        else:
            params = functools.partial(
                self._kernel_params if is_kernel else self._extrapolated_params, eqn, twin
            )
        draws = self._draws(inputs[0], outputs[0]) if rule.draws else None
        self.append(Bind, eqn, outputs + self._effects(eqn, inputs), params, draws, is_whole)
        if not has_rows:
            return outputs
        # A loop over the rows may compute on all of them, as long as no iteration differs in that.
        is_invariant = self.worker_sizes is None and all(x.axis is not None for x in outputs)
        if any(x.is_per_device for x in inputs) or (self.is_per_device and not is_invariant):
            return self._follow_per_device(eqn, inputs, outputs)
        # Find where the outputs' rows lie, and complete over all parts each output that has lost them.
        for out in outputs:
            out.forms = row_rules.input_forms(name, eqn.params, inputs, is_kernel)
            if name not in RULES:
                out.refusal = f"gives rows to {name}, of which it is not known whether it keeps them apart"
        if name in RULES:
            row_rules.follow_rows(name, eqn.params, inputs, outputs, self.graph.sizes, self.is_forward(eqn))
        return [
            x if x.has_rows or not takes_rows else self.reduce(eqn, x, rule.reduces, start) for x in outputs
        ]

    def _effects(self, eqn: JaxprEqn, inputs: list[Value]) -> list[Value]:
        """Returns a value that stands for an equation's effect, such as a print, if it has one."""
        if not eqn.effects or named_axes(eqn):
            return []
        effect = Value(None, eqn.primitive.name, inputs, is_per_device=any(x.has_rows for x in inputs))
        self.graph.values.append(effect)
        self.graph.effects.append(self.derive(effect))
        return [effect]

    def _draws(self, key: Value, out: Value) -> str | None:
        """Returns what a random primitive must fold into its `key`: the index of the "part" or "micro-batch", or None."""
        if key.axis is not None:  # Each row has its own key already.
            return None
        if out.axis is not None:
            return "part"
        # The body of a shard_map has said itself what differs between its devices.
        has_micro_batches = self.graph.sizes.base < self.graph.sizes.whole
        return "micro-batch" if self.is_per_device and self.worker_sizes and has_micro_batches else None

    def _follow_per_device(self, eqn: JaxprEqn, inputs: list[Value], outputs: list[Value]) -> list[Value]:
        """Marks an equation's outputs as differing between devices, and returns them or their reduction over the parts.

        Outside their `shard_map`, such values are stacked with an entry for each worker. They may then only be reduced along
        that axis, or go through a unary operation that keeps their shape.
        """
        name, first = eqn.primitive.name, inputs[0] if inputs else outputs[0]
        for out in outputs:
            out.is_per_device = True
            if self.is_per_device and any(x.axis is not None for x in (*inputs, out)):
                out.is_cut = True
                out.forms = dict.fromkeys(row_indices.local_positions(name, eqn.params, inputs), Form.LOCAL)
        if self.is_per_device:
            return outputs
        if first.axis in eqn.params.get("axes", ()) and (kind := RULES.get(name, Rule()).reduces):
            return [self.reduce(eqn, outputs[0], kind)]
        for out in outputs:
            out.axis, out.layout = first.axis, first.layout
            if len(inputs) > 1 or out.aval.shape != first.aval.shape:
                out.refusal = "computes with a result of shard_map that has an entry for each worker"
        return outputs

    def _extrapolated_params(self, eqn: JaxprEqn, twin: JaxprEqn) -> dict[str, Any]:
        """Returns an equation's parameters with their sizes extrapolated to a part's rows."""
        keys = [key for key in eqn.params if key in _SIZES]
        sizes = {key: self.graph.sizes.of_part(eqn.params[key], twin.params[key]) for key in keys}
        if eqn.primitive.name in _TYPE_CASTS:
            sizes["axes"] = tuple(a for a in named_axes(eqn) if a not in self.graph.axes)
        return eqn.params | sizes

    def _kernel_params(self, eqn: JaxprEqn, twin: JaxprEqn) -> dict[str, Any]:
        """Returns the parameters of the same call of a kernel in a trace at the size of a part."""

        def shapes(eqn: JaxprEqn) -> tuple[Any, ...]:
            return tuple(getattr(x.aval, "shape", ()) for x in (*eqn.invars, *eqn.outvars))

        def calls(trace: Any) -> list[JaxprEqn]:
            return [x for x in all_equations(trace) if x.primitive is eqn.primitive]

        # The same call is the one at the same position among the primitive's calls, if it has a part's shapes.
        wanted, base_calls = self.graph.sizes.of_part(shapes(eqn), shapes(twin)), calls(self._base_trace)
        position = next(i for i, x in enumerate(base_calls) if x is eqn)
        for part_calls in map(calls, self._part_traces()):
            if len(part_calls) == len(base_calls) and shapes(part_calls[position]) == wanted:
                return part_calls[position].params
        raise ValueError(
            f"the loss function calls {eqn.primitive.name} in another way for a worker's rows. Call it in a shard_map."
        )


def _check_correspondence(jaxpr: Any, twin: Any) -> None:
    """Raises SplitError, with the line of the first difference, unless two jaxprs have the same operations.

    The body of a `shard_map` may keep other residuals at another size. So the operands that pass them on may differ.
    """
    with_free_operands = (*_CALLS, "scan", "cond", "shard_map", "optimization_barrier")

    def skeleton(eqn: JaxprEqn | None) -> Any:
        """Returns what must be equal. Most parameters hold sizes, but a product's axes must not change with them."""
        if eqn is None:
            return None
        if eqn.primitive.name in with_free_operands:
            return eqn.primitive
        return eqn.primitive, len(eqn.invars), len(eqn.outvars), eqn.params.get("dimension_numbers")

    for eqn, other in itertools.zip_longest(jaxpr.eqns, twin.eqns):
        if skeleton(eqn) != skeleton(other):
            line = source_info_util.summarize((eqn or other).source_info)
            raise SplitError(f"{OTHER_OPERATIONS}, at {line}" if line else OTHER_OPERATIONS)
    if len(jaxpr.constvars) != len(twin.constvars):
        raise SplitError(OTHER_OPERATIONS)


def _has_same_params(eqn: JaxprEqn, twin: JaxprEqn) -> bool:
    keys = [key for key in eqn.params if key not in _SIZES + _SCALARS]
    with contextlib.suppress(ValueError):  # arrays among them
        return eqn is twin or all(eqn.params[key] == twin.params[key] for key in keys)
    return False
