"""Computes the shardings of a round's arrays, so that users write no PartitionSpec."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.mesh.replica import Replica, restrict_specs, state_specs
from _scape_common.mesh.shard_map import shard_map_any_mesh
from _scape_common.mesh.shared_mesh import Workers, device_mesh
from _scape_common.typing import Specs
from gasloc_jax._round.worker_round import RoundState


@dataclasses.dataclass(frozen=True)
class Layout:
    """Lays out W workers along one axis of a mesh, whose other axes are the devices of each worker.

    Attributes:
      mesh, axis_name: as given to `make_round`.
      inner_axes: mesh axes of an island, over which a worker splits its batches.
      fragments: F.
      replica: how a worker's parameters are sharded over the remaining axes, or None if they are replicated.
    """

    mesh: Workers
    axis_name: str
    inner_axes: tuple[str, ...]
    fragments: int
    replica: Replica | None

    @property
    def num_workers(self) -> int:
        return int(self.mesh.shape[self.axis_name])

    @property
    def island_size(self) -> int:
        return math.prod(self.mesh.shape[name] for name in self.inner_axes)

    @property
    def per_worker(self) -> PartitionSpec:
        """Returns the spec of arrays with a leading worker axis."""
        return PartitionSpec(self.axis_name)

    @property
    def batches(self) -> PartitionSpec:
        """Returns the spec of arrays (W, H_max, batch, ...), whose batch axis is sharded over an island."""
        return PartitionSpec(self.axis_name, None, self.inner_axes) if self.inner_axes else self.per_worker

    @property
    def model(self) -> Any:
        """Returns the specs of parameters that are replicated over the workers."""
        return PartitionSpec() if self.replica is None else self.replica.specs

    def state(self, state: RoundState) -> RoundState:
        """Returns the specs of a round's state, as a prefix of its pytree.

        Fields that a type names `per_worker` differ between the devices of an island too.
        """
        lead, replica = (self.axis_name,), self.replica
        specs: dict[str, Any] = {name: self.per_worker for name in RoundState._fields}
        islands = [self.inner_axes] if self.inner_axes else []
        specs["inner"] = state_specs(state.inner, lead, (*lead, *islands), replica)
        if replica is not None:
            for name in ("params", "anchor", "arrival"):
                specs[name] = state_specs(getattr(state, name), lead, (), replica)
        # With fragments the axis F comes before that of the island's devices, each of which sends its shard.
        outer_lead = (*lead, None) if self.fragments > 1 else lead
        senders = self.inner_axes if replica is None else (*self.inner_axes, *replica.axes)
        per_sender = (*outer_lead, senders) if senders else outer_lead
        specs["outer"] = state_specs(state.outer, outer_lead, per_sender, replica)
        return RoundState(**specs)

    def sharding(self, spec: PartitionSpec) -> NamedSharding:
        return NamedSharding(device_mesh(self.mesh), spec)

    def shard_map(self, fn: Callable, in_specs: Specs, out_specs: Specs, *, local: bool = False) -> Callable:
        """Wraps `fn` in a `shard_map` over all devices of the round's mesh.

        With `local`, `fn` takes local steps. It then sees global arrays along the axes that shard the parameters, which XLA
        partitions, and workers that share a device run sequentially.
        """
        # check_vma=False: gradients stay those of the device, also where parameters are equal over an island.
        options: dict[str, Any] = {"check_vma": False, "results": out_specs}
        options["apart"] = (self.axis_name,) if local else ()
        if local and self.replica is not None:
            manual = (self.axis_name, *self.inner_axes)
            options["axis_names"] = set(manual)
            in_specs, out_specs = restrict_specs(in_specs, manual), restrict_specs(out_specs, manual)
        return shard_map_any_mesh(fn, self.mesh, in_specs, out_specs, **options)
