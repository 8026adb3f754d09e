"""Decides statically how `compress` views each parameter as matrices, and counts the bytes that it sends.

Stored states have these shapes, so a change needs a migration.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.arrays.shared_code import group_indices, split
from _scape_common.arrays.trees import named_leaves
from _scape_common.typing import Params, PyTree
from pallas_kernels._compress.blocks import Blocks
from scape_jax._core.layout import is_norm_or_bias
from scape_jax._core.matrices import Matrices, infer_matrices
from scape_jax._core.method import Cost
from scape_jax._core.wire import (
    CONTROL_BYTES,
    WireBytes,
    num_entries,
    ring_all_gather_bytes,
    step_bytes,
)

BITS = (1, 2, 4)
FACTOR_BITS = 4
MIN_SIDE, MIN_ENTRIES = 8, 256  # smaller matrices are sent uncompressed
MIN_UNGROUPED_ENTRIES = 1 << 21  # of a leaf that is a stack already, and not worth copying into a larger one


class Stack(NamedTuple):
    """Views a parameter as `count` matrices of shape (`long`, `short`), which are stored transposed if `is_wide`."""

    count: int  # type: ignore[assignment]
    long: int
    short: int
    is_wide: bool

    @property
    def entries(self) -> int:
        return self.count * self.long * self.short

    @property
    def is_ungrouped(self) -> bool:
        return self.count > 1 and self.entries >= MIN_UNGROUPED_ENTRIES

    @property
    def ranks(self) -> tuple[int, int]:
        """Returns the ranks of the right and left bases, which are even because two 4-bit codes share a byte."""
        return min(2 * (self.short // 32), 32), min(2 * -(-self.short // 32), 48)

    @property
    def memory(self) -> tuple[tuple[int, int], ...]:
        """Returns the shapes of a matrix's replicated state: a sketch for each side, and an unused vector.

        Checkpoints of version 0.2 have that vector, and restore only into a state of their own shapes.
        """
        return (self.short, self.ranks[0]), (self.long, self.ranks[1]), (self.short, 1)

    @property
    def memory_entries(self) -> int:
        return sum(map(math.prod, self.memory))

    def blocks(self, workers: int, bits: int) -> Blocks:
        """Cuts the matrices into the blocks that send least. More blocks need less padding, but more column scales."""
        return min((Blocks(*self, n, workers, bits) for n in range(1, workers + 1)), key=self.shard_bytes)

    def shard_bytes(self, blocks: Blocks) -> int:
        """Returns the size of one worker's shard of both factors and the remainder, with their scales."""
        # A row of a low-rank factor has its codes and a one-byte scale, or nothing at rank 0. A block holds rows of the
        # first factor, the remainder's codes, and a scale for each row and column. The second factor is sharded by rows.
        a_row_bytes, b_row_bytes = (rank and rank * FACTOR_BITS // 8 + 1 for rank in self.ranks)
        block_bytes = blocks.rows * (a_row_bytes + blocks.row_bytes + 1) + self.short
        return blocks.num_owned * block_bytes + -(-self.count * self.short // blocks.workers) * b_row_bytes


class Group(NamedTuple):
    """Joins leaves with equal matrix shapes into one stack. `members` and all arguments go by the index of a leaf."""

    members: dict[int, Stack]

    @property
    def counts(self) -> list[int]:
        return [x.count for x in self.members.values()]

    @property
    def stack(self) -> Stack:
        stacks = list(self.members.values())
        count, wide = sum(self.counts), sum(x.count for x in stacks if x.is_wide)
        return stacks[0]._replace(count=count, is_wide=2 * wide > count)  # so that few are transposed

    def stack_matrices(self, leaves: dict[int, jax.Array]) -> jax.Array:
        matrices = []
        for i, x in self.members.items():
            sides = (x.short, x.long) if x.is_wide else (x.long, x.short)
            matrices.append(self._orient(leaves[i].reshape(x.count, *sides), i))
        return jnp.concatenate(matrices)

    def unstack_matrices(self, stacked: jax.Array, like: dict[int, jax.Array]) -> dict[int, jax.Array]:
        # On a CPU, each consumer of a leaf would otherwise decode and transpose it anew, in a kernel of its own.
        pieces = zip(self.members, split(materialize_on_cpu(stacked), self.counts), strict=True)
        return materialize_on_cpu({i: self._orient(x, i).reshape(like[i].shape) for i, x in pieces})

    def stack_memories(self, memories: dict[int, jax.Array]) -> jax.Array:
        return jnp.concatenate([memories[i].reshape(x.count, -1) for i, x in self.members.items()])

    def unstack_memories(self, stacked: jax.Array) -> dict[int, jax.Array]:
        return {i: x.reshape(-1) for i, x in zip(self.members, split(stacked, self.counts), strict=True)}

    def _orient(self, x: jax.Array, leaf: int) -> jax.Array:
        return x if self.members[leaf].is_wide == self.stack.is_wide else x.mT


def leaf_stacks(tree: PyTree) -> list[Stack | None]:
    """Returns each leaf's view as a stack of matrices, or None if it is sent uncompressed."""
    return [_leaf_stack(name, jnp.shape(x)) for name, x in named_leaves(tree)]


def _leaf_stack(name: str, shape: tuple[int, ...]) -> Stack | None:
    """Returns the view of one leaf, or None for a vector, a norm scale, a bias or a matrix that is too small."""
    size = math.prod(shape)
    if len(shape) < 2 or size < MIN_ENTRIES or is_norm_or_bias(name, shape):
        return None
    view = infer_matrices(name, shape, jnp.float32)
    if view is None or view.is_unclear or view.short < MIN_SIDE or (view.count > 1 and view.long < 64):
        # Attention heads with unknown names, or a thin convolution, become one matrix that is as square as possible.
        possible_rows = [math.prod(shape[:i]) for i in range(1, len(shape))]
        rows = max(possible_rows, key=lambda n: min(n, size // n))
        view = Matrices(1, rows, size // rows, is_embedding=False)
    if view.short < MIN_SIDE:
        return None
    return Stack(view.count, view.long, view.short, view.rows < view.columns)


def group_by_shape(stacks: list[Stack | None]) -> list[Group]:
    """Groups leaves with equal matrix shapes, which saves compile time, kernel launches and padding."""
    leaves = {i: x for i, x in enumerate(stacks) if x}
    kinds = {i: i if x.is_ungrouped else (x.long, x.short) for i, x in leaves.items()}
    groups = group_indices(kinds, {i: x.entries for i, x in leaves.items()})
    return [Group({i: leaves[i] for i in group}) for group in groups]


def cost(params: Params, has_tensor_cores: bool) -> Cost:
    """Estimates the cost of `compress` on one device, without its small QR decompositions."""
    stacks, entries = list(filter(None, leaf_stacks(params))), num_entries(params)
    # A step has five products with the low-rank bases, and one more at each refresh.
    operations = sum(10.5 * x.entries * sum(x.ranks) for x in stacks)
    # The kernels take three TF32 products, each at half the peak rate. Older cards have no kernels. The bytes are those of
    # tests/gpu_compile/compile_compress.py.
    slowdown, moved_bytes = (6, 51) if has_tensor_cores else (1, 110)
    return Cost(
        state_bytes=4 * (entries + sum(x.count * x.memory_entries for x in stacks)),
        scratch_bytes=14 * entries,
        moved_bytes=moved_bytes * entries,
        operations=slowdown * operations,
    )


def sent_bytes(
    params: Params, num_workers: int, step: int | None = None, bits: int = 2, **_: Any
) -> WireBytes:
    """Counts the bytes that a worker sends in one step's reduce-scatter and all-gather, whose messages have one size."""

    def shard_size(count: int) -> int:
        return -(-count // num_workers)

    stacks = [group.stack for group in group_by_shape(leaf_stacks(params))]
    quantized_bytes = sum(x.shard_bytes(x.blocks(num_workers, bits)) for x in stacks)
    # Each row and column has two bits: whether it is active, and whether it is not finite.
    num_flags = sum(2 * x.count * (x.long + x.short) for x in stacks)
    flag_bytes = shard_size(math.ceil(num_flags / 8))
    uncompressed = num_entries(params) - sum(x.entries for x in stacks)
    float_bytes = 4 * shard_size(uncompressed) + 4 + CONTROL_BYTES  # with the squared norm
    message_bytes = quantized_bytes + flag_bytes + float_bytes
    return step_bytes(
        params,
        num_workers,
        num_entries(params),
        reduce_scatter_operand=num_workers * message_bytes,
        all_gather_operand=message_bytes,
        values_bytes=2 * ring_all_gather_bytes(quantized_bytes, num_workers),
        mask_bytes=2 * ring_all_gather_bytes(flag_bytes, num_workers),
        dense_bytes=2 * ring_all_gather_bytes(float_bytes, num_workers),
    )
