"""How `compress` reads each parameter, and how many bytes travel for it. Everything here is static.

Stored states have these shapes, so a change needs a migration.
"""

import math
from typing import Any, NamedTuple

import jax.numpy as jnp

from pallas_kernels.low_rank.reference import width_of
from pallas_kernels.workers._arrays.trees import named_leaves
from scape_jax._core.layout import is_named_dense
from scape_jax._core.matrices import Matrices, matrices_of
from scape_jax._core.wire import (
    CONTROL_BYTES,
    OWN_NORM_BYTES,
    WireBytes,
    bytes_of,
    num_entries,
    ring_all_gather_bytes,
    step_bytes,
)

BITS = (1, 2, 4)
STRONG_BITS = 4
NARROWEST, SMALLEST = 8, 256  # a matrix with a shorter side, or with fewer entries, travels whole
GROUP = 1 << 25  # entries up to which leaves are joined; it bounds the temporary arrays


class Part(NamedTuple):
    """Rows of numbers that travel with one scale each."""

    rows: int
    width: int
    bits: int


class Stack(NamedTuple):
    """A parameter as `count` matrices of `long` rows and `short` columns; is_wide: they are stored the other way round."""

    count: int  # type: ignore[assignment]
    long: int
    short: int
    is_wide: bool

    @property
    def ranks(self) -> tuple[int, int]:
        """The strong directions among the columns, and among the rows. Even, since two numbers share a byte."""
        return min(2 * (self.short // 32), 32), min(2 * -(-self.short // 32), 48)

    @property
    def memory(self) -> tuple[tuple[int, int], ...]:
        """Shapes of what all workers remember of a matrix: a sketch for each side, and the power of each column."""
        return (self.short, self.ranks[0]), (self.long, self.ranks[1]), (self.short, 1)

    def parts(self, bits: int) -> tuple[Part, Part, Part]:
        """What travels: the strong part of each row, that of each column, and the rest."""
        rows, columns = self.count * self.long, self.count * self.short
        across, down = self.ranks
        return (
            Part(rows, across, STRONG_BITS),
            Part(columns, down, STRONG_BITS),
            Part(rows, width_of(self.short), bits),
        )


def stacks_of(tree: Any) -> list[Stack | None]:
    """For each leaf; None if it travels whole."""
    pairs = zip(named_leaves(tree), matrices_of(tree), strict=True)
    return [None if is_named_dense(name) else _stack(jnp.shape(x), kind) for (name, x), kind in pairs]


def _stack(shape: tuple[int, ...], kind: Matrices | None) -> Stack | None:
    size = math.prod(shape)
    if len(shape) < 2 or size < SMALLEST:
        return None
    if kind is None or kind.is_unclear or kind.short < NARROWEST or (kind.count > 1 and kind.long < 64):
        # Heads under unknown names, or the window of a thin convolution: one matrix, as square as the axes allow.
        rows = max((math.prod(shape[:i]) for i in range(1, len(shape))), key=lambda n: min(n, size // n))
        kind = Matrices(1, rows, size // rows, is_embedding=False)
    if kind.short < NARROWEST:
        return None
    return Stack(kind.count, kind.long, kind.short, kind.rows < kind.columns)


def groups_of(stacks: list[Stack | None]) -> list[tuple[Stack, list[int]]]:
    """Leaves whose matrices have one shape, as one stack and their numbers: far less to compile, and less filling."""
    groups: dict[tuple[int, int], list[tuple[Stack, list[int]]]] = {}
    for i, stack in enumerate(stacks):
        if stack:
            alike = groups.setdefault((stack.long, stack.short), [])
            fits = alike and (alike[-1][0].count + stack.count) * stack.long * stack.short <= GROUP
            joined, members = alike.pop() if fits else (stack._replace(count=0, is_wide=False), [])
            alike.append((joined._replace(count=joined.count + stack.count), [*members, i]))
    return [group for alike in groups.values() for group in alike]


def state_entries(params: Any) -> int:
    """Numbers in the state of one worker."""
    stacks = filter(None, stacks_of(params))
    return num_entries(params) + sum(x.count * math.prod(shape) for x in stacks for shape in x.memory)


@bytes_of("compress")
def sent_bytes(params: Any, num_workers: int, step: int | None = None, bits: int = 2, **_: Any) -> WireBytes:
    """A worker sends one message to each other owner, and as an owner one of the same size to each other worker."""

    def share(count: int) -> int:
        return -(-count // num_workers)

    stacks = [stack for stack, _ in groups_of(stacks_of(params))]
    parts = [part for stack in stacks for part in stack.parts(bits) if part.width]
    coded = sum(share(part.rows) * (part.width * part.bits // 8 + 1) for part in parts)
    flags = share(-(-sum(x.count * (x.long + x.short) for x in stacks) // 8))
    whole = num_entries(params) - sum(x.count * x.long * x.short for x in stacks)
    exact = 4 * share(whole) + OWN_NORM_BYTES + CONTROL_BYTES
    message = coded + flags + exact
    return step_bytes(
        params,
        num_workers,
        num_entries(params),
        reduce_scatter_operand=num_workers * message,
        all_gather_operand=message,
        values_bytes=2 * ring_all_gather_bytes(coded, num_workers),
        mask_bytes=2 * ring_all_gather_bytes(flags, num_workers),
        dense_bytes=2 * ring_all_gather_bytes(exact, num_workers),
    )
