"""Shrinks a call of a kernel to the small one on which it is verified.

Each function takes the arguments of the operation's reference, of which it reads only types. It keeps what selects the
kernel's code, such as dtypes, block sizes and switches, and replaces what varies from leaf to leaf. Every path of the kernel
runs: each loop repeats, the last tile is partial, and each condition is both true and false somewhere, as
tests/pallas_kernels/test_samples.py checks. Where a rounding error could change a mask or a code,
inputs have too few bits for one.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jax
import numpy as np
from jax.typing import DTypeLike

from pallas_kernels._rows import Rows

Shape = int | tuple[int, ...]
_OFFSET = 5  # of a leaf's entries in a payload
_RANKS = 28, 40  # of `compress`: as for large matrices, but neither they nor their sum fill the last tile


class Sample(NamedTuple):
    """Describes the call function(*arrays, **options) of a kernel and its reference, in `vmap` if `is_batched`.

    Each of `variants` is a further call of the same program, with some arrays replaced by their index.
    """

    arrays: Sequence[Any]
    options: dict[str, Any]
    is_batched: bool = False
    variants: Sequence[Mapping[int, Any]] = ()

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

    def awkward(self, like: np.ndarray) -> np.ndarray:
        """Returns numbers of all sizes with many ties, in which a search for the k-th largest stalls and has to bisect."""
        lowest, highest = (-14, 15) if like.dtype == np.float16 else (-90, 30)
        powers = np.minimum(lowest + self.rng.geometric(0.1, like.shape), highest)
        return (self.rng.choice([-1, 1], like.shape) * 2.0**powers).astype(like.dtype)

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
    """Returns three rows, of which the last ends in the middle of a mask word, and before its last word if it can."""
    return Rows(3 * rows.block - (48 if rows.block > 32 else 16), rows.block, rows.block // 10)


def _with_nonfinite(x: np.ndarray, is_allowed: bool = True) -> np.ndarray:
    x = x.copy()
    if is_allowed:
        x.flat[3::97], x.flat[5::89] = np.inf, np.nan
    return x


def compaction(name: str, x: jax.Array, *, rows: Rows) -> Sample:
    """Samples `index_rows` if `name` is "indices", and `mask_rows` if it is "mask"."""
    draw, rows = _Draw(), _few_rows(rows)
    array = draw.columns(rows).astype(x.dtype).ravel() if name == "mask" else draw.mask(rows)
    return Sample([array], {"rows": rows})


def select_rows(x: jax.Array, *, rows: Rows) -> Sample:
    """Samples `select_rows`. Its variant has ties and entries that are not finite."""
    draw, rows = _Draw(), _few_rows(rows)
    values = draw.values(rows.size, x.dtype)
    return Sample([values], {"rows": rows}, variants=[{0: _with_nonfinite(draw.awkward(values))}])


def moment_pass(h: jax.Array, g: jax.Array, *others: jax.Array, rows: Rows, **options: Any) -> Sample:
    """Samples `moment_pass`. Its variant has a mask with fewer set bits than the rows keep."""
    draw, rows, buffers = _Draw(), _few_rows(rows), others[3:]
    first = _OFFSET * len(buffers)  # a new buffer is undefined outside the leaf's entries
    size = rows.kept + 2 * first
    arrays = [draw.values(rows.size), draw.values(rows.size, g.dtype), draw.mask(rows), draw.mask(rows)]
    arrays += [np.array([0.25], np.float32), *(draw.values(size, x.dtype) for x in buffers)]
    too_few = {3: arrays[3] & draw.integers(rows.words, 0, 1 << 32, np.uint32)}
    return Sample(arrays, options | {"rows": rows, "size": size, "first": first}, variants=[too_few])


def select_moment(h: jax.Array, g: jax.Array, *_: jax.Array, rows: Rows, **options: Any) -> Sample:
    """Samples `select_moment`. Its variant has ties and entries that are not finite."""
    draw, rows = _Draw(), _few_rows(rows)
    arrays = [draw.values(rows.size), draw.values(rows.size, g.dtype), draw.mask(rows)]
    k_of_rows = rows.k + np.arange(3, dtype=np.int32)
    arrays += [np.array([0.75, 0.25], np.float32), k_of_rows, np.ones((), np.int32)]
    awkward = {
        0: np.where(arrays[0] > 990, np.nan, 0 * arrays[0]),
        1: _with_nonfinite(draw.awkward(arrays[1])),
    }
    return Sample(arrays, options | {"rows": rows, "num_rows": 3}, variants=[awkward])


def apply_pass(*given: jax.Array, rows: Rows, **options: Any) -> Sample:
    """Samples `apply_pass`. Its variants are a skipped step, and gradients with many ties."""
    draw, rows = _Draw(), _few_rows(rows)
    _, theta, h, g, _, _, total, *after = given
    # As in `pack_scalars`. All differ, and the learning rate is so large that the update shows in the parameters.
    scalars = [1, 0.5, 0.9, 300, 0.01, 0.75, 0.25, 0.8, 0.2, 2, 0.6, 1.5]
    if options["settings"].select:
        scalars += [rows.k, rows.k - 1]
    arrays = [np.array(scalars, np.float32)]
    arrays += [draw.values(rows.size if x.size else 0, x.dtype) for x in (theta, h, g)]
    arrays += [draw.mask(rows), draw.mask(rows), draw.values(_OFFSET + rows.kept, total.dtype)]
    arrays += [draw.mask(rows) for _ in after]
    # A variant replaces arguments by their positions: 0 holds the scalars, of which `ok` is the first, 2 is h, and 3 is g.
    skipped = {0: np.array([0, *scalars[1:]], np.float32)}
    awkward = {2: 0 * arrays[2], 3: _with_nonfinite(draw.awkward(arrays[3]), options["settings"].finite)}
    return Sample(arrays, options | {"rows": rows, "first": _OFFSET}, variants=[skipped, awkward])


def one_bit(name: str, *given: jax.Array, **options: Any) -> Sample:
    """Serves the function `name` of `one_bit.gpu`."""
    draw, first = _Draw(), given[0]
    rates, step = np.array([0.5, 0.25], np.float32), np.array([0, 1], np.int32)
    if name == "survey":
        shape = (2, 80, 144) if first.ndim > 1 else (8208,)
        g = (draw.values(shape) * (draw.rng.random(shape) < 0.01)).astype(first.dtype)
        return Sample([g], options, variants=[{0: _with_nonfinite(g)}])
    width = first.shape[1]
    if name == "decode":
        arrays, k, row = [draw.messages(3, width), step], 32 * (width - 1), options["row"]
        special = {0: arrays[0].copy()}
        special[0][0, -1] &= 0xFFFF  # a scale of 0
    elif name == "encode":
        arrays = [draw.values((3, width)), draw.values(3 * width - 16, given[1].dtype), rates, step]
        k, row = options["k"], width
        special = {0: arrays[0].copy(), 1: _with_nonfinite(arrays[1], options["finite"])}
    else:
        arrays = [draw.integers((3, width), -2, 3), draw.messages(4, 3, given[1].shape[2]), rates, step]
        k, row, special = 32 * (given[1].shape[2] - 1), width, {0: arrays[0].copy()}
    if name != "decode":
        special[0][0, 0] = 2.0**30  # a row whose first entry is nearly all of it
    # The last of the turns in which a row is sent, and a skipped step.
    steps = [{len(arrays) - 1: np.array([row // k - 1, ok], np.int32)} for ok in (1, 0)]
    return Sample(arrays, options, variants=[special, *steps])


def compress(name: str, *_: jax.Array, blocks: Any = None) -> Sample:
    """Serves the function `name` of `_compress.reference`."""
    draw, (r, s) = _Draw(), _RANKS
    if name == "inverse_cholesky":
        x = draw.normal(2, s, 256) / 16
        return Sample([np.einsum("kin,kjn->kij", x, x)], {})
    # A row's codes fill more than a tile of 32 bytes. Each matrix has a full and a ragged block of two strips, and the last
    # worker owns only padding.
    count, long, short = 2, 273, 256 // blocks.bits + 3
    blocks = blocks._replace(matrices=count, long=long, short=short, per_matrix=2, workers=3)
    total = blocks.workers * blocks.num_owned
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
        arrays += [draw.integers(blocks.stored_shape(total, blocks.rows, blocks.row_bytes), 0, 256, np.uint8)]
        arrays += [draw.integers(x, 124, 132, np.uint8) for x in ((total, blocks.rows, 1), (total, 1, short))]
        arrays[-1][0, 0, 0] = 0  # the scale of a column of zeros
    if name == "subtract_sent":
        owned = draw.normal(*blocks.stored_shape(blocks.num_owned, blocks.rows, short))
        arrays = [draw.normal(*shape), owned, worker, np.ones((), bool), *arrays]
        return Sample(arrays, {"blocks": blocks}, variants=[{3: np.zeros((), bool)}])
    return Sample(arrays, {"blocks": blocks})
