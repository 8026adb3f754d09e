"""Describes a model replica that is sharded over several devices, each of which exchanges its own shard.

The mesh then has inner axes ("fsdp", "tensor") in addition to the worker axes, and the parameters' PartitionSpecs say how
they are sharded over these. XLA partitions the model accordingly. The optimizer runs on each shard separately, so only two
scalars cross the inner axes.
"""

import dataclasses
import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

import jax
from jax.experimental.compilation_cache import compilation_cache
from jax.sharding import Mesh, PartitionSpec

from _scape_common.collectives.hierarchical import shard_messages
from _scape_common.typing import Params, PyTree, PyTreeDef, Shaped, Specs


class Parts(NamedTuple):
    """Describes how a worker's parameters are sharded over its devices, for `update(..., parts=...)`.

    Attributes:
      axes: inner axes of the mesh.
      copies: for each leaf, in the tree's order, the number of a worker's devices that hold the same shard.
    """

    axes: tuple[str, ...]
    copies: tuple[int, ...]


def is_spec(x: object) -> bool:
    return isinstance(x, PartitionSpec)


def axes_in(spec: PartitionSpec) -> tuple[str, ...]:
    """Returns the mesh axes that a PartitionSpec names, in order."""
    axes: list[str] = []
    for entry in spec.partitions:
        if entry is not None:
            axes += [entry] if isinstance(entry, str) else entry
    return tuple(axes)


def restrict_specs(specs: Specs, axes: Iterable[str]) -> Any:
    """Removes all axes but `axes` from PartitionSpecs, as a `shard_map` that is manual over `axes` requires."""
    kept = set(axes)

    def restrict(spec: PartitionSpec) -> PartitionSpec:
        entries = []
        for entry in spec:
            names = tuple(a for a in axes_in(PartitionSpec(entry)) if a in kept)
            entries.append(names[0] if len(names) == 1 else names or None)
        return PartitionSpec(*entries)

    return jax.tree.map(restrict, specs, is_leaf=is_spec)


def drop_axes(spec: PartitionSpec, axes: Collection[str]) -> PartitionSpec:
    """Removes `axes` from a PartitionSpec, also where it is reduced or unreduced over them."""

    def drop(entry: Any) -> Any:
        if entry is PartitionSpec.UNCONSTRAINED:
            return entry
        return tuple(a for a in axes_in(PartitionSpec(entry)) if a not in axes) or None

    tags = {"reduced": spec.reduced - set(axes), "unreduced": spec.unreduced - set(axes)}
    return PartitionSpec(*map(drop, spec.partitions), **tags)


def unused_axes(specs: Specs, sizes: Mapping[str, int]) -> tuple[str, ...]:
    """Returns the axes of several devices over which no spec shards anything."""
    used = {a for spec in jax.tree.leaves(specs, is_leaf=is_spec) for a in axes_in(spec)}
    return tuple(a for a, size in sizes.items() if size > 1 and a not in used)


def count_messages(replica: Replica) -> int:
    """Returns how many different messages a worker's devices compute. Those with the same shards send one together."""
    return replica.devices // math.prod(replica.sizes[a] for a in unused_axes(replica.specs, replica.sizes))


@dataclasses.dataclass(frozen=True)
class Replica:
    """Holds the sharding of one worker's parameters over its devices.

    Attributes:
      specs: a tree of PartitionSpecs like the parameters, one entry for each dimension.
      axes: the inner axes.
      sizes: size of each inner axis.
    """

    specs: Any
    axes: tuple[str, ...]
    sizes: dict[str, int]

    @property
    def devices(self) -> int:
        return math.prod(self.sizes.values())

    @property
    def parts(self) -> Parts:
        named = [axes_in(spec) for spec in jax.tree.leaves(self.specs, is_leaf=is_spec)]
        return Parts(
            self.axes, tuple(self.devices // math.prod(self.sizes[a] for a in names) for names in named)
        )

    def part(self, params: Params) -> Any:
        """Returns the ShapeDtypeStructs of one device's parameter shards."""

        def shard_struct(x: Shaped, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            num_shards = [math.prod(self.sizes[a] for a in axes_in(PartitionSpec(entry))) for entry in spec]
            return jax.ShapeDtypeStruct([n // c for n, c in zip(x.shape, num_shards, strict=True)], x.dtype)

        return jax.tree.map(shard_struct, params, self.specs)

    def on_parts(self, fn: Callable[..., Any], in_specs: Specs, out_specs: Specs) -> Callable[..., Any]:
        """Maps `fn` over each device's shards, for use inside a `shard_map` that is manual over the worker axes."""
        return jax.shard_map(
            shard_messages(fn, unused_axes(self.specs, self.sizes)),
            in_specs=restrict_specs(in_specs, self.axes),
            out_specs=restrict_specs(out_specs, self.axes),
            axis_names=set(self.axes),
            check_vma=False,
        )


def make_replica(params: Params, specs: Specs, mesh: Mesh, workers: tuple[str, ...]) -> Replica:
    """Builds a `Replica`, after validating the PartitionSpecs against the parameters and the mesh.

    If a worker spans several CPU devices, this disables JAX's persistent compilation cache for the process, since such a
    worker's programs can deadlock when they are loaded from it.

    Args:
      params: arrays or ShapeDtypeStructs.
      specs: a tree of PartitionSpecs like them, or one for all.
      mesh: its axes that are not in `workers` are the inner ones.

    Raises:
      ValueError: a spec names an axis that is not an inner one, one twice, or one that does not divide its dimension.
    """
    inner = {a: int(mesh.shape[a]) for a in mesh.axis_names if a not in workers}
    if is_spec(specs):
        specs = jax.tree.map(lambda _: specs, params)
    treedef = jax.tree.structure(params)
    if jax.tree.structure(specs, is_leaf=is_spec) != treedef:
        raise ValueError(
            "param_specs does not have the tree structure of the parameters. Give a PartitionSpec for each parameter; for "
            "our models, models.param_specs(config) does."
        )

    def validate_and_pad(path: Any, x: Shaped, spec: PartitionSpec) -> PartitionSpec:
        name, names = jax.tree_util.keystr(path, simple=True, separator="/"), axes_in(spec)
        if unknown := [a for a in names if a not in inner]:
            raise ValueError(
                f"param_specs shards {name!r} over {unknown[0]!r}, which is not an axis inside a worker. Use one of "
                f"{tuple(inner)}. To shard parameters over the workers, use scape(..., sharded=True)."
            )
        if len(set(names)) < len(names) or len(spec) > len(x.shape):
            raise ValueError(
                f"param_specs must name each axis once and fit the shape, got {spec} for {name!r} of {x.shape}."
            )
        spec = PartitionSpec(*spec, *[None] * (len(x.shape) - len(spec)))
        for n, entry in zip(x.shape, spec, strict=True):
            num_shards = math.prod(inner[a] for a in axes_in(PartitionSpec(entry)))
            if n % num_shards:
                raise ValueError(
                    f"param_specs must divide the parameters, got {spec} for {name!r} of {x.shape}: {n} is not divisible "
                    f"by {num_shards}. Leave that axis out there, or use a mesh that divides it."
                )
        return spec

    padded_specs = jax.tree_util.tree_map_with_path(validate_and_pad, params, specs)
    device = mesh.abstract_mesh.abstract_device  # None if the mesh has only sizes
    if math.prod(inner.values()) > 1 and device is not None and device.device_kind == "cpu":
        _disable_compilation_cache()
    return Replica(padded_specs, tuple(inner), inner)


def _disable_compilation_cache() -> None:
    """Makes this process compile every program itself.

    A CPU program that XLA has deserialized no longer orders the collectives inside a loop against those outside it.
    A sharded model has both kinds, so two devices could each wait in another one. JAX has no setting per program.
    """
    jax.config.update("jax_enable_compilation_cache", False)
    compilation_cache.reset_cache()  # JAX reads that setting only once


def state_specs(tree: PyTree, lead: tuple[Any, ...], own: tuple[Any, ...], replica: Replica | None) -> Any:
    """Returns the PartitionSpecs of an arbitrarily nested optimizer state.

    Args:
      tree: the state (arrays or ShapeDtypeStructs).
      lead: the mesh axes over which the leading dimensions of its arrays are sharded.
      own: the same for the fields that a state class lists as `per_worker`. Fields that it also lists as `per_device` have
        one more dimension, which is sharded over a worker's devices.
      replica: the sharding of the parameters, which per-parameter state follows. None means that they are replicated.
    """
    params_treedef = None if replica is None else jax.tree.structure(replica.specs, is_leaf=is_spec)

    def walk(node: PyTree, lead: tuple[Any, ...]) -> Any:
        if node is None:
            return None
        # A tree like the parameters is sharded like them, unless each device has a row of its own.
        if replica is not None and replica.axes not in lead and _mirrors_params(node, params_treedef):
            return jax.tree.map(
                lambda spec, x: _per_parameter_spec(x, spec, lead), replica.specs, node, is_leaf=is_spec
            )
        children, treedef = jax.tree.flatten(node, is_leaf=lambda x: x is not node)
        if len(children) == 1 and children[0] is node:  # a leaf
            return PartitionSpec(*lead)
        per_worker = getattr(type(node), "per_worker", ())
        leads = [lead] * len(children)
        if per_worker:
            per_device = getattr(type(node), "per_device", ())
            device_lead = own if replica is None else (*own, replica.axes)
            lead_of = dict.fromkeys(per_worker, own) | dict.fromkeys(per_device, device_lead)
            leads = [lead_of.get(name, lead) for name in node._fields]
        return treedef.unflatten([walk(*pair) for pair in zip(children, leads, strict=True)])

    return walk(tree, lead)


def _mirrors_params(node: PyTree, params: PyTreeDef) -> bool:
    """Returns whether `node` has the parameters' tree structure, with an array, None or a MaskedNode at each leaf."""
    try:
        found = params.flatten_up_to(node)
    except ValueError, TypeError:
        return False
    return all(jax.tree.structure(x).num_nodes == 1 for x in found)


def _per_parameter_spec(x: Any, spec: PartitionSpec, lead: tuple[Any, ...]) -> Any:
    """Returns the spec of a parameter's state, which is an array of its shape, a packed mask, a scalar or None."""
    if not jax.tree.leaves(x):
        return x
    rank = len(x.shape) - len(lead)
    entries = list(lead)
    if rank == len(spec):
        entries.extend(spec)
    elif rank:  # A packed mask is flat, so its one axis is sharded over all of the parameter's mesh axes.
        entries.append(axes_in(spec) or None)
    while entries and entries[-1] is None:
        entries.pop()
    return PartitionSpec(*entries)
