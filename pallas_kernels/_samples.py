"""Shrinks a call of a kernel to the small one on which it is verified.

Each function takes the arguments of the operation's reference, of which it reads only types. It keeps what selects the
kernel's code, such as dtypes, block sizes and switches, and replaces what varies from leaf to leaf. Several programs run,
and the last tile is partial. Where a rounding error could change a mask or a code, inputs have too few bits for one.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.typing import DTypeLike

from pallas_kernels._rows import Rows

Shape = int | tuple[int, ...]
_OFFSET = 5  # of a leaf's entries in a payload
_RANKS = 32, 48  # of `compress` for large matrices


class Sample(NamedTuple):
    """Describes the call function(*arrays, **options) of a kernel and its reference, in `vmap` if `is_batched`."""

    arrays: Sequence[Any]
    options: dict[str, Any]
    is_batched: bool = False

    def __str__(self) -> str:
        return f"{[(x.dtype.name, x.shape) for x in self.arrays]} {self.options} {self.is_batched}"


class _Draw:
    """Draws the same arrays in every process."""

    def __init__(self) -> None:
        self.rng = np.random.default_rng(0)

    def integers(self, shape: Shape, low: int, end: int, dtype: DTypeLike = np.float32) -> np.ndarray:
        return self.rng.integers(low, end, shape).astype(dtype)

    def values(self, shape: Shape, dtype: DTypeLike = np.float32) -> np.ndarray:
        """Returns numbers of ten bits, more than bfloat16 has, among which there are ties."""
        return self.integers(shape, -1000, 1001, dtype)

    def normal(self, *shape: int) -> np.ndarray:
        return self.rng.standard_normal(shape, np.float32)

    def columns(self, rows: Rows) -> np.ndarray:
        """Returns k ascending columns for each row."""
        return np.sort(self.rng.random((rows.count, rows.block)).argsort()[:, : rows.k])

    def mask(self, rows: Rows) -> np.ndarray:
        bits = np.zeros((rows.count, rows.block), bool)
        np.put_along_axis(bits, self.columns(rows), True, axis=1)
        bits[-1, rows.last :] = False
        return np.packbits(bits, bitorder="little").view(np.uint32)[: rows.words]

    def messages(self, *shape: int) -> np.ndarray:
        """Returns messages of `onebit`, whose last word holds a scale and the first entry in bfloat16."""
        words = self.integers(shape, 0, 1 << 32, np.uint32)
        scale, first = (self.integers(shape[:-1], *x).view(np.uint32) for x in ((1, 3), (-8, 9)))
        words[..., -1] = scale | first >> 16
        return words


def _few_rows(rows: Rows) -> Rows:
    return Rows(3 * rows.block - 16, rows.block, rows.block // 10)


def any_values(*arrays: jax.Array) -> Sample:
    """Serves kernels that accept all shapes and values."""
    draw = _Draw()
    return Sample([draw.integers((2, 8200), 0, 2, x.dtype) for x in arrays], {})


def unpack(words: jax.Array) -> Sample:
    return Sample([_Draw().integers((2, 257), 0, 1 << 32, np.uint32)], {"size": 8200})


def compaction(name: str, x: jax.Array, *_: jax.Array, rows: Rows) -> Sample:
    """Serves the function `name` of `compact.reference`."""
    draw, rows = _Draw(), _few_rows(rows)
    if name == "mask":
        return Sample([draw.columns(rows).astype(x.dtype).ravel()], {"rows": rows})
    sizes = {"indices": (), "compact": (rows.size,), "scatter": (rows.size, rows.kept)}[name]
    return Sample([*(draw.values(n, x.dtype) for n in sizes), draw.mask(rows)], {"rows": rows})


def select_rows(x: jax.Array, *_: jax.Array, rows: Rows, num_rows: int | None, given_k: bool) -> Sample:
    rows = _few_rows(rows)
    window = [np.int32(1)] * bool(num_rows) + [rows.k + np.arange(3, dtype=np.int32)] * given_k
    options = {"rows": rows, "num_rows": num_rows and 3, "given_k": given_k}
    return Sample([_Draw().values(rows.size, x.dtype), *window], options)


def moment_pass(h: jax.Array, g: jax.Array, *others: jax.Array, rows: Rows, **options: Any) -> Sample:
    draw, rows, buffers = _Draw(), _few_rows(rows), others[3:]
    first = _OFFSET * len(buffers)  # a new buffer is undefined outside the leaf's entries
    size = rows.kept + 2 * first
    arrays = [draw.values(rows.size), draw.values(rows.size, g.dtype), draw.mask(rows), draw.mask(rows)]
    arrays += [
        np.array([0.25, 0.5][: others[2].size], np.float32),
        *(draw.values(size, x.dtype) for x in buffers),
    ]
    return Sample(arrays, options | {"rows": rows, "size": size, "first": first})


def select_moment(h: jax.Array, g: jax.Array, *_: jax.Array, rows: Rows, **options: Any) -> Sample:
    draw, rows = _Draw(), _few_rows(rows)
    arrays = [draw.values(rows.size), draw.values(rows.size, g.dtype), draw.mask(rows)]
    arrays += [
        np.array([0.75, 0.25], np.float32),
        rows.k + np.arange(3, dtype=np.int32),
        np.ones((), np.int32),
    ]
    return Sample(arrays, options | {"rows": rows, "num_rows": 3})


def apply_pass(*given: jax.Array, rows: Rows, **options: Any) -> Sample:
    draw, rows = _Draw(), _few_rows(rows)
    _, theta, h, g, _, _, total, *others = given
    # As in `pack_scalars`. All differ, and the learning rate is so large that the update shows in the parameters.
    scalars = [1, 0.5, 0.9, 300, 0.01, 0.75, 0.25, 0.8, 0.2, 2, 0.6, 1.5]
    scalars += [rows.k, rows.k - 1] * options["settings"].select + [0.5] * options["settings"].scaled
    arrays = [np.array(scalars, np.float32)]
    arrays += [draw.values(rows.size if x.size else 0, x.dtype) for x in (theta, h, g)]
    arrays += [draw.mask(rows), draw.mask(rows), draw.values(_OFFSET + rows.kept, total.dtype)]
    if len(others) > options["after"]:
        arrays += [draw.integers(rows.size, 0, 256, np.uint8), np.linspace(1, 4, 256, dtype=np.float32)]
    arrays += [draw.mask(rows) for _ in range(options["after"])]
    return Sample(arrays, options | {"rows": rows, "first": _OFFSET})


def one_bit(name: str, *given: jax.Array, **options: Any) -> Sample:
    """Serves the function `name` of `one_bit.gpu`."""
    draw, first = _Draw(), given[0]
    rates, step = np.array([0.5, 0.25], np.float32), np.array([0, 1], np.int32)
    if name == "survey":
        shape = (2, 80, 144) if first.ndim > 1 else (8208,)
        return Sample([(draw.values(shape) * (draw.rng.random(shape) < 0.01)).astype(first.dtype)], options)
    width = first.shape[1]
    if name == "decode":
        return Sample([draw.messages(3, width), step], options)
    if name == "encode":
        return Sample(
            [draw.values((3, width)), draw.values(3 * width - 16, given[1].dtype), rates, step], options
        )
    return Sample(
        [draw.integers((3, width), -2, 3), draw.messages(4, 3, given[1].shape[2]), rates, step], options
    )


def compress(name: str, *_: jax.Array, blocks: Any = None) -> Sample:
    """Serves the function `name` of `_compress.reference`."""
    draw, (r, s) = _Draw(), _RANKS
    if name == "inverse_cholesky":
        x = draw.normal(2, s, 256) / 16
        return Sample([np.einsum("kin,kjn->kij", x, x)], {})
    count, long, short = 2, 272, 48
    blocks = blocks._replace(matrices=count, long=long, short=short, per_matrix=2, workers=2)
    shape, worker = blocks.stored_shape(count, long, short), np.ones((), np.int32)
    arrays: list[np.ndarray]
    if name == "project":
        arrays = [draw.normal(*x) for x in (shape, shape, (count, short, r), (count, long, s))]
        arrays[0][1, 2, 3] = np.inf
    elif name == "encode":
        arrays = [draw.integers(shape, -6, 6) + np.float32(0.5)]
        arrays += [*(draw.integers((count, n, r + s), -1, 2) for n in (long, short)), worker]
    else:
        arrays = [draw.normal(count, n, r + s) for n in (long, short)]
        arrays += [draw.integers(x, 0, 4, np.uint8) for x in ((count, long, 1), (count, 1, short))]
        arrays += [draw.integers(blocks.stored_shape(4, blocks.rows, blocks.row_bytes), 0, 256, np.uint8)]
        arrays += [draw.integers(x, 124, 132, np.uint8) for x in ((4, blocks.rows, 1), (4, 1, short))]
    if name == "subtract_sent":
        owned = draw.normal(*blocks.stored_shape(blocks.owned, blocks.rows, short))
        arrays = [draw.normal(*shape), owned, worker, np.ones((), bool), *arrays]
    return Sample(arrays, {"blocks": blocks})


def low_rank(*given: jax.Array | None, **options: Any) -> Sample:
    """Serves `split`, and with the option `bits` `join`, of `low_rank.reference`."""
    draw, side = _Draw(), 80
    arrays = [draw.normal(2, side, 16), draw.normal(2, side, 16), draw.integers((2, 1, side), 1, 4)]
    if not options:
        return Sample([draw.normal(2, side, side), *arrays], options)
    arrays += [draw.integers((2, side), 0, 4, bool) for _ in range(2)]
    arrays += [
        draw.integers((2, side, side * options["bits"] // 8), 0, 256, np.uint8),
        draw.normal(2, side, 1),
    ]
    return Sample(arrays + [draw.normal(2, side, side) for x in given[7:] if x is not None], options)
