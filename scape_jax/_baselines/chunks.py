"""Implements the chunkwise top-k exchange with error feedback that DeMo and SparseLoCo use.

Sources: the optimizer released with DeMo (arXiv 2411.19870), whose chunks SparseLoCo (arXiv 2508.15706) also uses.

A matrix is cut into chunks of at most s x s entries and a vector into pieces of at most s, where s is the root of
`block_size`; the sides of a chunk divide those of its leaf. Of a chunk of C entries k = max(1, round(d C)) are sent. Of a
piece of a vector as many are sent as of a full chunk, or all, so that norm scales and biases are sent almost densely. (The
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

from _scape_common.checks import check_integer
from _scape_common.codecs.bits import num_words, pack, unpack
from _scape_common.mesh.axis import AxisName
from _scape_common.mesh.shared_mesh import largest_divisor
from _scape_common.typing import Params, PyTree
from scape_jax._core import collectives
from scape_jax._core.checks import check_density
from scape_jax._core.exchange import Exchange
from scape_jax._core.layout import leaf_layouts, num_kept_entries
from scape_jax._core.local_rule import make_local_rule
from scape_jax._core.wire import LOCAL_NORM_BYTES, WireBytes, all_gather_method_bytes

BitField = tuple[jax.Array, int]  # uint32 (n,), and how many bits each of them takes


class Codec(NamedTuple):
    """Encodes and decodes the values that are sent.

    Attributes:
      encode: values of each leaf, float32 (R, k) -> the numbers to send.
      decode: these numbers from all workers, (W, n) each -> float32 (W, all entries that a worker sends).
    """

    encode: Callable[[list[jax.Array]], list[BitField]]
    decode: Callable[[list[jax.Array]], jax.Array]


@dataclasses.dataclass(frozen=True)
class Chunks:
    """Describes statically how one leaf, a stack of M x N matrices, is cut into R chunks."""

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
        """Reshapes the leaf to (R, C), with one chunk of C entries in each row."""
        (m, n), (h, w) = self.matrix, self.sides
        return x.reshape(-1, m // h, h, n // w, w).swapaxes(2, 3).reshape(self.num_rows, h * w)

    def join(self, x: jax.Array) -> jax.Array:
        """Restores the leaf's shape from its chunks (R, C)."""
        (m, n), (h, w) = self.matrix, self.sides
        return x.reshape(-1, m // h, n // w, h, w).swapaxes(2, 3).reshape(self.shape)


def leaf_chunks(tree: PyTree, density: float, block_size: int) -> list[Chunks]:
    """Returns the chunk layout of every leaf, in tree order.

    The layers of a model are stacked: a leaf's last two axes are its matrix, for norm scales and biases the last one alone.

    Raises:
      TypeError: a leaf is not a real floating-point array; names its path.
    """
    side = math.isqrt(block_size)
    # With these arguments a leaf is sparse if it has two axes or more and is not named as a norm scale or bias.
    layouts, _ = leaf_layouts(tree, density=0.5, block_size=1)
    chunks = []
    for layout in layouts:
        is_matrix = layout.sparse
        rows, columns = (1, 1, *layout.shape)[-2:]  # a vector is one row, and a scalar one entry
        matrix = (rows if is_matrix else 1, columns)
        # Chunks must tile the matrix. An empty axis takes the full side.
        sides = (largest_divisor(matrix[0] or side, side), largest_divisor(columns or side, side))
        chunk_entries = math.prod(sides)
        # A piece of a vector sends as many entries as a full chunk of a matrix.
        keep = num_kept_entries(chunk_entries if is_matrix else side * side, density)
        chunks.append(Chunks(layout.shape, matrix, sides, min(keep, chunk_entries)))
    return chunks


def index_bits(block_size: int) -> int:
    """Returns the number of bits of an index into a full chunk."""
    return max(1, (math.isqrt(block_size) ** 2 - 1).bit_length())


def chunk_bytes(
    params: Params, num_workers: int, density: float, block_size: int, value_bits: int, levels: int
) -> WireBytes:
    """Counts the bytes of a chunked exchange: a value and an index per sent entry, and `levels` floats per leaf."""
    check_density(density)
    chunks = leaf_chunks(params, density, block_size)
    kept = sum(c.kept for c in chunks)
    words = num_words(kept * value_bits) + num_words(kept * index_bits(block_size)) + levels * len(chunks)
    return all_gather_method_bytes(params, num_workers, kept, LOCAL_NORM_BYTES, gathered=4 * words)


@dataclasses.dataclass(frozen=True)
class ChunkExchange:
    """Runs the chunkwise top-k exchange of one step.

    `split` and `join` go between trees like the gradients and rows: a list with the chunks of each leaf, (R, C).
    """

    chunks: list[Chunks]
    treedef: Any
    index_bits: int
    axis_name: AxisName

    def split(self, tree: PyTree) -> list[jax.Array]:
        """Splits each leaf of a pytree into its chunks."""
        return [c.split(x) for c, x in zip(self.chunks, self.treedef.flatten_up_to(tree), strict=True)]

    def join(self, rows: list[jax.Array]) -> Any:
        """Reassembles a pytree from the chunks of its leaves."""
        return self.treedef.unflatten([c.join(x) for c, x in zip(self.chunks, rows, strict=True)])

    def split_by_leaf(self, x: jax.Array) -> list[jax.Array]:
        """Splits the last axis, which holds all entries that a worker sends, into one array per leaf."""
        return jnp.split(x, np.cumsum([c.kept for c in self.chunks])[:-1], axis=-1)

    def send_largest(
        self, rows: list[jax.Array], codec: Codec
    ) -> tuple[list[jax.Array], jax.Array, jax.Array]:
        """Sends the k largest entries by magnitude of every chunk; of equal ones the first wins.

        Returns:
          (residuals, indices in their chunks, values). The last two are replicated, with shape (W, entries that a worker
          sends).
        """
        largest = [lax.top_k(jnp.abs(x), c.keep)[1] for x, c in zip(rows, self.chunks, strict=True)]
        fields = codec.encode([jnp.take_along_axis(x, i, axis=1) for x, i in zip(rows, largest, strict=True)])
        # Subtracting the dequantized values keeps the quantization error in the residual.
        dequantized = self.split_by_leaf(codec.decode([x[None] for x, _ in fields])[0])
        residuals = [
            _scatter_add(x, i, -v.reshape(i.shape))
            for x, i, v in zip(rows, largest, dequantized, strict=True)
        ]
        indices = jnp.concatenate([i.reshape(-1) for i in largest]).astype(jnp.uint32)
        *received, indices = _all_gather_bit_fields([*fields, (indices, self.index_bits)], self.axis_name)
        return residuals, indices.astype(jnp.int32), codec.decode(received)

    def mean_of_senders(self, indices: jax.Array, values: jax.Array) -> list[jax.Array]:
        """Densifies the messages, averaging each entry over the workers that sent it. The others are 0.

        Workers are added one after the other, so that all round alike: a scatter that meets an index twice may add in any
        order.
        """

        def add_worker(totals, message):
            sums, senders = map(list, totals)
            worker_indices, worker_values = map(self.split_by_leaf, message)
            for i, chunk in enumerate(self.chunks):
                columns = worker_indices[i].reshape(-1, chunk.keep)
                sent = worker_values[i].reshape(-1, chunk.keep)
                sums[i] = _scatter_add(sums[i], columns, sent)
                senders[i] = _scatter_add(senders[i], columns, jnp.ones_like(sent))
            return (sums, senders), None

        zeros = [jnp.zeros((c.num_rows, math.prod(c.sides)), jnp.float32) for c in self.chunks]
        (sums, senders), _ = lax.scan(add_worker, (zeros, zeros), (indices, values))
        return [total / jnp.maximum(count, 1.0) for total, count in zip(sums, senders, strict=True)]


def _scatter_add(x: jax.Array, at: jax.Array, values: jax.Array) -> jax.Array:
    """Adds `values` (R, k) to `x` (R, C) at the column indices `at`, which are unique within a row."""
    rows = jnp.arange(x.shape[0])[:, None]
    return x.at[rows, at].add(values, unique_indices=True, mode="promise_in_bounds")


def _all_gather_bit_fields(fields: list[BitField], axis_name: AxisName) -> list[jax.Array]:
    """Packs integer arrays (n,) of given bit widths, and all-gathers them to (W, n) in a single collective."""
    words = [pack(_integers_to_bits(x, bits)) for x, bits in fields]
    gathered = collectives.all_gather(jnp.concatenate(words), axis_name)
    parts = jnp.split(gathered, np.cumsum([w.size for w in words])[:-1], axis=1)
    pairs = zip(parts, fields, strict=True)
    return [_bits_to_integers(unpack(part, x.size * bits), bits) for part, (x, bits) in pairs]


def _integers_to_bits(x: jax.Array, bits: int) -> jax.Array:
    return ((x[:, None] >> jnp.arange(bits, dtype=jnp.uint32)[None]) & 1).reshape(-1) > 0


def _bits_to_integers(mask: jax.Array, bits: int) -> jax.Array:
    lanes = jnp.arange(bits, dtype=jnp.uint32)[None, None]
    return jnp.sum(mask.reshape(mask.shape[0], -1, bits).astype(jnp.uint32) << lanes, -1, dtype=jnp.uint32)


def make_chunked_rule(
    state_type: Any,
    step: Callable[..., tuple[Any, dict[str, Any]]],
    exchange: Exchange,
    *,
    density: float,
    block_size: int,
) -> optax.GradientTransformationExtraArgs:
    """Builds a transformation like `make_local_rule`, whose `step` also receives a `ChunkExchange`."""
    check_density(density)
    check_integer("block_size", block_size, 1, "Typical: 4096, for chunks of 64 x 64.")

    def step_in_chunks(grads, *others):
        chunks, treedef = leaf_chunks(grads, density, block_size), jax.tree.structure(grads)
        chunked = ChunkExchange(chunks, treedef, index_bits(block_size), exchange.axis_name)
        return step(grads, *others, chunked)

    return make_local_rule(state_type, step_in_chunks, exchange)
