"""Emulates `jax.shard_map` for workers that share devices, with one `vmap` per mesh axis.

A collective over the axis of a vmap is a sum or a copy, and a value that does not depend on the worker is computed and held
once. XLA shards the first axis over the devices, if there are several.

A vmap alone would hold the activations of all workers at once, and give each the local steps of the busiest. So work without
collectives goes through `loop_over_workers`, which turns the vmap into a loop.
"""

import contextlib
import contextvars
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.mesh.axis import assume_replicated
from _scape_common.mesh.replica import axes_in, is_spec
from _scape_common.mesh.shared_mesh import SharedMesh
from _scape_common.typing import PyTree, Specs


class _MapContext(NamedTuple):
    """Records the `shared_map` and the axis under which the current trace runs."""

    workers: SharedMesh
    axis: str | None  # of the innermost vmap; None if its workers already run sequentially


_context: contextvars.ContextVar[_MapContext | None] = contextvars.ContextVar("shared_map", default=None)


def is_shared() -> bool:
    """Returns whether the caller is being traced by `shared_map`."""
    return _context.get() is not None


def is_batched() -> bool:
    """Returns whether the caller is being traced for several workers at once, rather than in a loop over them."""
    context = _context.get()
    if not context or not context.axis:
        return False
    return (context.workers.size if context.workers.together else context.workers.shape[context.axis]) > 1


def all_gather(x: jax.Array, axis_name: Any) -> jax.Array:
    """All-gathers over the axis of a `vmap`, and constrains the result to be replicated.

    The gather itself moves nothing, so XLA would otherwise keep the shards apart and exchange many small pieces later.
    """
    context, x = _context.get(), lax.all_gather(x, axis_name)
    if context is None or context.workers.mesh.shape.get(axis_name, 1) == 1:
        return x
    return lax.with_sharding_constraint(x, NamedSharding(context.workers.mesh, PartitionSpec()))


def shared_map(
    fn: Callable, workers: SharedMesh, in_specs: Specs, out_specs: Specs, apart: Sequence[str] = ()
) -> Callable:
    """Maps `fn` over workers that share devices, like `jax.shard_map`, for use inside `jax.jit`.

    Args:
      fn, in_specs, out_specs: as for `jax.shard_map`. Of a result that is not split over an axis, that of its first worker
        counts. Axes that split one dimension are in the order of the mesh.
      apart: axes over which `fn` does not communicate, so that their workers can run sequentially.
    """
    for axis in reversed(workers.axis_names):
        per_worker = loop_over_workers(fn) if axis in apart else fn
        fn = _vmap_over_axis(per_worker, workers, axis, in_specs, out_specs)

    def constrain(x: jax.Array, spec: PartitionSpec) -> jax.Array:
        return lax.with_sharding_constraint(x, NamedSharding(workers.mesh, spec))

    def on_devices(*args: Any) -> Any:
        results = fn(*args)
        return jax.tree.map(constrain, results, jax.tree.broadcast(out_specs, results, is_leaf=is_spec))

    return on_devices


def _vmap_over_axis(
    fn: Callable, workers: SharedMesh, axis: str, in_specs: Specs, out_specs: Specs
) -> Callable:
    """Maps `fn` over the workers of one axis by `vmap`, splitting and joining arrays as the specs say."""
    size = workers.shape[axis]

    def sharded_dims(specs: Specs, tree: PyTree) -> list[int | None]:
        """Returns each leaf's dimension that is sharded over the axis, or None."""
        is_split = lambda entry: size > 1 and axis in axes_in(PartitionSpec(entry))  # noqa: E731
        leaf_specs = jax.tree.leaves(jax.tree.broadcast(specs, tree, is_leaf=is_spec), is_leaf=is_spec)
        return [next((d for d, entry in enumerate(spec) if is_split(entry)), None) for spec in leaf_specs]

    def all_workers(*args: Any) -> Any:
        leaves, in_tree = jax.tree.flatten(args)
        in_dims = sharded_dims(in_specs, args)
        # These two are known only once `fn` is traced.
        out_dims: list[int | None] = []
        out_tree = in_tree

        def one_worker(*leaves: Any) -> tuple[list[Any], list[Any]]:
            nonlocal out_dims, out_tree
            with _context.set(_MapContext(workers, axis)):
                results = fn(*in_tree.unflatten(leaves))
            out_dims, out_tree = sharded_dims(out_specs, results), jax.tree.structure(results)
            pairs = list(zip(jax.tree.leaves(results), out_dims, strict=True))
            sharded = [x for x, dim in pairs if dim is not None]
            replicated = [assume_replicated(x, axis) for x, dim in pairs if dim is None]
            return sharded, replicated

        shards = [
            x if dim is None else _split_dimension(x, dim, size)
            for x, dim in zip(leaves, in_dims, strict=True)
        ]
        batched = jax.vmap(one_worker, tuple(in_dims), (0, None), axis_name=axis, axis_size=size)
        sharded, replicated = map(iter, batched(*shards))
        return out_tree.unflatten(
            [next(replicated) if dim is None else _concatenate_shards(next(sharded), dim) for dim in out_dims]
        )

    return all_workers


def _split_dimension(x: jax.Array, d: int, size: int) -> jax.Array:
    return x.reshape(*x.shape[:d], size, x.shape[d] // size, *x.shape[d + 1 :])


def _concatenate_shards(shards: jax.Array, d: int) -> jax.Array:
    return lax.collapse(jnp.moveaxis(shards, 0, d), d, d + 2)


def as_one_worker() -> contextlib.AbstractContextManager[Any]:
    """Returns a context for tracing what `loop_over_workers` is going to run."""
    context = _context.get()
    return _context.set(context._replace(axis=None) if context and not context.workers.together else context)


def loop_over_workers(fn: Callable) -> Callable:
    """Wraps `fn` so that workers on a shared device run it sequentially. Elsewhere it has no effect.

    A result with the path and the type of an argument is written over it, so that a state is held once. If `fn` uses the
    workers' axis, as a normalisation over all their batches does, they run it together. What differs between workers must
    be among its arguments.
    """

    def wrapped(*args: Any) -> Any:
        context = _context.get()
        if not context or not context.axis:
            return fn(*args)
        if context.workers.together or context.workers.shape[context.axis] == 1:
            return fn(*args)
        leaves, in_tree = jax.tree.flatten(args)
        with _context.set(context._replace(axis=None)):
            closed, like = jax.make_jaxpr(fn, return_shape=True)(*args)

        def replay(*values: Any) -> list[Any]:
            return jax.core.eval_jaxpr(closed, values[len(leaves) :], *values[: len(leaves)])

        def retrace(*values: Any) -> list[Any]:
            with _context.set(context._replace(axis=None)):
                return jax.tree.leaves(fn(*in_tree.unflatten(values[: len(leaves)])))

        run: Any = replay
        uses_worker_axis = any(getattr(effect, "name", None) == context.axis for effect in closed.effects)
        if not uses_worker_axis:
            # The types in a jaxpr name their mesh, which is another one inside the shard_map over several devices.
            body = replay if context.workers.mesh.shape[context.axis] == 1 else retrace
            aliases = _find_aliases(args, like)
            # The workers of a device are the axis of a vmap, which this rule turns into a loop.
            run = jax.custom_batching.custom_vmap(replay)
            run.def_vmap(
                functools.partial(_sequential_vmap_rule, body, context, jax.tree.leaves(like), aliases)
            )
        return jax.tree.structure(like).unflatten(run(*leaves, *closed.consts))

    return wrapped


def on_own_device(fn: Callable) -> Callable:
    """Wraps a kernel in `loop_over_workers` if the workers span several devices, since XLA cannot partition it."""
    context = _context.get()
    spans_devices = context and context.axis and context.workers.mesh.shape[context.axis] > 1
    return loop_over_workers(fn) if spans_devices else fn


def _find_aliases(args: Any, results: PyTree) -> list[int | None]:
    """Returns, for each result leaf, the index of the argument leaf with the same path, shape and dtype, or None."""

    def signatures(tree: PyTree) -> list[Any]:
        types = [(path, jax.typeof(x)) for path, x in jax.tree.leaves_with_path(tree)]
        return [(path, x.shape, x.dtype) for path, x in types]

    indices = {signature: index for index, signature in enumerate(signatures(args))}
    return [indices.get(signature) for signature in signatures(results)]


def _sequential_vmap_rule(
    fn: Callable,
    context: _MapContext,
    results: list[Any],
    aliases: list[int | None],
    size: int,
    batched: list[bool],
    *args: Any,
) -> tuple[list[jax.Array], list[bool]]:
    """Implements a `custom_vmap` rule in which each device loops over its workers.

    `results` are the types of one worker's results, and `aliases` the arguments that they overwrite; see `_find_aliases`.
    """
    mesh = context.workers.mesh
    devices = mesh.shape[context.axis]
    # By the position of an argument, that of the result which takes its buffer.
    result_of_arg = {
        alias: result for result, alias in enumerate(aliases) if alias is not None and batched[alias]
    }

    def on_device(*args: Any) -> list[jax.Array]:
        # The loop's carry holds each result of all workers. It begins as the argument that the result overwrites, if any.
        initial = [
            args[alias] if alias in result_of_arg else lax.empty((size // devices, *x.shape), x.dtype)
            for x, alias in zip(results, aliases, strict=True)
        ]

        def run_worker(worker: jax.Array, stacked_results: list[jax.Array]) -> list[jax.Array]:
            worker_args = []
            for i, (x, is_per_worker) in enumerate(zip(args, batched, strict=True)):
                # An overwritten argument is read from the carry, so that XLA can update it in place.
                x = stacked_results[result_of_arg[i]] if i in result_of_arg else x
                if is_per_worker:
                    x = lax.dynamic_index_in_dim(x, worker, keepdims=False)
                worker_args.append(x)
            pairs = zip(stacked_results, fn(*worker_args), strict=True)
            return [lax.dynamic_update_index_in_dim(stack, result, worker, 0) for stack, result in pairs]

        return lax.fori_loop(0, size // devices, run_worker, initial)

    run: Callable = on_device
    if devices > 1:
        sharded = PartitionSpec(context.axis)
        specs = tuple(sharded if is_per_worker else PartitionSpec() for is_per_worker in batched)
        run = jax.shard_map(on_device, mesh=mesh, in_specs=specs, out_specs=sharded, check_vma=False)
    return run(*args), [True] * len(results)
