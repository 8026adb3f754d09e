"""`jax.shard_map` for workers that share devices: the same function, specs and collectives, under one `vmap` an axis.

A collective over the axis of a vmap is a sum or a copy, and a value that does not depend on the worker is computed and held
once. XLA divides the first axis over the devices, if there are several.

A vmap alone would hold the activations of all workers at once, and give each the local steps of the busiest. So work without
collectives goes through `one_by_one`, which turns the vmap into a loop.
"""

import contextlib
import contextvars
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import NamedSharding, PartitionSpec

from pallas_kernels.workers._mesh.axis import alike
from pallas_kernels.workers._mesh.replica import axes_in, is_spec
from pallas_kernels.workers._mesh.shared_mesh import SharedMesh


class _Place(NamedTuple):
    """Where a trace is inside `shared_map`."""

    workers: SharedMesh
    axis: str | None  # of the innermost vmap; None if its workers take turns already


_place: contextvars.ContextVar[_Place | None] = contextvars.ContextVar("place", default=None)


def is_shared() -> bool:
    """Whether the caller is being traced by `shared_map`."""
    return _place.get() is not None


def is_batched() -> bool:
    """Whether the caller is being traced for several workers at once, who do not take turns."""
    place = _place.get()
    if not place or not place.axis:
        return False
    return (place.workers.size if place.workers.together else place.workers.shape[place.axis]) > 1


def all_gather(x: jax.Array, axis_name: Any) -> jax.Array:
    """`lax.all_gather` over the axis of a vmap.

    That moves nothing, so XLA would go on with the parts on their devices, and exchange them in many small pieces later.
    """
    place, x = _place.get(), lax.all_gather(x, axis_name)
    if place is None or place.workers.mesh.shape.get(axis_name, 1) == 1:
        return x
    return lax.with_sharding_constraint(x, NamedSharding(place.workers.mesh, PartitionSpec()))


def shared_map(
    fn: Callable, workers: SharedMesh, in_specs: Any, out_specs: Any, apart: Sequence[str] = ()
) -> Callable:
    """`fn` on each worker, with its part of the arguments; for use inside `jax.jit`.

    Args:
      fn, in_specs, out_specs: as for `jax.shard_map`. Of a result that is not split over an axis, that of its first worker
        counts. Axes that split one dimension are in the order of the mesh.
      apart: axes over which `fn` does not communicate, so that their workers can take turns.
    """
    for axis in reversed(workers.axis_names):
        fn = _along(one_by_one(fn) if axis in apart else fn, workers, axis, in_specs, out_specs)

    def lying(x: jax.Array, spec: PartitionSpec) -> jax.Array:
        return lax.with_sharding_constraint(x, NamedSharding(workers.mesh, spec))

    def on_devices(*args: Any) -> Any:
        results = fn(*args)
        return jax.tree.map(lying, results, jax.tree.broadcast(out_specs, results, is_leaf=is_spec))

    return on_devices


def _along(fn: Callable, workers: SharedMesh, axis: str, in_specs: Any, out_specs: Any) -> Callable:
    """`fn` on each worker of one axis."""
    size = workers.shape[axis]

    def dimensions(specs: Any, tree: Any) -> list[int | None]:
        """For each leaf the dimension that is split over the axis. A single worker needs the axis's name alone."""
        is_split = lambda entry: size > 1 and axis in axes_in(PartitionSpec(entry))  # noqa: E731
        of_leaves = jax.tree.leaves(jax.tree.broadcast(specs, tree, is_leaf=is_spec), is_leaf=is_spec)
        return [next((d for d, entry in enumerate(spec) if is_split(entry)), None) for spec in of_leaves]

    def of_all(*args: Any) -> Any:
        leaves, in_tree = jax.tree.flatten(args)
        in_dims, out_dims, out_tree = dimensions(in_specs, args), list[int | None](), in_tree

        def of_one(*leaves: Any) -> tuple[list[Any], list[Any]]:
            nonlocal out_dims, out_tree
            with _at(_Place(workers, axis)):
                results = fn(*in_tree.unflatten(leaves))
            out_dims, out_tree = dimensions(out_specs, results), jax.tree.structure(results)
            pairs = list(zip(jax.tree.leaves(results), out_dims, strict=True))
            return [x for x, d in pairs if d is not None], [alike(x, (axis,)) for x, d in pairs if d is None]

        parts = [x if d is None else _split(x, d, size) for x, d in zip(leaves, in_dims, strict=True)]
        batched = jax.vmap(of_one, tuple(in_dims), (0, None), axis_name=axis, axis_size=size)
        own, common = map(iter, batched(*parts))
        return out_tree.unflatten([next(common) if d is None else _joined(next(own), d) for d in out_dims])

    return of_all


def _split(x: jax.Array, d: int, size: int) -> jax.Array:
    return x.reshape(*x.shape[:d], size, x.shape[d] // size, *x.shape[d + 1 :])


def _joined(parts: jax.Array, d: int) -> jax.Array:
    return lax.collapse(jnp.moveaxis(parts, 0, d), d, d + 2)


@contextlib.contextmanager
def _at(place: _Place) -> Iterator[None]:
    token = _place.set(place)
    try:
        yield
    finally:
        _place.reset(token)


# Turns ------------------------------------------------------------------------------------------------------------


def one_by_one(fn: Callable) -> Callable:
    """`fn`, which the workers of a shared device run one after the other; anywhere else `fn` itself.

    A result with the path and the type of an argument is written over it, so that a state is held once. If `fn` uses the
    workers' axis, as a normalisation over all their batches does, they run it together. What differs between workers must
    be among its arguments.
    """

    def wrapped(*args: Any) -> Any:
        place = _place.get()
        if not place or not place.axis or place.workers.together or place.workers.shape[place.axis] == 1:
            return fn(*args)
        leaves, in_tree = jax.tree.flatten(args)
        with _at(place._replace(axis=None)):
            closed, like = jax.make_jaxpr(fn, return_shape=True)(*args)

        def replayed(*values: Any) -> list[Any]:
            return jax.core.eval_jaxpr(closed.jaxpr, values[len(leaves) :], *values[: len(leaves)])

        def traced_again(*values: Any) -> list[Any]:
            with _at(place._replace(axis=None)):
                return jax.tree.leaves(fn(*in_tree.unflatten(values[: len(leaves)])))

        run: Any = replayed
        if not any(getattr(effect, "name", None) == place.axis for effect in closed.effects):
            # The types in a jaxpr name their mesh, which is another one inside the shard_map over several devices.
            turn = replayed if place.workers.mesh.shape[place.axis] == 1 else traced_again
            run = jax.custom_batching.custom_vmap(replayed)
            run.def_vmap(functools.partial(_in_turns, turn, place, jax.tree.leaves(like), _twins(args, like)))
        return jax.tree.structure(like).unflatten(run(*leaves, *closed.consts))

    return wrapped


def on_own_device(fn: Callable) -> Callable:
    """`one_by_one` if the workers are dealt over several devices, for a kernel: XLA would run all of it on each."""
    place = _place.get()
    return one_by_one(fn) if place and place.axis and place.workers.mesh.shape[place.axis] > 1 else fn


def _twins(args: Any, results: Any) -> list[int | None]:
    """For each leaf of the results the number of the leaf of the arguments that has its path and type."""

    def kinds(tree: Any) -> list[Any]:
        types = [(path, jax.typeof(x)) for path, x in jax.tree.leaves_with_path(tree)]
        return [(path, x.shape, x.dtype) for path, x in types]

    number_of = {kind: number for number, kind in enumerate(kinds(args))}
    return [number_of.get(kind) for kind in kinds(results)]


def _in_turns(
    fn: Callable,
    place: _Place,
    results: list[Any],
    twins: list[int | None],
    size: int,
    batched: list[bool],
    *args: Any,
) -> tuple[list[jax.Array], list[bool]]:
    """The rule of `custom_vmap`: on each device a loop over its workers. Arguments that are `batched` are (size, ...)."""
    mesh = place.workers.mesh
    devices = mesh.shape[place.axis]
    written_by = {twin: result for result, twin in enumerate(twins) if twin is not None and batched[twin]}

    def on_device(*args: Any) -> list[jax.Array]:
        def turn(worker: jax.Array, stacks: list[jax.Array]) -> list[jax.Array]:
            held = [stacks[written_by[i]] if i in written_by else x for i, x in enumerate(args)]
            row = functools.partial(lax.dynamic_index_in_dim, index=worker, keepdims=False)
            rows = fn(*[row(x) if is_own else x for x, is_own in zip(held, batched, strict=True)])
            return [
                lax.dynamic_update_index_in_dim(*pair, worker, 0) for pair in zip(stacks, rows, strict=True)
            ]

        stacks = [
            args[twin] if twin in written_by else lax.empty((size // devices, *x.shape), x.dtype)
            for x, twin in zip(results, twins, strict=True)
        ]
        return lax.fori_loop(0, size // devices, turn, stacks)

    run: Callable = on_device
    if devices > 1:
        dealt = PartitionSpec(place.axis)
        specs = tuple(dealt if is_own else PartitionSpec() for is_own in batched)
        run = jax.shard_map(on_device, mesh=mesh, in_specs=specs, out_specs=dealt, check_vma=False)
    return run(*args), [True] * len(results)
