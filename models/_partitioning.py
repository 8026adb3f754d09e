"""Shards a decoder over one worker's devices, with FSDP and tensor parallelism.

Two ways at once (Rajbhandari et al. 2020, ZeRO-3; Shoeybi et al. 2019, Megatron-LM): along "fsdp" each device has its own
rows of a batch, and gathers the weights of a layer just before their use; along "tensor" each has its own heads,
feed-forward units and vocabulary entries of the same rows. XLA derives the collectives from the specs here.
"""

import dataclasses
import math
import re
from collections.abc import Callable
from typing import Any

import jax
from jax import Array
from jax.sharding import PartitionSpec

from _scape_common.arrays.trees import path_name
from _scape_common.typing import PyTree

# Path suffix -> the parameter's logical axes, without the layer axis. All others are small and replicated.
_AXES = {
    r"(embed|positions)/embedding": ("vocab", "width"),
    r"attention/(query|key|value)/kernel": ("width", "heads"),
    r"attention/out/kernel": ("heads", "width"),
    r"mlp/(gate|up)/kernel": ("width", "ff"),
    r"mlp/down/kernel": ("ff", "width"),
    r"head/kernel": ("width", "vocab"),
}


@dataclasses.dataclass(frozen=True)
class Partitioning:
    """Describes how a decoder is sharded over one worker's devices. It is hashable, so equal ones share a program.

    Attributes:
      sizes: (name, size) of the mesh axes inside a worker; those of size 1 may be left out.
      width, heads, ff, vocab: the mesh axis that splits this logical axis, or None. One that the mesh lacks counts as None.
      batch: the mesh axis that splits the rows of a batch; weights that are split along it are gathered before use.
    """

    sizes: tuple[tuple[str, int], ...]
    width: str | None = "fsdp"
    heads: str | None = "tensor"
    ff: str | None = "tensor"
    vocab: str | None = "tensor"
    batch: str | None = "fsdp"

    def mesh_axis(self, logical: str) -> str | None:
        """Returns the mesh axis that shards a logical axis, or None if that is replicated."""
        name = getattr(self, logical)
        return name if dict(self.sizes).get(name, 1) > 1 else None

    def spec(self, path: str, shape: tuple[int, ...]) -> PartitionSpec:
        """Returns the PartitionSpec of the parameter at `path`, or of one layer's slice of it.

        Raises:
          ValueError: two of its axes go to one axis of the mesh, or one is not divisible.
        """
        logical = next((axes for end, axes in _AXES.items() if re.search(rf"(^|/){end}$", path)), None)
        if logical is None:
            return PartitionSpec()
        mesh_axes = [self.mesh_axis(axis) for axis in logical]
        if mesh_axes[0] is not None and mesh_axes[0] == mesh_axes[1]:
            raise ValueError(
                f"{logical[0]} and {logical[1]} of {path!r} are both sharded over the mesh axis {mesh_axes[0]!r}. Map one "
                "of them to another axis, or to None."
            )
        sizes, entries = dict(self.sizes), list[Any](mesh_axes)
        if "vocab" in logical:
            vocab_dim, width_dim = logical.index("vocab"), logical.index("width")
            vocab_axis = mesh_axes[vocab_dim]
            if vocab_axis is not None and shape[-2:][vocab_dim] % sizes[vocab_axis]:
                # A vocabulary often does not divide evenly. Its mesh axis then shards the width instead.
                entries[vocab_dim] = None
                entries[width_dim] = tuple(a for a in (mesh_axes[width_dim], vocab_axis) if a is not None)
        for n, entry, name in zip(shape[-2:], entries, logical, strict=True):
            shards = math.prod(sizes[axis] for axis in ((entry,) if isinstance(entry, str) else entry or ()))
            if n % shards:
                raise ValueError(
                    f"{name} of {path!r} has size {n}, which is not divisible by the {shards} devices along {entry!r}. Use "
                    "a mesh that divides it."
                )
        return PartitionSpec(*[None] * (len(shape) - 2), *entries)

    def gathered(self, tree: PyTree) -> Any:
        """All-gathers weights along the `batch` mesh axis, for use in a layer."""

        def gather(path: Any, x: Array) -> Array:
            spec = self.spec(path_name(path), x.shape)
            if not len(spec):
                return x
            return jax.lax.with_sharding_constraint(x, PartitionSpec(*map(self._drop_batch_axis, spec)))

        return jax.tree_util.tree_map_with_path(gather, tree)

    def rows(self, x: Array) -> Array:
        """Shards activations or tokens (B, ...) along the `batch` mesh axis."""
        return jax.lax.with_sharding_constraint(x, PartitionSpec(self.mesh_axis("batch")))

    def on_own_heads(
        self, attend: Callable[..., Array], *masks: Array
    ) -> Callable[[Array, Array, Array], Array]:
        """Wraps attention in a shard_map, so that each device computes its local rows and heads.

        Left to itself, XLA would have to split it, which it cannot do with cuDNN's inside a shard_map over the workers (JAX
        0.10 and 0.12).

        attend: (queries, keys, values, *masks), each (B, L, heads, E), and masks (B, ...), to (B, L, heads, E).
        """
        rows = self.mesh_axis("batch")
        heads = PartitionSpec(rows, None, self.mesh_axis("heads"))
        on_device = jax.shard_map(
            attend,
            in_specs=(heads, heads, heads, *[PartitionSpec(rows)] * len(masks)),
            out_specs=heads,
            axis_names={name for name, _ in self.sizes},
            check_vma=False,
        )
        return lambda *heads_of_tokens: on_device(*heads_of_tokens, *masks)

    def _drop_batch_axis(self, entry: Any) -> str | None:
        # Where the vocabulary is not divisible, its axis splits the width too, and is gathered with it.
        return entry if isinstance(entry, str) and entry != self.batch else None


def remat_gathered(primitive: Any, *operands: Any, **_: Any) -> bool:
    """Tells jax.checkpoint to recompute all-gathered weights and their casts, so that not all layers' stay in memory."""
    converted = primitive.name == "convert_element_type" and operands[0].ndim == 2
    return not converted and primitive.name != "sharding_constraint"
