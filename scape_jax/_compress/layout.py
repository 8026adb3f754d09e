"""Decides statically how `compress` views each parameter as matrices, and counts the bytes that it sends.

Stored states have these shapes, so a change needs a migration.
"""

import math
from typing import Any, NamedTuple

import jax.numpy as jnp

from _scape_common.arrays.trees import named_leaves
from _scape_common.typing import Params, PyTree
from pallas_kernels.low_rank.reference import width_of
from scape_jax._core.layout import is_norm_or_bias
from scape_jax._core.matrices import Matrices, leaf_matrices
from scape_jax._core.wire import (
    CONTROL_BYTES,
    LOCAL_NORM_BYTES,
    WireBytes,
    num_entries,
    register_wire_bytes,
    ring_all_gather_bytes,
    step_bytes,
)

BITS = (1, 2, 4)
FACTOR_BITS = 4
MIN_SIDE, MIN_ENTRIES = 8, 256  # smaller matrices are sent uncompressed
MAX_GROUP_ENTRIES = 1 << 25  # of leaves that are stacked together; it bounds the temporary arrays


class Component(NamedTuple):
    """Describes an array of a message whose rows are quantized with one scale each."""

    rows: int
    width: int
    bits: int


class Stack(NamedTuple):
    """Views a parameter as `count` matrices of shape (`long`, `short`), which are stored transposed if `is_wide`."""

    count: int  # type: ignore[assignment]
    long: int
    short: int
    is_wide: bool

    @property
    def ranks(self) -> tuple[int, int]:
        """Returns the ranks of the right and left bases, which are even because two 4-bit codes share a byte."""
        return min(2 * (self.short // 32), 32), min(2 * -(-self.short // 32), 48)

    @property
    def memory(self) -> tuple[tuple[int, int], ...]:
        """Returns the shapes of a matrix's replicated state, a sketch for each side and the power of each column."""
        return (self.short, self.ranks[0]), (self.long, self.ranks[1]), (self.short, 1)

    def parts(self, bits: int) -> tuple[Component, Component, Component]:
        """Returns the components that are sent: the row factors, the column factors and the remainder."""
        rows, columns = self.count * self.long, self.count * self.short
        right_rank, left_rank = self.ranks
        return (
            Component(rows, right_rank, FACTOR_BITS),
            Component(columns, left_rank, FACTOR_BITS),
            Component(rows, width_of(self.short), bits),
        )


def leaf_stacks(tree: PyTree) -> list[Stack | None]:
    """Returns each leaf's view as a stack of matrices, or None if it is sent uncompressed."""
    pairs = zip(named_leaves(tree), leaf_matrices(tree), strict=True)
    return [
        None if is_norm_or_bias(name) else _stack_for_shape(jnp.shape(x), kind) for (name, x), kind in pairs
    ]


def _stack_for_shape(shape: tuple[int, ...], kind: Matrices | None) -> Stack | None:
    size = math.prod(shape)
    if len(shape) < 2 or size < MIN_ENTRIES:
        return None
    if kind is None or kind.is_unclear or kind.short < MIN_SIDE or (kind.count > 1 and kind.long < 64):
        # Attention heads with unknown names, or a thin convolution, become one matrix that is as square as possible.
        rows = max((math.prod(shape[:i]) for i in range(1, len(shape))), key=lambda n: min(n, size // n))
        kind = Matrices(1, rows, size // rows, is_embedding=False)
    if kind.short < MIN_SIDE:
        return None
    return Stack(kind.count, kind.long, kind.short, kind.rows < kind.columns)


def group_by_shape(stacks: list[Stack | None]) -> list[tuple[Stack, list[int]]]:
    """Groups leaves with equal matrix shapes as (stack, leaf indices), which saves compile time and padding."""
    groups: dict[tuple[int, int], list[tuple[Stack, list[int]]]] = {}
    for i, stack in enumerate(stacks):
        if stack:
            same_shape = groups.setdefault((stack.long, stack.short), [])
            fits = (
                same_shape
                and (same_shape[-1][0].count + stack.count) * stack.long * stack.short <= MAX_GROUP_ENTRIES
            )
            joined, members = same_shape.pop() if fits else (stack._replace(count=0, is_wide=False), [])
            same_shape.append((joined._replace(count=joined.count + stack.count), [*members, i]))
    return [group for same_shape in groups.values() for group in same_shape]


def state_entries(params: Params) -> int:
    """Returns the number of entries in one worker's `compress` state."""
    stacks = filter(None, leaf_stacks(params))
    return num_entries(params) + sum(x.count * math.prod(shape) for x in stacks for shape in x.memory)


@register_wire_bytes("compress")
def sent_bytes(
    params: Params, num_workers: int, step: int | None = None, bits: int = 2, **_: Any
) -> WireBytes:
    """Counts the bytes that a worker sends in one step's reduce-scatter and all-gather, whose messages have one size."""

    def shard_size(count: int) -> int:
        return -(-count // num_workers)

    stacks = [stack for stack, _ in group_by_shape(leaf_stacks(params))]
    parts = [part for stack in stacks for part in stack.parts(bits) if part.width]
    quantized = sum(shard_size(part.rows) * (part.width * part.bits // 8 + 1) for part in parts)
    flags = shard_size(-(-sum(x.count * (x.long + x.short) for x in stacks) // 8))
    uncompressed = num_entries(params) - sum(x.count * x.long * x.short for x in stacks)
    exact = 4 * shard_size(uncompressed) + LOCAL_NORM_BYTES + CONTROL_BYTES
    message = quantized + flags + exact
    return step_bytes(
        params,
        num_workers,
        num_entries(params),
        reduce_scatter_operand=num_workers * message,
        all_gather_operand=message,
        values_bytes=2 * ring_all_gather_bytes(quantized, num_workers),
        mask_bytes=2 * ring_all_gather_bytes(flags, num_workers),
        dense_bytes=2 * ring_all_gather_bytes(exact, num_workers),
    )
