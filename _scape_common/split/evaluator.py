"""Evaluates a `Graph` on one part of the batch, which is one worker's micro-batch.

A value may be needed in several forms: GLOBAL as on the whole batch, LOCAL as if the part's rows (examples) were the whole
batch, and ESTIMATED with counts that are extrapolated from the part. A key is a pair (value, form), and is live if the
current pass needs it. A pass also collects the part's own results of reductions over rows, by the id of their value, and the
caller combines these over all parts into totals.
"""

import dataclasses
from collections import ChainMap
from collections.abc import Callable, Collection, Iterable, MutableMapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.extend import source_info_util
from jax.sharding import PartitionSpec

from _scape_common.adapters.model_state import per_worker_keys
from _scape_common.jaxpr_interpreter import bind_equation
from _scape_common.mesh.axis import varying_marker
from _scape_common.mesh.user_mesh import localize_param, on_context_mesh, on_mesh, worker_mesh
from _scape_common.split.graph import (
    OWN_ROW,
    Apply,
    Barrier,
    Bind,
    Cond,
    Form,
    Nested,
    Op,
    Reduction,
    Scan,
    ShardMap,
    Value,
    While,
)
from _scape_common.split.liveness import Key, Liveness, Pass

# An array for each reduction, with a leading axis for each scan and shard_map around it.
ById = dict[int, Any]


@dataclasses.dataclass(frozen=True)
class Evaluator:
    """Runs the operations of a pass.

    Attributes:
      part: the index of this worker's micro-batch among all, of which a worker has `accumulate`.
      estimate: (a reduction, the part's result of it) -> what stands for its total.
      totals: of the reductions that are already complete.
      own_draws: the random numbers that each part draws anew. By default they are those for its rows.
      arrays: what has been computed so far, by key.
      mark: types an array as varying over the workers' mesh axes.
    """

    task: Pass
    part: Any
    accumulate: int = 1
    estimate: Callable[[Reduction, Any], Any] = lambda _, x: x
    totals: ById = dataclasses.field(default_factory=dict)
    own_draws: Collection[Value] | None = None
    arrays: MutableMapping[Key, Any] = dataclasses.field(default_factory=dict)
    mark: Callable[[Any], Any] = lambda x: x

    def __call__(self, inputs: Sequence[Any]) -> tuple[dict[Value, Any], ById]:
        """Returns the pass's outputs and what it collects, for the arrays of the graph's inputs."""
        graph = self.liveness.graph
        run = dataclasses.replace(self, arrays={}, mark=varying_marker(graph.axes))
        run._write([(x, Form.GLOBAL) for x in graph.inputs], inputs)
        collected = jax.tree.map(on_context_mesh, run._run(graph.ops))
        arrays = [x for x in self.task.outputs if x.aval is not None]  # The others stand for effects.
        return {x: jnp.asarray(run._read((x, Form.GLOBAL))) for x in arrays}, collected

    @property
    def liveness(self) -> Liveness:
        return self.task.liveness

    def _read(self, key: Key) -> Any:
        """Returns the array of a value in one form. A constant is cut to this part's rows, or scaled to its size."""
        value, form = key
        if value.constant is None:
            return self.arrays[key]
        sizes = self.liveness.graph.sizes
        x = sizes.of_whole(*value.constant)
        if value.axis is not None:
            x = self._own_rows(value, x, jnp.int32(0) if form == Form.LOCAL else self.part)
        elif form == Form.LOCAL:
            x = sizes.of_part(*(c.astype(float) for c in value.constant)).astype(x.dtype)
        return self.mark(x)

    def _own_rows(self, value: Value, x: Any, part: Any) -> Any:
        """Returns a part's rows of a value that has been computed for the whole batch."""
        if value.axis is None:
            return x
        sizes = self.liveness.graph.sizes
        length = value.length * sizes.part // sizes.base
        return lax.dynamic_slice_in_dim(x, on_context_mesh(part) * length, length, value.axis)

    def _read_all(self, keys: Iterable[Key]) -> list[Any]:
        return [self._read(key) for key in keys]

    def _write(self, keys: Iterable[Key], arrays: Iterable[Any]) -> None:
        self.arrays.update(
            (key, self.mark(x)) for key, x in zip(keys, arrays, strict=True) if key in self.task.live
        )

    def _live_keys(self, values: Iterable[Value]) -> list[Key]:
        return [(x, form) for x in values for form in Form if (x, form) in self.task.live]

    def _inputs(self, keys: Iterable[Key], position: int = 0) -> list[Any]:
        """Returns the input at `position` of each of these values."""
        return [self._read(self.liveness.input_keys(key)[position]) for key in keys]

    def _next_carries(self, keys: Iterable[Key]) -> list[Any]:
        """Returns the carries for a loop's next iteration. A carry's inputs are its initial value and the body's result."""
        return self._inputs(keys, 1)

    def _run(self, ops: Sequence[Op]) -> ById:
        """Evaluates the live operations with their original source and mesh, and returns what they collect."""
        collected: ById = {}
        for op in ops:
            is_collected = op.outputs and op.outputs[0] in self.task.collected
            if is_collected or self._live_keys(op.inner if isinstance(op, Nested) else op.outputs):
                names = source_info_util.current_name_stack() + op.names
                with op.eqn.ctx.manager:  # the context has no attribute for its mesh
                    traced = jax.sharding.get_abstract_mesh()
                mesh = worker_mesh(traced, self.liveness.graph.axes)
                with (
                    source_info_util.user_context(op.eqn.source_info.traceback, name_stack=names),
                    op.eqn.ctx.manager,
                    on_mesh(mesh),
                ):
                    collected |= _RULES[type(op)](self, op) or {}
        return collected

    def _enter(
        self, totals: ById, keys: Iterable[Key] = (), arrays: Iterable[Any] = (), **changes: Any
    ) -> Evaluator:
        """Returns an evaluator for a body, which reads this one's arrays and keeps its own to itself."""
        inner = dataclasses.replace(self, arrays=ChainMap({}, self.arrays), totals=totals, **changes)
        inner._write(keys, arrays)
        return inner

    def _inner_totals(self, op: Nested) -> ById:
        return {x.id: self.totals[x.id] for x in op.inner if x.id in self.totals}

    def _bind(self, op: Bind) -> None:
        """Applies a primitive to this part's arrays, and stores its live results."""
        params = {key: localize_param(x, self.liveness.graph.axes) for key, x in op.params().items()}
        # The primitive runs once for each form in which any of its outputs is needed.
        for form, key in {form: (x, form) for x, form in self._live_keys(op.outputs)}.items():
            operands = self._read_all(self.liveness.input_keys(key))
            draws_anew = op.draws if self.own_draws is None else op.outputs[0] in self.own_draws
            if draws_anew:
                part = on_context_mesh(self.part)
                stream = part % self.accumulate if op.draws == "micro-batch" else part
                operands[0] = per_worker_keys(operands[0], stream)
            first, count = op.outputs[0], len(op.eqn.invars)
            results = bind_equation(op.eqn, operands[:count], params)
            # `min`, `max` and `clamp` may get their operands twice: as estimates that decide which one wins, and then in
            # the form that is returned.
            if choices := operands[count:]:
                results = [jnp.select([results[0] == x for x in operands[:count]], choices, results[0])]
            if op.is_whole:  # It has made the rows of the whole batch.
                results = [self._own_rows(x, y, self.part) for x, y in zip(op.outputs, results, strict=False)]
            # An `arange` over the rows continues where that of the previous part ends.
            if first.name == "iota" and first.layout.points_to == OWN_ROW and form == Form.GLOBAL:
                start = on_context_mesh(self.part) * params["shape"][params["dimension"]]
                results = [results[0] + jnp.asarray(start, results[0].dtype)]
            self._write([(x, form) for x in op.outputs[: len(results)]], results)

    def _apply(self, op: Apply) -> None:
        for key in self._live_keys(op.outputs):
            worker = on_context_mesh(self.part) // self.accumulate
            self._write([key], [op.fn(worker, *self._read_all(self.liveness.input_keys(key)))])

    def _barrier(self, op: Barrier) -> None:
        keys = self._live_keys(op.outputs)
        self._write(keys, lax.optimization_barrier(self._inputs(keys)))

    def _reduction(self, op: Reduction) -> ById:
        """Stores each needed form of a reduction: its total, local result or estimate. Returns what is collected."""
        (total,) = op.outputs
        for _, form in self._live_keys(op.outputs):
            known_total = on_context_mesh(self.totals[total.id]) if total.id in self.totals else None
            if form == Form.GLOBAL and known_total is not None:
                x = known_total
            else:
                (local,) = self._inputs([(total, form)])
                x = local if form == Form.LOCAL else self.estimate(op, local)
            if form == Form.ESTIMATED and known_total is not None and not total.aval.shape:
                x = jnp.where(x == 0, known_total, x)  # or a part without targets would divide by zero
            self._write([(total, form)], [x])
        return {total.id: self._read((total.inputs[0], Form.GLOBAL))} if total in self.task.collected else {}

    def _scan(self, op: Scan) -> ById:
        """Runs a scan on its live carries and slices, and returns what its body collects, stacked over the iterations."""
        carries, slices = self._live_keys(op.carries), self._live_keys(op.slices)
        stacked = self._live_keys(op.outputs[len(op.carries) :])

        def step(carry: list[Any], xs: tuple[list[Any], ById]) -> Any:
            rows, totals = xs
            inner = self._enter(totals, carries + slices, carry + rows)
            collected = inner._run(op.bodies[0])
            return inner._next_carries(carries), (inner._inputs(stacked), collected)

        xs = self._inputs(slices), self._inner_totals(op)
        options = {key: op.eqn.params[key] for key in ("reverse", "unroll")}
        last, (ys, collected) = lax.scan(step, self._inputs(carries), xs, op.length, **options)
        finals = self._live_keys(op.outputs[: len(op.carries)])
        self._write(finals + stacked, self._enter({}, carries, last)._inputs(finals) + ys)
        return collected

    def _while(self, op: While) -> None:
        """Runs a while loop on its live carries. The step runs the condition too, since it may read that one's values."""
        carries = self._live_keys(op.outputs)

        def run(carry: list[Any], bodies: list[list[Op]]) -> Evaluator:
            inner = self._enter({}, carries, carry)
            for body in bodies:
                inner._run(body)
            return inner

        goes_on = lambda carry: run(carry, op.bodies[:1])._read((op.predicate, Form.GLOBAL))  # noqa: E731
        step = lambda carry: run(carry, op.bodies)._next_carries(carries)  # noqa: E731
        self._write(carries, lax.while_loop(goes_on, step, self._inputs(carries)))

    def _cond(self, op: Cond) -> ById:
        """Runs a conditional, stores its live outputs, and returns what the chosen branch collects."""
        keys = self._live_keys(op.outputs)

        def run(i: int) -> tuple[list[Any], ById]:
            inner = self._enter(self.totals)
            collected = inner._run(op.bodies[i])
            return inner._inputs(keys, i), collected

        # All branches must return the same, so each has zeros for the others' reductions.
        zeros: ById = {}
        if set(op.inner) & set(self.task.collected):
            for i in range(len(op.bodies)):
                collected_like = jax.eval_shape(lambda i=i: run(i)[1])
                zeros |= jax.tree.map(lambda x: self.mark(jnp.zeros_like(x)), collected_like)

        def branch(i: int) -> tuple[list[Any], ById]:
            results, collected = run(i)
            return results, zeros | collected

        branches = [lambda i=i: branch(i) for i in range(len(op.bodies))]
        if platforms := op.eqn.params.get("branches_platforms"):
            by_platform = {
                name: fn
                for names, fn in zip(platforms, branches, strict=True)
                for name in names or ["default"]
            }
            results, collected = lax.platform_dependent(**by_platform)
        else:
            results, collected = lax.switch(self._read((op.index, Form.GLOBAL)), branches)
        self._write(keys, results)
        return collected

    def _shard_map(self, op: ShardMap) -> ById:
        """Runs the body of a user's `shard_map` over the mesh axes inside this worker, and returns what it collects."""
        arguments, outputs = self._live_keys(op.arguments), self._live_keys(op.outputs)

        def body(part: Any, totals: ById, arrays: list[Any]) -> Any:
            inner = self._enter({i: x[0] for i, x in totals.items()}, arguments, arrays, part=part)
            collected = inner._run(op.bodies[0])
            results = [jnp.asarray(x) for x in inner._inputs(outputs)]
            return results, {i: x[None] for i, x in collected.items()}

        if op.axes:
            # Each device of a worker has its own result of a reduction, so those are stacked.
            in_specs = (
                PartitionSpec(),
                PartitionSpec(op.axes),
                [op.in_specs[op.arguments.index(x)] for x, _ in arguments],
            )
            out_specs = [op.out_specs[op.outputs.index(x)] for x, _ in outputs], PartitionSpec(op.axes)
            body = jax.shard_map(
                body, in_specs=in_specs, out_specs=out_specs, axis_names=set(op.axes), check_vma=False
            )
        results, collected = body(on_context_mesh(self.part), self._inner_totals(op), self._inputs(arguments))
        self._write(outputs, results)
        return collected


_RULES: dict[type, Callable[..., ById | None]] = {
    Bind: Evaluator._bind,
    Apply: Evaluator._apply,
    Barrier: Evaluator._barrier,
    Reduction: Evaluator._reduction,
    Scan: Evaluator._scan,
    While: Evaluator._while,
    Cond: Evaluator._cond,
    ShardMap: Evaluator._shard_map,
}
