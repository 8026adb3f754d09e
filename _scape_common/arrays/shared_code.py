"""Lets leaves of one shape share their traces and their compiled kernels."""

import itertools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.arrays.fusion import materialize
from _scape_common.mesh.axis import on_gpu

_MIN_REPEATS = 2  # of pieces whose size an earlier one has
# Arrays are stacked up to this many entries, or a sixteenth of a larger model. That bounds both the temporary arrays and
# the number of groups, in which XLA's compile time is quadratic.
GROUP_ENTRIES, GROUP_DIVISOR = 1 << 25, 16


def share_trace(fn: Callable[..., Any], *, share_fusions: bool = False) -> Callable[..., Any]:
    """Jits `fn`, with everything but the arrays among its arguments static.

    Call it anew for each loop over the leaves. The choice of a kernel depends on more than JAX's cache knows of.

    `share_fusions` keeps the calls on a CPU, where XLA would fuse inlined ones in different ways and compile each way. XLA
    then copies the arrays that `fn` scatters into.
    """

    @jax.jit(static_argnums=(0, 1))
    def per_leaf(treedef: Any, static: tuple[Any, ...], arrays: dict[int, jax.Array]) -> Any:
        def run(arrays: dict[int, jax.Array]) -> Any:
            args, options = treedef.unflatten([arrays.get(i, x) for i, x in enumerate(static)])
            return fn(*args, **options)

        if not share_fusions:
            return run(arrays)
        return lax.platform_dependent(arrays, cpu=jax.jit(run, inline=jax.Inline.XLA_LATE), default=run)

    def call(*args: Any, **options: Any) -> Any:
        leaves, treedef = jax.tree.flatten((args, options))
        arrays = {i: x for i, x in enumerate(leaves) if isinstance(x, jax.Array | np.ndarray)}
        return per_leaf(treedef, tuple(None if i in arrays else x for i, x in enumerate(leaves)), arrays)

    return call


def split(x: jax.Array, sizes: Sequence[int], axis: int = 0) -> list[jax.Array]:
    """Computes `lax.split`, on CPUs at offsets that XLA cannot see, since it compiles a kernel for each that it can.

    A GPU would lose its aligned loads that way.
    """
    if len(sizes) - len(set(sizes)) < _MIN_REPEATS or x.shape[axis] >= 2**31 or on_gpu():
        return list(lax.split(x, sizes, axis))
    starts = materialize([jnp.uint32(n) for n in itertools.accumulate([0, *sizes[:-1]])])
    return [lax.dynamic_slice_in_dim(x, *piece, axis) for piece in zip(starts, sizes, strict=True)]


def group_indices(kinds: Mapping[int, Hashable], entries: Mapping[int, int]) -> list[tuple[int, ...]]:
    """Divides arrays, given by their indices, into groups of one kind that are small enough to be stacked."""
    by_kind: dict[Hashable, list[int]] = {}
    for i, kind in kinds.items():
        by_kind.setdefault(kind, []).append(i)
    limit = max(GROUP_ENTRIES, sum(entries.values()) // GROUP_DIVISOR)
    groups: list[tuple[int, ...]] = []
    for indices in by_kind.values():
        size = _group_size([entries[i] for i in indices], limit)
        groups += itertools.batched(indices, size, strict=False)
    return groups


def _group_size(entries: Sequence[int], limit: int) -> int:
    """Returns how many of these arrays form a group of at most `limit` entries, or 1 if an array is larger."""
    if sum(entries) <= limit:
        return len(entries)
    most = max(1, limit // max(entries))
    # A smaller last group would need kernels of its own.
    return next((size for size in range(most, most // 2, -1) if len(entries) % size == 0), most)
