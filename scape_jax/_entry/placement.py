"""Where an optimizer runs in a user's own step: on each worker, and there on each device's part of the parameters."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from pallas_kernels.workers._arrays.trees import named_leaves
from pallas_kernels.workers._mesh.replica import Replica, axes_in, make_replica
from pallas_kernels.workers._mesh.user_mesh import apart, on_mesh, retyped, typed_spec
from pallas_kernels.workers._models.form import is_box
from scape_jax._core.boxes import annotation
from scape_jax._core.layout import BLOCK_SIZE


@dataclasses.dataclass(frozen=True)
class Placement:
    """The part of each parameter that a device's optimizer has.

    Along Explicit axes that is the part that the device holds. Where a parameter lies along Auto axes is not known while a
    step is traced, and a state must mean the same wherever it was made or restored. So there the parts follow from the
    shapes alone, and XLA moves gradients and updates inside the worker if the parameter lies otherwise.

    Attributes:
      mesh, workers: the user's mesh, and the workers' axes in it.
      specs: for each parameter, in the tree's order.
    """

    mesh: AbstractMesh
    workers: tuple[str, ...]
    specs: tuple[PartitionSpec, ...]

    @classmethod
    def of(
        cls, mesh: AbstractMesh, workers: tuple[str, ...], leaves: list[Any], lead: int = 0
    ) -> "Placement":
        """leaves: the parameters, or arrays like them with `lead` more axes in front."""
        auto = [a for a in mesh.auto_axes if a not in workers and mesh.shape[a] > 1] if workers else []
        specs = (_divided(jnp.shape(x)[lead:], tuple(typed_spec(x))[lead:], auto, mesh) for x in leaves)
        return cls(mesh, workers, tuple(specs))

    def param_specs(self, params: Any) -> Any:
        return jax.tree.structure(params).unflatten(self.specs)

    def replica(self, params: Any) -> Replica | None:
        """None if every device has whole parameters."""
        if not any(map(axes_in, self.specs)):
            return None
        return make_replica(params, self.param_specs(params), self.mesh, self.workers)  # type: ignore[arg-type]

    def mapped(self, fn: Callable[..., Any], in_specs: Any, out_specs: Any) -> Callable[..., Any]:
        """`fn` on each device."""

        def call(*args: Any) -> Any:
            with on_mesh(self.mesh):
                if self.mesh.explicit_axes:
                    args = retyped(args, in_specs)
                # check_vma=False: as in `StepLayout.mapped`.
                return jax.shard_map(fn, in_specs=in_specs, out_specs=out_specs, check_vma=False)(*args)

        return call

    def shielded(self, tree: Any) -> Any:
        """For arrays between the user's code and these parts; else the parameters would come to lie as the parts do."""
        is_chosen = any(a in self.mesh.auto_axes for spec in self.specs for a in axes_in(spec))
        return apart(tree) if is_chosen else tree


def _divided(
    shape: tuple[int, ...], typed: tuple[Any, ...], auto: list[str], mesh: AbstractMesh
) -> PartitionSpec:
    """The typed spec, with each Auto axis in the first dimension that it divides. No part gets smaller than a row."""
    entries = [axes_in(PartitionSpec(entry)) for entry in typed]
    sizes = [n // math.prod(mesh.shape[a] for a in names) for n, names in zip(shape, entries, strict=True)]
    for axis in auto:
        at = next((i for i, n in enumerate(sizes) if n % mesh.shape[axis] == 0), None)
        if at is not None and math.prod(sizes) // mesh.shape[axis] >= BLOCK_SIZE:
            entries[at], sizes[at] = (*entries[at], axis), sizes[at] // mesh.shape[axis]
    return PartitionSpec(*(names or None for names in entries))


def lying_spec(x: Any) -> PartitionSpec:
    """Where an array lies, as far as that is known: along Auto axes only outside jit."""
    sharding = None if isinstance(x, jax.core.Tracer) else getattr(x, "sharding", None)
    return sharding.spec if isinstance(sharding, NamedSharding) else typed_spec(x)


def check_whole_in_workers(params: Any, workers: tuple[str, ...], mesh: AbstractMesh) -> None:
    """Raises ValueError if a parameter is known to be divided over the workers."""
    boxes = [x for x in jax.tree.leaves(params, is_leaf=is_box) for _ in jax.tree.leaves(x)]
    for (name, x), box in zip(named_leaves(params), boxes, strict=True):
        if over := {*axes_in(lying_spec(x)), *axes_in(PartitionSpec(*annotation(box) or ()))} & set(workers):
            axis = min(over)
            raise ValueError(
                f"each worker must hold all parameters, but {name!r} is sharded over the workers' axis {axis!r}, so every "
                f"step would gather it over their links. Give FSDP an axis of its own, in a mesh of the axes ({axis!r}, "
                f"'fsdp') in place of {mesh.axis_names}, and shard the parameters over 'fsdp' and the batch over both."
            )
