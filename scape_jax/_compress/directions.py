"""Takes matrices apart into their strong directions and a rotated rest, puts them together, and learns those directions.

`scape_jax.plain.compress_step` has the equations. Arrays are (K, long, short) or the like, for K matrices of one
shape, and their memory is (K, n).
"""

import functools
import itertools
import math
import operator
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels.low_rank import Coded, join_tiles, split_tiles
from pallas_kernels.low_rank.reference import dot
from scape_jax._compress.layout import STRONG_BITS, Stack

DECAY = 0.95  # of what all workers remember
INERTIA = (
    1e-6  # the old directions get this weight in a sketch, so that they stay where no gradient says otherwise
)
STRONG_FLOOR, COLUMN_FLOOR = 1e-4, 1e-2  # of a power, against the mean one
_TINY = 1e-18
_CACHED = 1 << 20  # entries


class Frame(NamedTuple):
    """What the workers agree on for a step, without a message.

    Attributes:
      across, down: V (K, short, r) and U (K, long, s), the strong directions as orthonormal columns.
      sizes: (K, 1, r) and (K, 1, s), the usual size of the gradient in each.
      columns: (K, 1, short), the usual size of the rest in each column, with this step's signs.
    """

    across: jax.Array
    down: jax.Array
    sizes: tuple[jax.Array, jax.Array]
    columns: jax.Array


def signs(numbers: jax.Array) -> jax.Array:
    """+1 or -1 for each uint32, as if at random. It is MurmurHash3's last stage, which any framework can repeat."""
    x = (numbers ^ numbers >> 16) * np.uint32(0x85EBCA6B)
    x = (x ^ x >> 13) * np.uint32(0xC2B2AE35)
    return jnp.where(x >> 31 == 0, np.float32(1), np.float32(-1))


def first_memory(stack: Stack) -> jax.Array:
    """Random directions and equal columns, too faint to outweigh any gradient."""
    sketches = [signs(jnp.arange(side * rank, dtype=jnp.uint32)) for side, rank in stack.memory[:2]]
    return jnp.tile(INERTIA * jnp.concatenate([*sketches, jnp.ones(stack.short, jnp.float32)]), stack.count)


def _remembered(memory: jax.Array, stack: Stack) -> list[jax.Array]:
    pieces = lax.split(memory, [math.prod(shape) for shape in stack.memory], axis=1)
    return [x.reshape(len(memory), *shape) for x, shape in zip(pieces, stack.memory, strict=True)]


def _size(power: jax.Array, floor: float) -> jax.Array:
    return jnp.sqrt(power / power.mean(-1, keepdims=True) + floor)


def _directions(sketch: jax.Array) -> tuple[jax.Array, jax.Array]:
    """The Q of its QR decomposition, and the sizes that R tells, by Gram and Schmidt.

    LAPACK's result depends on a host's processor, and jaxlib's call of it for a stack can wait for XLA's threads forever.
    """
    if not sketch.size:
        return sketch, sketch[:, :1]
    rows = sketch.mT

    def one(j: jax.Array, q: jax.Array) -> jax.Array:
        row = lax.dynamic_slice_in_dim(rows, j, 1, axis=1)
        for _ in range(2):  # the second time removes what rounding has left of the earlier rows
            row -= dot(dot(row, q.mT), q)
        length = jnp.linalg.norm(row, axis=2, keepdims=True)
        return lax.dynamic_update_slice_in_dim(q, row / jnp.maximum(length, _TINY), j, axis=1)

    q = lax.fori_loop(0, rows.shape[1], one, jnp.zeros_like(rows))
    return q.mT, _size(jnp.abs((q * rows).sum(2))[:, None], STRONG_FLOOR)


def frames_of(memories: Sequence[jax.Array], count: jax.Array, stack: Stack) -> list[Frame]:
    """For several stacks of one shape at once: on a GPU, each turn of the loop costs the start of its kernels."""
    *sketches, power = _remembered(jnp.concatenate(memories), stack)
    (across, down), sizes = zip(*map(_directions, sketches), strict=True)
    frame = Frame(across, down, sizes, _size(power.mT, COLUMN_FLOOR) * flips(count, stack))
    ends = itertools.pairwise(itertools.accumulate(map(len, memories), initial=0))
    return [jax.tree.map(operator.itemgetter(slice(*pair)), frame) for pair in ends]


def flips(count: jax.Array, stack: Stack) -> jax.Array:
    """(1, 1, short), new in every step: under fixed axes, the residual of a steady gradient can grow large."""
    first = count.astype(jnp.uint32) * np.uint32(stack.short)
    return signs(first + jnp.arange(stack.short, dtype=jnp.uint32))[None, None]


def _factors(of_rows: jax.Array, of_columns: jax.Array, frame: Frame) -> tuple[jax.Array, ...]:
    """A V^T + U B^T as the two factors of one product, and the sizes of the rest."""
    left = jnp.concatenate([of_rows, frame.down], 2)
    right = jnp.concatenate([frame.across, of_columns], 2)
    return left, right, frame.columns


def apart(
    x: jax.Array, frame: Frame, *, implementation: str | None
) -> tuple[list[jax.Array], list[jax.Array]]:
    """(the three parts of `Stack.parts`, in which the numbers of a row have about one size; the rows and columns in use)."""
    of_rows = dot(x, frame.across)
    of_columns = dot(frame.down.mT, x).mT - dot(frame.across, dot(of_rows.mT, frame.down))
    rest, *flags = split_tiles(x, *_factors(of_rows, of_columns, frame), implementation=implementation)
    return [of_rows / frame.sizes[0], of_columns / frame.sizes[1], rest], flags


def together(
    means: list[Coded],
    lost: list[Coded],
    flags: list[jax.Array],
    memory: jax.Array,
    frame: Frame,
    **options: Any,
) -> tuple[jax.Array, jax.Array, jax.Array]:
    """(the mean gradient, this worker's residual, the new memory), from the parts after their exchange.

    flags: the rows and the columns in which any worker had something to send. The others stay 0, which one bit cannot say.
    options: of `join_tiles`.
    """

    def joined(parts: list[Coded]) -> tuple[jax.Array, ...]:
        a, b = (x.numbers(STRONG_BITS) * size for x, size in zip(parts, frame.sizes, strict=False))
        return a, b, *join_tiles(*_factors(a, b, frame), *flags, *parts[2], **options)

    residual = joined(lost)[2]
    of_rows, of_columns, mean, squares, power = joined(means)

    # One step of a power iteration for each side, in which every gradient counts alike, also a spike.
    inverse = jnp.where(squares > 0, 1 / jnp.sqrt(squares), 0.0)[:, None, None]
    a, b = of_rows * inverse, of_columns * inverse
    # Not of b: XLA would make one product of the two, and copy the mean for it.
    overlap = dot(frame.across.mT, of_columns) * inverse
    across = dot(a.mT, mean).mT * inverse + INERTIA * frame.across
    down = dot(mean, b) * inverse - dot(a, overlap) + INERTIA * frame.down
    power = power[:, None] * inverse * inverse + INERTIA / mean.shape[2]
    news = jnp.concatenate([lax.collapse(x, 1) for x in (across, down, power)], axis=1)
    return mean, residual, DECAY * memory + news


def by_matrix(function: Callable[..., Any], stack: Stack, *arrays: Any) -> Any:
    """`function(*arrays)`. A CPU takes large matrices in turn, so that each stays in its cache."""

    def of_one(arrays: Any) -> Any:
        return jax.tree.map(lambda x: x[0], function(*jax.tree.map(lambda x: x[None], arrays)))

    if stack.count == 1 or stack.count * stack.long * stack.short < _CACHED:
        return function(*arrays)
    return lax.platform_dependent(
        arrays, cpu=functools.partial(lax.map, of_one), default=lambda arrays: function(*arrays)
    )
