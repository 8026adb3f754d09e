"""Holds what is fixed before a run's first step: data, model, mesh, optimizer and step function."""

import dataclasses
from typing import Any

import jax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.mesh.replica import is_spec
from scape_gasloc import models
from scape_gasloc.config import TENSOR_AXIS, Config, division_of
from scape_gasloc.train import preflight
from scape_gasloc.train.schedules import Schedule


@dataclasses.dataclass(frozen=True)
class Setup:
    """Holds everything that stays fixed during a run.

    Attributes:
      mesh: the devices; `step.workers` is the mesh of the workers, which may be more.
      tx: the optimizer of every step, or the inner optimizer of rounds.
      step: a scape_jax.TrainStep, or a gasloc_jax.Round if the workers train in rounds.
      for_all_hosts: the settings to store, if `config` is cut down to those of --hosts that are left.
    """

    config: Config
    model: models.Config
    mesh: Mesh
    data: preflight.Data
    schedule: Schedule
    tx: Any
    step: Any
    for_all_hosts: Config | None = None

    @property
    def parameters(self) -> int:
        """Returns the model's parameter count."""
        return models.num_params(self.model)

    @property
    def workers_per_device(self) -> int:
        return self.config.mesh.devices // self.mesh.size

    @property
    def in_rounds(self) -> bool:
        return self.config.outer.name != "none"

    @property
    def unit(self) -> str:
        """Returns the unit in which the loop advances: "step" or "round"."""
        return "round" if self.in_rounds else "step"

    @property
    def division(self) -> models.Partitioning | None:
        """Returns how the model is sharded over a worker's devices, or None if a worker has one device."""
        return division_of(self.config)

    @property
    def param_shardings(self) -> Any:
        """Returns the parameters' shardings: one for all leaves, or a tree if workers have several devices."""
        if self.division is None:
            return NamedSharding(self.mesh, PartitionSpec())
        specs = models.param_specs(self.model, self.division)
        return jax.tree.map(lambda spec: NamedSharding(self.mesh, spec), specs, is_leaf=is_spec)

    @property
    def batch_axes(self) -> tuple[str, ...]:
        return batch_axes(self.mesh)


def batch_axes(mesh: Mesh) -> tuple[str, ...]:
    """Returns the mesh axes over which a batch is sharded."""
    return tuple(name for name in mesh.axis_names if name != TENSOR_AXIS)
