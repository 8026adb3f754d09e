"""A worker that spans several devices: each holds, and exchanges, its own part of the parameters.

The mesh then has inner axes ("fsdp", "tensor") in addition to those of the workers. The parameters' PartitionSpecs say how
they lie on these. XLA divides the model accordingly; the optimizer runs on each part separately: the rows of a leaf are
rows of a part, so nothing but two numbers crosses the inner axes.

Both libraries build on this.
"""

import dataclasses
import math
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import jax
from jax.sharding import Mesh, PartitionSpec


class Parts(NamedTuple):
    """The devices of a worker that each hold a part of the parameters, as `update(..., parts=...)` takes them.

    Attributes:
      axes: inner axes of the mesh.
      copies: for each leaf, in the tree's order, on how many devices of a worker the same part lies.
    """

    axes: tuple[str, ...]
    copies: tuple[int, ...]


def is_spec(x: Any) -> bool:
    return isinstance(x, PartitionSpec)


def axes_in(spec: PartitionSpec) -> tuple[str, ...]:
    """The mesh axes that a spec names, in its order."""
    return tuple(
        a for entry in spec if entry is not None for a in ([entry] if isinstance(entry, str) else entry)
    )


def only(specs: Any, axes: Iterable[str]) -> Any:
    """The specs without all other axes, as a shard_map that is manual over `axes` needs them."""
    kept = set(axes)

    def one(spec: PartitionSpec) -> PartitionSpec:
        entries = []
        for entry in spec:
            names = tuple(a for a in axes_in(PartitionSpec(entry)) if a in kept)
            entries.append(names[0] if len(names) == 1 else names or None)
        return PartitionSpec(*entries)

    return jax.tree.map(one, specs, is_leaf=is_spec)


@dataclasses.dataclass(frozen=True)
class Replica:
    """How one worker's parameters lie on its devices.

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

    def part(self, params: Any) -> Any:
        """ShapeDtypeStructs of what one device holds."""

        def one(x: Any, spec: PartitionSpec) -> jax.ShapeDtypeStruct:
            cut = [math.prod(self.sizes[a] for a in axes_in(PartitionSpec(entry))) for entry in spec]
            return jax.ShapeDtypeStruct([n // c for n, c in zip(x.shape, cut, strict=True)], x.dtype)

        return jax.tree.map(one, params, self.specs)

    def on_parts(self, fn: Callable[..., Any], in_specs: Any, out_specs: Any) -> Callable[..., Any]:
        """`fn` on each device's part of the arguments; for use inside a shard_map that is manual over the workers' axes."""
        return jax.shard_map(
            fn,
            in_specs=only(in_specs, self.axes),
            out_specs=only(out_specs, self.axes),
            axis_names=set(self.axes),
            check_vma=False,
        )


def make_replica(params: Any, specs: Any, mesh: Mesh, workers: tuple[str, ...]) -> Replica:
    """Checks the specs against parameters and mesh, before anything is compiled.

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
            "param_specs must be a tree of PartitionSpecs like the parameters, got one of another structure. "
            "models.param_specs(config) gives one."
        )

    def whole(path: Any, x: Any, spec: PartitionSpec) -> PartitionSpec:
        name, names = jax.tree_util.keystr(path, simple=True, separator="/"), axes_in(spec)
        if unknown := [a for a in names if a not in inner]:
            raise ValueError(
                f"param_specs must name axes inside a worker, {tuple(inner)}, got {unknown[0]!r} for {name!r}. Over the "
                "workers' axes parameters are equal; scape(..., sharded=True) divides them there."
            )
        if len(set(names)) < len(names) or len(spec) > len(x.shape):
            raise ValueError(
                f"param_specs must name each axis once and fit the shape, got {spec} for {name!r} of {x.shape}."
            )
        spec = PartitionSpec(*spec, *[None] * (len(x.shape) - len(spec)))
        for n, entry in zip(x.shape, spec, strict=True):
            parts = math.prod(inner[a] for a in axes_in(PartitionSpec(entry)))
            if n % parts:
                raise ValueError(
                    f"param_specs must divide the parameters, got {spec} for {name!r} of {x.shape}: {n} is not divisible "
                    f"by {parts}. Leave that axis out there, or use a mesh that divides it."
                )
        return spec

    found = jax.tree_util.tree_map_with_path(whole, params, specs)
    return Replica(found, tuple(inner), inner)


def state_specs(tree: Any, lead: tuple[Any, ...], own: tuple[Any, ...], replica: Replica | None) -> Any:
    """PartitionSpecs of an optimizer's state, of any nesting.

    Args:
      tree: the state (arrays or ShapeDtypeStructs).
      lead: what the leading axes of its arrays go to.
      own: the same for arrays in fields that their type lists as `per_worker`; in fields that it also lists as `per_device`
        another axis goes to the devices of a worker.
      replica: where the parameters lie, and with them what the state holds for each; None if parameters are whole.
    """
    params = None if replica is None else jax.tree.structure(replica.specs, is_leaf=is_spec)

    def walk(node: Any, lead: tuple[Any, ...]) -> Any:
        if node is None:
            return None
        if replica is not None and replica.axes not in lead and _is_like(node, params):
            return jax.tree.map(
                lambda spec, x: _with_parameter(x, spec, lead), replica.specs, node, is_leaf=is_spec
            )
        children, treedef = jax.tree.flatten(node, is_leaf=lambda x: x is not node)
        if len(children) == 1 and children[0] is node:
            return PartitionSpec(*lead)
        per_worker = getattr(type(node), "per_worker", ())
        names = node._fields if per_worker else [None] * len(children)
        per_device = getattr(type(node), "per_device", ())
        on_each = own if replica is None else (*own, replica.axes)
        inner = [on_each if name in per_device else own if name in per_worker else lead for name in names]
        return treedef.unflatten([walk(*found) for found in zip(children, inner, strict=True)])

    return walk(tree, lead)


def _is_like(node: Any, params: Any) -> bool:
    """Whether it has an array or nothing (None, or optax's MaskedNode) for each leaf of that tree structure."""
    try:
        found = params.flatten_up_to(node)
    except (ValueError, TypeError):
        return False
    return all(jax.tree.structure(x).num_nodes == 1 for x in found)


def _with_parameter(x: Any, spec: PartitionSpec, lead: tuple[Any, ...]) -> Any:
    """Spec of what a state holds for a parameter: an array of its shape, a flat one (a packed mask), a number, or None."""
    if not jax.tree.leaves(x):
        return x
    rank = len(x.shape) - len(lead)
    rest = spec if rank == len(spec) else [axes_in(spec) or None] if rank else []
    entries = [*lead, *rest]
    while entries and entries[-1] is None:
        entries.pop()
    return PartitionSpec(*entries)
