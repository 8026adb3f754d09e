"""The workers' mean of rows that are rounded on both ways, in two collectives: one to the owners and one back.

Each worker owns an equal share of the rows of every array. What rounding loses is returned to the caller, who sends it
later (DoubleSqueeze, arXiv 1905.05957). An owner's own rows do not travel and so lose nothing. Their place holds what the
owner's answer loses, W times, so that the mean over the workers of what is lost is exactly what the answer lacks.
"""

import itertools
import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels.low_rank import Coded
from scape_jax._compress.codec import coded, encoded
from scape_jax._core import collectives
from scape_jax._core.owners import from_owners, to_owners
from scape_jax._core.worker_types import AxisName


class Exchanged(NamedTuple):
    """Like the arguments of `rounded_mean`. All but `lost` is the same on all workers, bit for bit."""

    means: list[Coded]
    lost: list[Coded]
    exact: list[jax.Array]
    flags: list[jax.Array]
    note: jax.Array


def rounded_mean(
    arrays: Sequence[jax.Array],
    bits: Sequence[int],
    exact: Sequence[jax.Array],
    flags: Sequence[jax.Array],
    note: jax.Array,
    axis_name: AxisName,
) -> Exchanged:
    """Averages float32 arrays (..., n), each in its number of bits.

    Args:
      exact: float32 arrays that are averaged without rounding.
      flags: bool arrays, of which an entry becomes true if it is on any worker.
      note: a few float32 numbers, also averaged. Every owner gets all of them.
    """
    workers, me = collectives.axis_size(axis_name), collectives.worker_index(axis_name)
    shares = [_shares(x.reshape(math.prod(x.shape[:-1]), x.shape[-1]), workers) for x in arrays]
    numbers = _shares(_flat(exact, jnp.float32), workers)
    numbers = jnp.concatenate([numbers, jnp.tile(note[None], (workers, 1))], axis=1)
    sent = [encoded(x, b) if x.size else () for x, b in zip(shares, bits, strict=True)]
    message = [_bytes(numbers), sent]

    words, marks = to_owners(
        _joined(message, 1), _shares(jnp.packbits(_flat(flags, bool)), workers), axis_name
    )
    arrived, codes = _cut(words, message)
    answers, lost = [], []
    for x, b, own, others in zip(shares, bits, sent, codes, strict=True):
        answer, error = _answer(x, own, others, me, b) if x.size else ((), _empty(x))
        answers.append(answer)
        lost.append(error)

    words, marks = from_owners(_joined([_bytes(_numbers(arrived).mean(0)), answers], 0), marks, axis_name)
    arrived, codes = _cut(words, message)
    means = [coded(c) if c else _empty(x) for x, c in zip(shares, codes, strict=True)]
    numbers, notes = jnp.split(_numbers(arrived), [-note.size + numbers.shape[1]], axis=1)
    return Exchanged(
        means=[_like(x, like) for x, like in zip(means, arrays, strict=True)],
        lost=[_like(x, like) for x, like in zip(lost, arrays, strict=True)],
        exact=_pieces(numbers.reshape(-1), exact),
        flags=_pieces(jnp.unpackbits(marks.reshape(-1)).astype(bool), flags),
        note=notes[0],
    )


def _answer(shares: jax.Array, sent: Any, arrived: Any, me: jax.Array, bits: int) -> tuple[Any, Coded]:
    """(the owner's rounded mean of its rows; what this worker has lost of all rows)."""

    def of_others(codes: jax.Array, scales: jax.Array) -> Coded:
        return coded((codes, jnp.where((jnp.arange(len(shares)) == me)[:, None], 0, scales)))

    own = lax.dynamic_index_in_dim(shares, me, keepdims=False)
    # A reduction would first store the decoded rows of all workers.
    total, _ = lax.scan(lambda total, x: (total + x.numbers(bits), None), own, of_others(*arrived), unroll=4)
    answer = encoded(total / len(shares), bits)
    error = total - len(shares) * coded(answer).numbers(bits)
    codes, steps, _ = of_others(*sent)
    return answer, Coded(codes, -steps, lax.dynamic_update_index_in_dim(shares, error, me, 0))


def _empty(shares: jax.Array) -> Coded:
    return Coded(jnp.zeros(shares.shape, jnp.uint8), jnp.zeros((*shares.shape[:-1], 1), jnp.float32))


def _shares(x: jax.Array, workers: int) -> jax.Array:
    """(R, ...) -> (W, R / W, ...), filled with zeros."""
    x = jnp.pad(x, [(0, -len(x) % workers)] + [(0, 0)] * (x.ndim - 1))
    return x.reshape(workers, len(x) // workers, *x.shape[1:])


def _like(shares: Coded, like: jax.Array) -> Coded:
    rows = like.shape[:-1]
    return jax.tree.map(lambda x: lax.collapse(x, 0, 2)[: math.prod(rows)].reshape(*rows, x.shape[2]), shares)


def _flat(arrays: Sequence[jax.Array], dtype: type) -> jax.Array:
    return jnp.concatenate([jnp.zeros(0, dtype), *(x.reshape(-1) for x in arrays)])


def _pieces(flat: jax.Array, like: Sequence[jax.Array]) -> list[jax.Array]:
    ends = itertools.accumulate(x.size for x in like)
    return [flat[end - x.size : end].reshape(x.shape) for x, end in zip(like, ends, strict=True)]


def _bytes(numbers: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(numbers, jnp.uint8)


def _numbers(data: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(data, jnp.float32)


def _joined(tree: list, axis: int) -> jax.Array:
    """The bytes of a tree, one array after the other, along this axis."""
    return jnp.concatenate([lax.collapse(x, axis) for x in jax.tree.leaves(tree)], axis)


def _cut(words: jax.Array, like: list) -> list:
    """Undoes `_joined` for (W, n)."""
    leaves, treedef = jax.tree.flatten(like)
    pieces = lax.split(words, [x.size // len(x) for x in leaves], axis=1)
    return treedef.unflatten([piece.reshape(x.shape) for piece, x in zip(pieces, leaves, strict=True)])
