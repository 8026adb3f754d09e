"""Lets groups of one shape share their traces and their compiled kernels.

A group is a set of leaves whose matrices have one shape and form one stack, and a series is a list of equal groups.
The small arrays of G such groups have a leading axis G, and their large ones are in lists. A loop would compile faster
still, but stacking the large arrays for it makes the update a third slower, and a GPU's peak memory a fifth higher.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize
from _scape_common.typing import PyTree
from scape_jax._compress.layout import Group, Stack

MIN_GROUPS = 4  # fewer are not worth stacking


class Series(NamedTuple):
    """Holds groups with equal stacks. How groups form series changes neither results nor the bytes sent."""

    groups: list[Group]

    @property
    def stack(self) -> Stack:
        return self.groups[0].stack

    @property
    def joint_group(self) -> Group:
        return Group({i: x for group in self.groups for i, x in group.members.items()})

    def split(self, tree: PyTree) -> Any:
        """Reshapes arrays from (G * K, ...) to (G, K, ...)."""
        return jax.tree.map(lambda x: x.reshape(len(self.groups), self.stack.count, *x.shape[1:]), tree)

    def map(
        self, fn: Callable[..., tuple[Any, Any]], large: Sequence[PyTree], *small: PyTree
    ) -> tuple[Any, Any]:
        """Calls fn(large, *small) for each group, and returns its two results in the same forms as the arguments.

        `large` is a list with a tree for each group, since stacking large arrays would copy them. The arrays of `small` are
        stacked on a leading axis of groups.
        """
        if len(self.groups) == 1:
            large_result, small_result = fn(large[0], *jax.tree.map(lambda x: lax.squeeze(x, (0,)), small))
            return [large_result], jax.tree.map(lambda x: lax.expand_dims(x, (0,)), small_result)

        @jax.jit
        def call(index: jax.Array, large: PyTree, small: PyTree) -> tuple[Any, Any]:
            # The barrier keeps a GPU's compiler from fusing all groups that read one array.
            take = lambda x: lax.dynamic_index_in_dim(*lax.optimization_barrier((x, index)), keepdims=False)  # noqa: E731
            return fn(large, *jax.tree.map(take, small))

        # XLA would build offsets that it can see into the kernels, which would then differ for each group.
        indices = materialize([*map(jnp.uint32, range(len(large)))])
        results = [call(i, x, small) for i, x in zip(indices, large, strict=True)]
        large_results, small_results = zip(*results, strict=True)
        rows = materialize(jax.tree.map(lambda x: lax.expand_dims(x, (0,)), small_results))
        return large_results, jax.tree.map(lambda *x: lax.concatenate(x, 0), *rows)


def find_series(groups: list[Group]) -> list[Series]:
    """Joins groups with equal stacks, except the few leaves of a model whose layers are stacked already."""
    groups_by_stack: dict[Stack, list[Group]] = {}
    for group in groups:
        groups_by_stack.setdefault(group.stack, []).append(group)
    series = []
    for equal_groups in groups_by_stack.values():
        # Attention alone has four equal leaves. More of them are the experts of several layers.
        is_stacked = any(x.is_ungrouped for x in equal_groups[0].members.values())
        are_enough = len(equal_groups) >= MIN_GROUPS * (2 if is_stacked else 1)
        series += [Series(equal_groups)] if are_enough else [Series([x]) for x in equal_groups]
    return series
