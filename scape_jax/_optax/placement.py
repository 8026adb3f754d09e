"""Chooses the parameter shard on which each device runs the optimizer in a user-defined step."""

import dataclasses
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import AbstractMesh, NamedSharding, PartitionSpec

from _scape_common.adapters.flatten import is_box
from _scape_common.arrays.trees import named_leaves
from _scape_common.collectives.hierarchical import shard_messages
from _scape_common.mesh.replica import Replica, axes_in, make_replica, unused_axes
from _scape_common.mesh.user_mesh import on_mesh, propagation_barrier, reshard_explicit, typed_spec
from _scape_common.typing import Params, PyTree, Shaped, Specs
from scape_jax._core.flax_boxes import sharding_annotation
from scape_jax._core.layout import BLOCK_SIZE


@dataclasses.dataclass(frozen=True)
class Placement:
    """Holds the mesh and the PartitionSpecs under which an optimizer is mapped over the devices.

    Along Explicit axes the specs are those of the parameters. Shardings along Auto axes are unknown during tracing, and a
    state must mean the same wherever it was created or restored. So these specs follow from the shapes alone, and XLA
    reshards gradients and updates inside the worker if a parameter is sharded differently. Devices along an axis that
    shards no parameter compute the same messages, and send one shard of them each.

    Attributes:
      mesh, workers: the user's mesh, and the workers' axes in it.
      specs: for each parameter, in the tree's order.
    """

    mesh: AbstractMesh
    workers: tuple[str, ...]
    specs: tuple[PartitionSpec, ...]

    @classmethod
    def from_leaves(
        cls, mesh: AbstractMesh, workers: tuple[str, ...], leaves: list[Any], lead: int = 0
    ) -> Placement:
        """Infers the placement from the parameters, or from arrays like them with `lead` additional leading axes."""
        auto = [a for a in mesh.auto_axes if a not in workers and mesh.shape[a] > 1] if workers else []
        specs = (
            _spec_with_auto_axes(jnp.shape(x)[lead:], tuple(typed_spec(x))[lead:], auto, mesh) for x in leaves
        )
        return cls(mesh, workers, tuple(specs))

    def param_specs(self, params: Params) -> Any:
        return jax.tree.structure(params).unflatten(self.specs)

    def replica(self, params: Params) -> Replica | None:
        """Returns how the parameters are sharded inside a worker, or None if they are replicated."""
        if not any(map(axes_in, self.specs)):
            return None
        return make_replica(params, self.param_specs(params), self.mesh, self.workers)  # type: ignore[arg-type]

    def shard_map(self, fn: Callable[..., Any], in_specs: Specs, out_specs: Specs) -> Callable[..., Any]:
        """Wraps `fn` in a `shard_map` over all devices of the mesh."""
        # Values may differ along an axis that the caller has mapped, such as that of GASLoC's workers.
        outer_axes = (*self.workers, *self.mesh.manual_axes)
        inner_sizes = {a: size for a, size in self.mesh.shape.items() if a not in outer_axes}
        fn = shard_messages(fn, unused_axes(self.specs, inner_sizes))

        def call(*args: Any) -> Any:
            with on_mesh(self.mesh):
                if self.mesh.explicit_axes:
                    args = reshard_explicit(args, in_specs)
                # For check_vma=False, see `StepLayout.shard_map`.
                return jax.shard_map(fn, in_specs=in_specs, out_specs=out_specs, check_vma=False)(*args)

        return call

    def isolate_shardings(self, tree: PyTree) -> Any:
        """Stops the optimizer's chosen shardings from propagating through these arrays into the user's code."""
        is_chosen = any(a in self.mesh.auto_axes for spec in self.specs for a in axes_in(spec))
        return propagation_barrier(tree) if is_chosen else tree


def _spec_with_auto_axes(
    shape: tuple[int, ...], typed: tuple[Any, ...], auto: list[str], mesh: AbstractMesh
) -> PartitionSpec:
    """Adds each Auto axis to the first dimension that it divides, unless a shard would be smaller than a block."""
    axes_of_dim = [axes_in(PartitionSpec(entry)) for entry in typed]
    shard_shape = [
        n // math.prod(mesh.shape[a] for a in names) for n, names in zip(shape, axes_of_dim, strict=True)
    ]
    for axis in auto:
        dim = next((i for i, n in enumerate(shard_shape) if n % mesh.shape[axis] == 0), None)
        if dim is not None and math.prod(shard_shape) // mesh.shape[axis] >= BLOCK_SIZE:
            axes_of_dim[dim] += (axis,)
            shard_shape[dim] //= mesh.shape[axis]
    return PartitionSpec(*(names or None for names in axes_of_dim))


def known_spec(x: Shaped) -> PartitionSpec:
    """Returns an array's PartitionSpec as far as it is known, which under `jit` excludes Auto axes."""
    sharding = None if isinstance(x, jax.core.Tracer) else getattr(x, "sharding", None)
    return sharding.spec if isinstance(sharding, NamedSharding) else typed_spec(x)


def check_replicated_over_workers(params: Params, workers: tuple[str, ...], mesh: AbstractMesh) -> None:
    """Raises ValueError if a parameter is known to be sharded over the worker axis."""
    # For each array, the Flax box around it or else the array itself.
    boxes = [x for x in jax.tree.leaves(params, is_leaf=is_box) for _ in jax.tree.leaves(x)]
    for (name, x), box in zip(named_leaves(params), boxes, strict=True):
        annotated = PartitionSpec(*sharding_annotation(box) or ())
        sharded_over = {*axes_in(known_spec(x)), *axes_in(annotated)}
        if used := sharded_over.intersection(workers):
            axis = min(used)
            inner = next(a for a in ("fsdp", "shard", "inner") if a not in mesh.axis_names)
            raise ValueError(
                f"each worker must hold all parameters, but {name!r} is sharded over the workers' axis {axis!r}, so every "
                f"step would gather it over their links. Give FSDP an axis of its own, in a mesh of the axes "
                f"{(*mesh.axis_names, inner)} in place of {mesh.axis_names}. Shard the parameters over {inner!r}, and the "
                f"batch over {(axis, inner)}."
            )
