"""Adds a leading worker axis to a user's state, shards it over the mesh, and averages it away again."""

import functools
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.flatten import is_array
from _scape_common.adapters.initial_params import place_param
from _scape_common.adapters.model_state import per_worker_key, synchronize_state
from _scape_common.arrays.trees import add_leading_axis, drop_leading_axis
from _scape_common.mesh.replica import axes_in, restrict_specs
from _scape_common.mesh.shard_map import shard_map_any_mesh
from gasloc_jax._round.recovery import reset_if_nonfinite
from gasloc_jax._with_gossip.batch_args import array_spec


def infer_mesh(leaves: Sequence[Any], axis_name: str) -> Mesh:
    """Returns the mesh of `jax.set_mesh`, else that of the arrays, else a mesh of all devices."""
    with jax.core.eval_context():  # JAX would not show its mesh under eval_shape
        mesh = jax.sharding.get_mesh()
    if not mesh.empty:
        return mesh
    for x in leaves:
        if isinstance(sharding := getattr(x, "sharding", None), NamedSharding) and sharding.mesh.size > 1:
            assert isinstance(sharding.mesh, Mesh)
            return sharding.mesh
    return Mesh(np.array(jax.devices()), (axis_name,))


def as_array(x: Any) -> Any:
    """Converts a state leaf that is a Python number, such as a TrainState's first `step`, to an array."""
    return x if is_array(x) else np.asarray(x, jnp.result_type(x))


def inner_spec(name: str, spec: PartitionSpec, mesh: Mesh, workers: Sequence[str]) -> PartitionSpec:
    """Returns how a leaf is sharded over the devices inside one worker.

    Raises:
      ValueError: it is sharded over one of the axes `workers`, along which it must be replicated.
    """
    for axis in axes_in(spec):
        if axis not in mesh.axis_names:
            raise ValueError(
                f"argument {name!r} is sharded over {axis!r}, but the current mesh has only the axes {mesh.axis_names}. "
                "Give jax.set_mesh the mesh on which the state is placed. A state for pmap must be unreplicated, and the "
                "step must use jit instead."
            )
        if axis in workers and mesh.shape[axis] > 1:
            raise ValueError(
                f"argument {name!r} is sharded as {spec}, but every worker along {axis!r} needs its own copy of the state. "
                f"Shard it over another axis of the mesh, and keep {axis!r} for the batch. If it is the state of an "
                "optimizer with that axis_name, build the optimizer without one. If the optimizer has another axis_name, "
                f"make {axis!r} an Explicit axis."
            )
    entries = list(
        restrict_specs(spec, [a for a in mesh.axis_names if a not in workers and mesh.shape[a] > 1])
    )
    while entries and entries[-1] is None:
        entries.pop()
    return PartitionSpec(*entries)


class WorkerAxisOps:
    """Broadcasts, averages and repairs lists of per-worker arrays (W, ...), caching the jitted programs."""

    def __init__(self, mesh: Mesh, axis_name: str):
        self.mesh, self.axis_name, self.num_workers = mesh, axis_name, int(mesh.shape[axis_name])
        self._broadcast = functools.cache(self._make_broadcast)
        self._mean = functools.cache(self._make_worker_mean)
        self._reset = functools.cache(self._make_reset)

    def sharding(self, spec: PartitionSpec) -> NamedSharding:
        """Returns the sharding of an array (W, ...) whose slice on each worker is sharded by `spec`."""
        return NamedSharding(self.mesh, PartitionSpec(self.axis_name, *spec))

    def broadcast(self, leaves: Sequence[Any], specs: Sequence[PartitionSpec]) -> list[jax.Array]:
        """Gives each worker a copy of the arrays, with distinct PRNG keys and without communication."""
        placed = [
            place_param(x, NamedSharding(self.mesh, spec)) for x, spec in zip(leaves, specs, strict=True)
        ]
        return self._broadcast(tuple(specs))(placed)

    def mean(self, leaves: Sequence[Any]) -> list[jax.Array]:
        """Averages floating-point arrays over the workers in one all-reduce, and takes the others from worker 0."""
        others = [a for a in self.mesh.axis_names if a != self.axis_name]
        specs = tuple(restrict_specs(PartitionSpec(*array_spec(x)[1:]), others) for x in leaves)
        leaves = [place_param(x, self.sharding(spec)) for x, spec in zip(leaves, specs, strict=True)]
        return self._mean(specs)(leaves)

    def reset_nonfinite(
        self, params: list[Any], rest: list[Any], anchor: list[Any], skipped: jax.Array, backups: list[Any]
    ) -> Any:
        """Resets workers with non-finite parameters to their anchor, and returns (params, rest, skipped)."""
        shardings = tuple(tuple(x.sharding for x in part) for part in (params, rest))
        return self._reset(*shardings)(params, rest, anchor, skipped, backups)

    def _make_broadcast(self, specs: tuple[PartitionSpec, ...]) -> Any:
        def per_worker(leaves: list[jax.Array]) -> list[jax.Array]:
            return add_leading_axis([per_worker_key(x, lax.axis_index(self.axis_name)) for x in leaves])

        shardings = [self.sharding(spec) for spec in specs]
        out_specs = [x.spec for x in shardings]
        fn = shard_map_any_mesh(per_worker, self.mesh, (list(specs),), out_specs, check_vma=False)
        return jax.jit(fn, out_shardings=shardings)

    def _make_worker_mean(self, specs: tuple[PartitionSpec, ...]) -> Any:
        mean = lambda leaves: synchronize_state(drop_leading_axis(leaves), (self.axis_name,))  # noqa: E731
        spread = [self.sharding(spec).spec for spec in specs]
        return jax.jit(shard_map_any_mesh(mean, self.mesh, (spread,), list(specs), check_vma=False))

    def _make_reset(self, param_shardings: tuple[Any, ...], rest_shardings: tuple[Any, ...]) -> Any:
        """Jits `reset_if_nonfinite` for all workers, which also counts the dropped rounds in `skipped`."""

        def reset(*args: Any) -> Any:
            params, rest, anchor, skipped, backups = drop_leading_axis(args)
            params, rest, was_reset = reset_if_nonfinite(params, rest, anchor, backups)
            return add_leading_axis((params, rest, skipped + was_reset))

        # Over the other axes it sees global arrays, so that all devices of a worker decide alike.
        per_worker = PartitionSpec(self.axis_name)
        results = list(param_shardings), list(rest_shardings), self.sharding(PartitionSpec())
        specs = jax.tree.map(lambda x: x.spec, results)
        fn = shard_map_any_mesh(
            reset,
            self.mesh,
            per_worker,
            per_worker,
            results=specs,
            axis_names={self.axis_name},
            check_vma=False,
        )
        return jax.jit(fn, donate_argnums=(0, 1, 3), out_shardings=results)
