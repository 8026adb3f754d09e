"""The arrays of a user's state with a leading axis of workers: how they get it, lose it, and lie on the mesh."""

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
from _scape_common.mesh.replica import axes_in, restrict_specs
from _scape_common.mesh.shard_map import shard_map_any_mesh
from gasloc_jax._round.worker_round import dropped_if_nonfinite, with_axis, without_axis
from gasloc_jax._with_gossip.given import spec_of


def mesh_of(leaves: Sequence[Any], axis_name: str) -> Mesh:
    """The mesh of `jax.set_mesh`, else that of the arrays, else one of all devices."""
    if not (mesh := jax.sharding.get_mesh()).empty:
        return mesh
    for x in leaves:
        if isinstance(sharding := getattr(x, "sharding", None), NamedSharding) and sharding.mesh.size > 1:
            assert isinstance(sharding.mesh, Mesh)
            return sharding.mesh
    return Mesh(np.array(jax.devices()), (axis_name,))


def as_array(name: str, x: Any) -> Any:
    """A leaf of the state; Python's numbers, such as the first `step` of a TrainState, become arrays.

    Raises:
      TypeError: it is neither.
    """
    if is_array(x):
        return x
    if not isinstance(x, int | float):
        raise TypeError(
            f"the state of a step must consist of arrays, got {x!r} in argument {name!r}. Let the step close over it."
        )
    return np.asarray(x, jnp.result_type(x))


def inner_spec(name: str, spec: PartitionSpec, mesh: Mesh, workers: Sequence[str]) -> PartitionSpec:
    """How a leaf lies on the devices of one worker.

    Raises:
      ValueError: it is split over one of the axes `workers`, along which it has to be whole.
    """
    for axis in axes_in(spec):
        if axis not in mesh.axis_names:
            raise ValueError(
                f"the state must lie on the mesh of jax.set_mesh, {mesh.axis_names}, got argument {name!r} split over "
                f"{axis!r}. Set the mesh that it lies on."
            )
        if axis in workers and mesh.shape[axis] > 1:
            raise ValueError(
                f"every device along {axis!r} must hold its own copy of the state, got argument {name!r} split over that "
                f"axis, as {spec}. Split it over another axis of the mesh, and keep {axis!r} for the batch. "
                "If it is of an optimizer with that axis_name, build the optimizer without one; "
                f"if of one with another axis_name, make {axis!r} an Explicit axis."
            )
    entries = list(
        restrict_specs(spec, [a for a in mesh.axis_names if a not in workers and mesh.shape[a] > 1])
    )
    while entries and entries[-1] is None:
        entries.pop()
    return PartitionSpec(*entries)


class Spread:
    """Programs on lists of arrays (W, ...), each compiled once for a list."""

    def __init__(self, mesh: Mesh, axis_name: str):
        self.mesh, self.axis_name, self.num_workers = mesh, axis_name, int(mesh.shape[axis_name])
        self._spread, self._mean = functools.cache(self._make_spread), functools.cache(self._make_mean)
        self._drop = functools.cache(self._make_drop)

    def sharding(self, spec: PartitionSpec) -> NamedSharding:
        """That of an array (W, ...) of which each worker's part lies by `spec`."""
        return NamedSharding(self.mesh, PartitionSpec(self.axis_name, *spec))

    def to_all(self, leaves: Sequence[Any], specs: Sequence[PartitionSpec]) -> list[jax.Array]:
        """A copy for each worker, with keys of its own. Nothing is sent between them."""
        whole = [
            place_param(x, NamedSharding(self.mesh, spec)) for x, spec in zip(leaves, specs, strict=True)
        ]
        return self._spread(tuple(specs))(whole)

    def mean(self, leaves: Sequence[Any]) -> list[jax.Array]:
        """The mean of floating-point arrays, and of others worker 0's. Communicates one all-reduce of them."""
        others = [a for a in self.mesh.axis_names if a != self.axis_name]
        specs = tuple(restrict_specs(PartitionSpec(*spec_of(x)[1:]), others) for x in leaves)
        leaves = [place_param(x, self.sharding(spec)) for x, spec in zip(leaves, specs, strict=True)]
        return self._mean(specs)(leaves)

    def sound(self, params: list[Any], rest: list[Any], anchor: list[Any], skipped: jax.Array) -> Any:
        """(params, rest, skipped) after `dropped_if_nonfinite`; these are donated. Nothing is sent between workers."""
        shardings = tuple(tuple(x.sharding for x in part) for part in (params, rest))
        return self._drop(*shardings)(params, rest, anchor, skipped)

    def _make_spread(self, specs: tuple[PartitionSpec, ...]) -> Any:
        def own(leaves: list[jax.Array]) -> list[jax.Array]:
            return with_axis([per_worker_key(x, lax.axis_index(self.axis_name)) for x in leaves])

        results = [self.sharding(spec) for spec in specs]
        fn = shard_map_any_mesh(own, self.mesh, (list(specs),), [x.spec for x in results], check_vma=False)
        return jax.jit(fn, out_shardings=results)

    def _make_mean(self, specs: tuple[PartitionSpec, ...]) -> Any:
        mean = lambda leaves: synchronize_state(without_axis(leaves), (self.axis_name,))  # noqa: E731
        spread = [self.sharding(spec).spec for spec in specs]
        return jax.jit(shard_map_any_mesh(mean, self.mesh, (spread,), list(specs), check_vma=False))

    def _make_drop(self, of_params: tuple[Any, ...], of_rest: tuple[Any, ...]) -> Any:
        def drop(*args: Any) -> Any:
            params, rest, anchor, skipped = without_axis(args)
            params, rest, bad = dropped_if_nonfinite(params, rest, anchor)
            return with_axis((params, rest, skipped + bad))

        # Over the other axes it sees whole arrays, so that all devices of a worker decide alike.
        own = PartitionSpec(self.axis_name)
        results = list(of_params), list(of_rest), self.sharding(PartitionSpec())
        specs = jax.tree.map(lambda x: x.spec, results)
        fn = shard_map_any_mesh(
            drop, self.mesh, own, own, results=specs, axis_names={self.axis_name}, check_vma=False
        )
        return jax.jit(fn, donate_argnums=(0, 1, 3), out_shardings=results)
