"""Traces a function at the batch sizes that splitting it needs, and on the mesh that it was written for.

Inside `shard_map` JAX refuses shardings that name the workers' axis, and arrays of an Explicit mesh that a function closes
over. So the function is traced as on the global mesh, and the evaluator takes that axis out of its operations.

Rows are the examples of the batch, and a part is one worker's micro-batch. A graph is built from two traces at different
batch sizes, the base and its twin, whose shapes show which axes hold the rows.
"""

import contextlib
import math
from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, AxisType, NamedSharding, PartitionSpec

from _scape_common._compat import discharge_references, lower_primitives
from _scape_common.jaxpr_interpreter import all_equations
from _scape_common.mesh.replica import axes_in, drop_axes
from _scape_common.mesh.shared_map import as_one_worker
from _scape_common.mesh.user_mesh import on_mesh, typed_spec
from _scape_common.split.control_flow import fill_graph
from _scape_common.split.evaluator import Evaluator
from _scape_common.split.graph import Graph, Sizes, SplitError, Value
from _scape_common.split.liveness import Liveness


class Trace(NamedTuple):
    """Holds a closed jaxpr and the types of its results, after which come the new values of the references `written`."""

    closed: Any
    like: Any
    written: list[Any]


class Program(NamedTuple):
    """Holds the graph of a function, and the trace of which it has the types."""

    graph: Graph
    trace: Trace

    def consts(self) -> list[Any]:
        """Returns the arrays that the function closes over, with the current value in place of each reference."""
        return [x[...] if isinstance(x, jax.Ref) else x for x in self.graph.consts]

    def run_alone(self, inputs: Sequence[Any], part: Any, own_draws: Collection[Value]) -> list[Any]:
        """Returns a part's outputs without communication, estimating each sum as if all parts had this part's rows."""
        graph = self.graph
        parts = graph.sizes.whole // graph.sizes.part
        task = Liveness(graph).make_pass([*graph.outputs, *graph.effects])
        estimate = lambda op, x: x * parts if op.kind == "sum" and parts > 1 else x  # noqa: E731
        outputs, _ = Evaluator(task, jnp.int32(part), estimate=estimate, own_draws=own_draws)(inputs)
        return [outputs[x] for x in graph.outputs]


class Tracing:
    """Traces a function for any number of rows.

    Args:
      args: its arguments, as arrays or ShapeDtypeStructs.
      row_axes: for each of their leaves, the axis that has the batch's rows, or None.
      workers: the size of each axis over which the rows are split.
      mesh: the global mesh. None stays in the caller's `shard_map` or `pmap`.
    """

    def __init__(
        self,
        fn: Callable[..., Any],
        args: tuple[Any, ...],
        row_axes: Sequence[int | None],
        workers: dict[str, int],
        mesh: AbstractMesh | None,
    ):
        self._fn, self._row_axes, self._workers, self._mesh = fn, row_axes, workers, mesh
        self._leaves, self._treedef = jax.tree.flatten(args)
        lengths = [x.shape[axis] for x, axis in zip(self._leaves, row_axes, strict=True) if axis is not None]
        self.rows, self.num_row_leaves = min(lengths, default=math.prod(workers.values())), len(lengths)
        self._traces: dict[Any, Trace] = {}

    def trace(self, rows: int, mesh: AbstractMesh | None = None) -> Trace:
        """Returns the function's cached trace for a batch of `rows` rows, by default on the user's mesh."""
        mesh = self._mesh if mesh is None else mesh
        if (rows, mesh) not in self._traces:
            with contextlib.nullcontext() if mesh is None else on_mesh(mesh):
                leaves = zip(self._leaves, self._row_axes, strict=True)
                structs = [self._struct(x, axis, rows, mesh) for x, axis in leaves]
                axis_env = None if mesh is None else list(self._workers.items())
                # A new function, since JAX would otherwise skip the Python code for types that it has seen.
                make_jaxpr = jax.make_jaxpr(
                    lambda *args: self._fn(*args), axis_env=axis_env, return_shape=True
                )
                with as_one_worker():
                    closed, like = make_jaxpr(*self._treedef.unflatten(structs))
                closed, written = discharge_references(lower_primitives(closed))
            self._traces[rows, mesh] = Trace(closed, like, written)
        return self._traces[rows, mesh]

    def part_traces(self, rows: int) -> Iterator[Trace]:
        """Yields the function's traces for `rows` rows on each mesh that works. Raises the first error if none does.

        The meshes have manual worker axes, which kernels need; a single worker, which divides any batch; and the user's
        axes, which the function may name.
        """
        meshes, errors = [self._mesh], []
        if (mesh := self._mesh) is not None:
            inside = mesh.update_axis_types(dict.fromkeys(self._workers, AxisType.Manual))
            alone = mesh.update(
                axis_sizes=tuple(1 if a in self._workers else n for a, n in mesh.shape.items())
            )
            meshes = [inside, alone, mesh]
        for mesh in meshes:
            try:
                trace = self.trace(rows, mesh)
            except Exception as error:
                errors.append(error)
                continue
            # Pallas' interpreter runs a kernel only on a mesh of the sizes that it was traced with.
            is_interpreted = any(eqn.params.get("interpret") for eqn in all_equations(trace.closed))
            has_other_size = mesh is not None and self._mesh is not None and mesh.size != self._mesh.size
            if not (is_interpreted and has_other_size):
                yield trace
        if len(errors) == len(meshes):
            raise errors[0]

    def part_program(self, rows: int) -> Program:
        """Returns the function as it is for a part of so many rows.

        Raises:
          SplitError: it has a `shard_map` that was given the global mesh, or that sends rows to other workers.
        """
        refusal = SplitError("has a kernel that needs the global mesh")
        for trace in self.part_traces(rows):
            # The part counts as the whole batch of a single worker, so the trace is its own twin and no other is needed.
            sizes = Sizes(whole=rows, base=rows, twin=rows, part=rows)
            graph = Graph(sizes, tuple(self._workers), num_workers=1)
            try:
                return Program(fill_graph(graph, trace.closed, twin=trace.closed, part_traces=list), trace)
            except SplitError as error:
                refusal = error
        raise refusal

    def global_program(self, whole: int, accumulate: int = 1) -> Program:
        """Returns the function of the global batch, which has `whole` rows, for workers with `accumulate` micro-batches.

        Raises:
          SplitError: it has no two traces that correspond.
        """
        num_workers = math.prod(self._workers.values())
        # Pairs of sizes (base, twin) are tried in turn. The body of a shard_map comes from the base trace, so that has one
        # micro-batch of each worker if it can.
        batch_sizes = [(whole // accumulate, whole)] if 1 < accumulate < whole else []
        # A smaller batch is tried first, since trainers cut a larger one to the size of their settings.
        batch_sizes += [(whole, whole // 2)] if whole > 2 and num_workers * accumulate % 2 == 0 else []
        batch_sizes += [
            (whole, 2 * whole),
            (whole, whole // num_workers if 1 < num_workers < whole else 3 * whole),
        ]
        errors = []
        for base, twin in batch_sizes:
            sizes = Sizes(whole, base, twin, whole // num_workers // accumulate)
            try:
                traces = self._trace_other_size(base, whole), self._trace_other_size(twin, whole)
                graph = Graph(sizes, tuple(self._workers), num_workers)
                part_traces = lambda rows=sizes.part: (x.closed for x in self.part_traces(rows))  # noqa: E731
                return Program(fill_graph(graph, traces[0].closed, traces[1].closed, part_traces), traces[0])
            except SplitError as error:
                errors.append(error)
        raise errors[0]

    def _trace_other_size(self, rows: int, whole: int) -> Trace:
        self.trace(whole)  # an error at this size is the user's own
        try:
            return self.trace(rows)
        except Exception as error:
            raise SplitError(
                f"works for {whole} rows but not for {rows}, as when it closes over a part of the batch or has its size "
                f"written in ({type(error).__name__}: {str(error).splitlines()[0]})"
            ) from error

    def _struct(self, x: Any, axis: int | None, rows: int, mesh: AbstractMesh | None) -> jax.ShapeDtypeStruct:
        """Returns the type that `x` has on `mesh` in a batch of so many rows, which lie along its `axis`."""
        aval, shape = jax.typeof(x), list(x.shape)
        if axis is not None:
            shape[axis] = shape[axis] * rows // self.rows
        if mesh is None:
            sharding = None if aval.sharding.mesh.empty else aval.sharding
            varying = aval.manual_axis_type if aval.manual_axis_type.varying else None
            return jax.ShapeDtypeStruct(
                shape, x.dtype, sharding=sharding, weak_type=aval.weak_type, manual_axis_type=varying
            )
        # The workers' axes leave the sharding if they are manual, or if the rows do not divide among their devices.
        spec, divides = typed_spec(x), True
        if axis is not None:
            row_axes = axes_in(PartitionSpec(*spec[axis : axis + 1]))
            divides = shape[axis] % math.prod(mesh.shape[a] for a in row_axes) == 0
        is_inside_worker = bool(set(self._workers) & set(mesh.manual_axes))
        if is_inside_worker or not divides:
            spec = drop_axes(spec, self._workers)
        return jax.ShapeDtypeStruct(
            shape, x.dtype, sharding=NamedSharding(mesh, spec), weak_type=aval.weak_type
        )
