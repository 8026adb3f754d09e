"""Exchange of DeMo and SparseLoCo: each worker sends the k largest entries of every chunk, in few bits, and keeps the rest.

Sources: the optimizer released with DeMo (arXiv 2411.19870), whose chunks SparseLoCo (arXiv 2508.15706) also uses.

A matrix is cut into chunks of at most s x s entries and a vector into pieces of at most s, where s is the root of
`block_size`; the sides of a chunk divide those of its leaf. Of a chunk of C entries k = max(1, round(d C)) are sent. Of a
piece of a vector as many are sent as of a full chunk, or all, so that norm scales and biases are sent nearly whole. (The
released code does so with small chunks of matrices, too. Here an odd vocabulary costs no more than another.)
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax

from pallas_kernels.bits import num_words, pack, unpack
from scape_jax._core import collectives
from scape_jax._core.checks import check_density, check_whole_number
from scape_jax._core.exchange import Exchange
from scape_jax._core.layout import keep_of, leaf_layouts
from scape_jax._core.own_buffers import rule_with_buffers
from scape_jax._core.wire import OWN_NORM_BYTES, WireBytes, gathered_bytes
from scape_jax._core.worker_types import AxisName

Numbers = tuple[jax.Array, int]  # uint32 (n,), and how many bits each of them takes


class Codec(NamedTuple):
    """How values travel.

    Attributes:
      encode: values of each leaf, float32 (R, k) -> the numbers to send.
      decode: these numbers from all workers, (W, n) each -> float32 (W, all entries that a worker sends).
    """

    encode: Callable[[list[jax.Array]], list[Numbers]]
    decode: Callable[[list[jax.Array]], jax.Array]


@dataclasses.dataclass(frozen=True)
class Chunks:
    """How one leaf, a stack of M x N matrices, is cut into R chunks. Everything here is static."""

    shape: tuple[int, ...]
    matrix: tuple[int, int]  # M, N; a vector is a matrix of one row
    sides: tuple[int, int]
    keep: int  # k

    @property
    def num_rows(self) -> int:
        return math.prod(self.shape) // math.prod(self.sides)

    @property
    def kept(self) -> int:
        return self.num_rows * self.keep

    def split(self, x: jax.Array) -> jax.Array:
        """The leaf -> (R, C), a chunk of C entries in each row."""
        (m, n), (h, w) = self.matrix, self.sides
        return x.reshape(-1, m // h, h, n // w, w).swapaxes(2, 3).reshape(self.num_rows, h * w)

    def join(self, x: jax.Array) -> jax.Array:
        """Inverse of `split`."""
        (m, n), (h, w) = self.matrix, self.sides
        return x.reshape(-1, m // h, n // w, h, w).swapaxes(2, 3).reshape(self.shape)


def chunks_of(tree: Any, density: float, block_size: int) -> list[Chunks]:
    """The chunks of every leaf, in tree order.

    The layers of a model are stacked: a leaf's last two axes are its matrix, for norm scales and biases the last one alone.

    Raises:
      TypeError: a leaf is not a real floating-point array; names its path.
    """
    side = math.isqrt(block_size)
    # With these arguments a leaf is sparse if it has two axes or more and is not named as a norm scale or bias.
    layouts, _ = leaf_layouts(tree, density=0.5, block_size=1)
    chunks = []
    for lay in layouts:
        m, n = (1, 1, *lay.shape)[-2:]
        matrix = (m if lay.sparse else 1, n)
        sides = (_divisor(matrix[0], side), _divisor(n, side))
        size = math.prod(sides)
        keep = keep_of(size if lay.sparse else side * side, density)
        chunks.append(Chunks(lay.shape, matrix, sides, min(keep, size)))
    return chunks


def _divisor(n: int, max_divisor: int) -> int:
    """The largest divisor of n up to `max_divisor`."""
    return max(d for d in range(1, max_divisor + 1) if n % d == 0)


def index_bits(block_size: int) -> int:
    """Bits that number the entries of a full chunk."""
    return max(1, (math.isqrt(block_size) ** 2 - 1).bit_length())


def chunk_bytes(
    params: Any, num_workers: int, density: float, block_size: int, value_bits: int, levels: int
) -> WireBytes:
    """A message holds value and index of every entry that is sent, and `levels` float32 for each leaf."""
    check_density(density)
    chunks = chunks_of(params, density, block_size)
    kept = sum(c.kept for c in chunks)
    words = num_words(kept * value_bits) + num_words(kept * index_bits(block_size)) + levels * len(chunks)
    return gathered_bytes(params, num_workers, kept, OWN_NORM_BYTES, gathered=4 * words)


@dataclasses.dataclass(frozen=True)
class ChunkExchange:
    """The exchange of one step in chunks.

    `split` and `join` go between trees like the gradients and rows: a list with the chunks of each leaf, (R, C).
    """

    chunks: list[Chunks]
    treedef: Any
    index_bits: int
    axis_name: AxisName

    def split(self, tree: Any) -> list[jax.Array]:
        """A tree -> its rows."""
        return [c.split(x) for c, x in zip(self.chunks, self.treedef.flatten_up_to(tree), strict=True)]

    def join(self, rows: list[jax.Array]) -> Any:
        """Inverse of `split`."""
        return self.treedef.unflatten([c.join(x) for c, x in zip(self.chunks, rows, strict=True)])

    def by_leaf(self, x: jax.Array) -> list[jax.Array]:
        """Cuts (..., all entries that a worker sends) into one array a leaf."""
        return jnp.split(x, np.cumsum([c.kept for c in self.chunks])[:-1], axis=-1)

    def send_largest(
        self, rows: list[jax.Array], codec: Codec
    ) -> tuple[list[jax.Array], jax.Array, jax.Array]:
        """Sends the k largest entries by magnitude of every chunk; of equal ones the first wins.

        Returns:
          (rows without what arrives of them, places in their chunks, values); the latter are (W, all entries that a worker
          sends), equal on all workers.
        """
        at = [lax.top_k(jnp.abs(x), c.keep)[1] for x, c in zip(rows, self.chunks, strict=True)]
        numbers = codec.encode([jnp.take_along_axis(x, i, axis=1) for x, i in zip(rows, at, strict=True)])
        # What arrives, not what was meant, is taken out: rounding errors stay, to be sent later.
        arriving = self.by_leaf(codec.decode([x[None] for x, _ in numbers])[0])
        left = [_add_at(x, i, -v.reshape(i.shape)) for x, i, v in zip(rows, at, arriving, strict=True)]
        places = jnp.concatenate([i.reshape(-1) for i in at]).astype(jnp.uint32)
        *arrived, places = _gather_numbers([*numbers, (places, self.index_bits)], self.axis_name)
        return left, places.astype(jnp.int32), codec.decode(arrived)

    def mean_of_senders(self, places: jax.Array, values: jax.Array) -> list[jax.Array]:
        """Rows in which each entry is the average over the workers that sent it; 0 where none did.

        Workers are added one after the other, so that all round alike: a scatter that meets a place twice may add in any
        order.
        """

        def add(rows, message):
            parts = zip(self.chunks, *rows, *(self.by_leaf(x) for x in message), strict=True)
            sums, senders = [], []
            for c, total, n, i, v in parts:
                i, v = i.reshape(-1, c.keep), v.reshape(-1, c.keep)
                sums.append(_add_at(total, i, v))
                senders.append(_add_at(n, i, jnp.ones_like(v)))
            return (sums, senders), None

        zeros = [jnp.zeros((c.num_rows, math.prod(c.sides)), jnp.float32) for c in self.chunks]
        sums, senders = lax.scan(add, (zeros, zeros), (places, values))[0]
        return [total / jnp.maximum(n, 1.0) for total, n in zip(sums, senders, strict=True)]


def _add_at(x: jax.Array, at: jax.Array, values: jax.Array) -> jax.Array:
    """`x` (R, C) with `values` (R, k) added at these places, which differ within a row."""
    rows = jnp.arange(x.shape[0])[:, None]
    return x.at[rows, at].add(values, unique_indices=True, mode="promise_in_bounds")


def _gather_numbers(numbers: list[Numbers], axis_name: AxisName) -> list[jax.Array]:
    """The numbers (n,) of all workers, (W, n), in ONE all-gather."""
    words = [pack(_to_mask(x, bits)) for x, bits in numbers]
    gathered = collectives.all_gather(jnp.concatenate(words), axis_name)
    parts = jnp.split(gathered, np.cumsum([w.size for w in words])[:-1], axis=1)
    return [
        _from_mask(unpack(part, x.size * bits), bits) for part, (x, bits) in zip(parts, numbers, strict=True)
    ]


def _to_mask(x: jax.Array, bits: int) -> jax.Array:
    return ((x[:, None] >> jnp.arange(bits, dtype=jnp.uint32)[None]) & 1).reshape(-1) > 0


def _from_mask(mask: jax.Array, bits: int) -> jax.Array:
    lanes = jnp.arange(bits, dtype=jnp.uint32)[None, None]
    return jnp.sum(mask.reshape(mask.shape[0], -1, bits).astype(jnp.uint32) << lanes, -1, dtype=jnp.uint32)


def rule_in_chunks(
    kind: Any,
    step: Callable[..., tuple[Any, dict[str, Any]]],
    exchange: Exchange,
    *,
    density: float,
    block_size: int,
) -> optax.GradientTransformationExtraArgs:
    """`rule_with_buffers` whose `step` also gets a ChunkExchange; see `chunks_of` for density and block_size."""
    check_density(density)
    check_whole_number("block_size", block_size, 1, "Typical: 4096, for chunks of 64 x 64.")

    def step_in_chunks(grads, *others):
        chunks, treedef = chunks_of(grads, density, block_size), jax.tree.structure(grads)
        return step(
            grads, *others, ChunkExchange(chunks, treedef, index_bits(block_size), exchange.axis_name)
        )

    return rule_with_buffers(kind, step_in_chunks, exchange)
