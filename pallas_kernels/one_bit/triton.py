"""Implements the passes of `onebit` as Triton kernels. `reference.py` says what they compute.

A program holds one row as a matrix, which tensor cores rotate from both sides. `rates` is float32 (2,), and `step`
int32 (2,): the number of the block of k entries that is sent, and whether the step is taken.

jax-triton has no rule for `vmap`. So arrays have a first axis of workers here, whose programs follow on each other.
"""

import math

import jax
import jax.numpy as jnp
import triton
import triton.language as tl

from _scape_common.codecs.few_bits import NEARLY_ALL
from pallas_kernels import _triton
from pallas_kernels._triton_rows import pack_bits, unpack_bits
from pallas_kernels.one_bit._tiles import (
    ENTRIES_A_THREAD,
    SIGNS_A_WORD,
    TINY,
    rotating_warps,
    rotation,
    sides,
    tiles_of,
)

nearly_all, signs_a_word, tiny, infinity = map(tl.constexpr, (NEARLY_ALL, SIGNS_A_WORD, TINY, math.inf))


@triton.jit
def places(height: tl.constexpr, width: tl.constexpr, stride: tl.constexpr):
    return tl.arange(0, height)[:, None] * stride + tl.arange(0, width)[None, :]


@triton.jit
def leading(x):
    return (x.to(tl.int32, bitcast=True) & -0x10000).to(tl.float32, bitcast=True)


@triton.jit
def parts(x):
    # Three bfloat16 that add up to the float32 x, smallest first, so that tensor cores lose no precision.
    high = leading(x)
    middle = leading(x - high)
    return (x - high - middle).to(tl.bfloat16), middle.to(tl.bfloat16), high.to(tl.bfloat16)


@triton.jit
def numbers(last):
    # The scale and the first entry, from the last word of a message.
    return (last >> 16 << 16).to(tl.float32, bitcast=True), (last << 16).to(tl.float32, bitcast=True)


@triton.jit
def bfloat16_bits(x):
    return x.to(tl.bfloat16).to(tl.uint16, bitcast=True).to(tl.uint32)


@triton.jit
def sign(x):
    return (x > 0).to(tl.int32) - (x < 0).to(tl.int32)


@triton.jit
def send(message_ptr, x, start, k: tl.constexpr, height: tl.constexpr, width: tl.constexpr):
    """Quantizes the k entries of x from `start` on like `few_bits.to_bits`, and returns them dequantized, 0 elsewhere.

    The message is k sign bits, and a word with two bfloat16: the scale, which is the mean magnitude, and the first entry.
    """
    place = places(height, width, width) - start
    others = (place > 0) & (place < k)
    first, magnitudes = tl.sum(tl.where(place == 0, x, 0.0)), tl.where(others, tl.abs(x), 0.0)
    total = tl.sum(magnitudes)
    # Whether the first entry holds nearly all of the squares, and so is sent as a float.
    is_peak = first * first > (first * first + tl.sum(magnitudes * magnitudes)) * nearly_all
    scale = tl.where(is_peak, total * (1 / (k - 1)), (total + tl.abs(first)) * (1 / k))
    first = tl.where(is_peak, first, tl.where(first >= 0, scale, -scale))
    last = bfloat16_bits(scale) << 16 | bfloat16_bits(first)
    word = tl.arange(0, height * width // 32) - start // 32
    bits = pack_bits(tl.reshape(x >= 0, (height * width // 32, 32)))
    tl.store(message_ptr + word, bits, mask=(word >= 0) & (word < k // 32))
    tl.store(message_ptr + k // 32, last)
    scale, first = numbers(last)
    return tl.where(place == 0, first, tl.where(others, tl.where(x >= 0, scale, -scale), 0.0))


@triton.jit
def survey_bits(
    g_ptr,
    squares_ptr,
    rows_ptr,
    columns_ptr,
    finite: tl.constexpr,
    rows: tl.constexpr,
    columns: tl.constexpr,
    height: tl.constexpr,
    width: tl.constexpr,
):
    # One program stores a tile's sum of squares, and flags its rows and columns that have a nonzero entry.
    down: tl.constexpr = (rows + height - 1) // height
    across: tl.constexpr = (columns + width - 1) // width
    program, i, j = tl.program_id(0), tl.arange(0, height), tl.arange(0, width)
    row, column = program // across % down * height + i[:, None], program % across * width + j[None, :]
    g_ptr += (program // (down * across)).to(tl.int64) * (rows * columns)
    inside = (row < rows) & (column < columns)
    x = tl.load(g_ptr + (row * columns + column), mask=inside, other=0.0).to(tl.float32)
    tl.store(squares_ptr + program, tl.sum(x * x))
    if finite:
        x = tl.where(tl.abs(x) < infinity, x, 0.0)
    is_set = tl.where(x == 0, 0, 1)
    tl.store(rows_ptr + program.to(tl.int64) * height + i, tl.max(is_set, axis=1).to(tl.int8))
    if height > 1:
        tl.store(columns_ptr + program.to(tl.int64) * width + j, tl.max(is_set, axis=0).to(tl.int8))


@_triton.with_worker_axis
def survey(g: jax.Array, *, finite: bool, interpret: bool = False) -> list[jax.Array]:
    """Returns each tile's sum of squares and nonzero flags for `g` of shape (matrices, rows, columns)."""
    (workers, _, rows, columns), tiles = g.shape, tiles_of(*g.shape[1:])
    return _triton.call(
        survey_bits,
        "survey_bits",
        workers * tiles.programs,
        [g],
        [(workers * size, dtype) for size, dtype in tiles.outputs],
        constants=dict(finite=finite, rows=rows, columns=columns, height=tiles.height, width=tiles.width),
        num_warps=_triton.warps(tiles.height * tiles.width, ENTRIES_A_THREAD),
        interpret=interpret,
    )


@triton.jit
def encode_bits(
    g_ptr,
    rates_ptr,
    step_ptr,
    h_ptr,
    residual_ptr,
    message_ptr,
    finite: tl.constexpr,
    size: tl.constexpr,
    k: tl.constexpr,
    height: tl.constexpr,
    width: tl.constexpr,
    norm: tl.constexpr,
):
    # One program rotates a row of the gradient, adds it to the decayed residual, and sends one block of that.
    row: tl.constexpr = height * width
    rows: tl.constexpr = (size + row - 1) // row
    program, place = tl.program_id(0).to(tl.int64), places(height, width, width)
    worker, at = program // rows, tl.program_id(0) % rows * row + place
    x = tl.load(g_ptr + worker * size + at, mask=at < size, other=0.0).to(tl.float32)
    if finite:
        x = tl.where(tl.abs(x) < infinity, x, 0.0)
    left = tl.load(h_ptr + places(height, height, height))
    right = tl.load(h_ptr + places(width, width, height))
    # The rotation is left @ (clip factor * x) @ right. Each product takes x in three bfloat16 parts, to keep its precision.
    low, middle, high = parts(tl.load(rates_ptr + 2 * worker) * x)
    low, middle, high = parts(tl.dot(left, high, tl.dot(left, middle, tl.dot(left, low))))
    x = tl.dot(high, right, tl.dot(middle, right, tl.dot(low, right)))
    entries = residual_ptr + program * row + place
    x = tl.load(rates_ptr + 2 * worker + 1) * tl.load(entries) + x * norm
    start = tl.load(step_ptr + 2 * worker) * k if k < row else 0
    sent = send(message_ptr + program * (k // 32 + 1), x, start, k, height, width)
    tl.store(entries, x - sent, mask=tl.broadcast_to(tl.load(step_ptr + 2 * worker + 1), x.shape) != 0)


@_triton.with_worker_axis
def encode(
    residual: jax.Array,
    g: jax.Array,
    rates: jax.Array,
    step: jax.Array,
    *,
    k: int,
    finite: bool,
    interpret: bool = False,
) -> list[jax.Array]:
    """Adds the clipped and rotated gradient to the decayed residual in place, and takes out what this step sends.

    Returns the residual, and the message: for each row the signs of k entries, and one more word for their scale. `rates`
    are the clip factor and the decay.
    """
    workers, rows, row = residual.shape
    height, width = sides(row)
    return _triton.call(
        encode_bits,
        "encode_bits",
        workers * rows,
        [g, rates, step, jnp.asarray(rotation(row))],
        [(residual.size, jnp.float32), (workers * rows * (k // 32 + 1), jnp.uint32)],
        constants=dict(finite=finite, size=g.shape[1], k=k, height=height, width=width, norm=row**-0.5),
        into={0: residual.reshape(workers, -1)},
        keep_shapes=True,
        num_warps=rotating_warps(row),
        interpret=interpret,
    )


@triton.jit
def combine_bits(
    messages_ptr,
    rates_ptr,
    step_ptr,
    m_ptr,
    message_ptr,
    senders: tl.constexpr,
    rows: tl.constexpr,
    row: tl.constexpr,
    k: tl.constexpr,
):
    # One program averages the senders' messages for one row, updates its momentum, and quantizes the direction.
    words: tl.constexpr = k // 32 + 1
    program, place = tl.program_id(0).to(tl.int64), places(k // 32, 32, 32)
    worker, total = program // rows, tl.zeros((k // 32, 32), tl.float32)
    for sender in range(senders):
        begin = messages_ptr + ((worker * senders + sender) * rows + program % rows) * words
        bits = unpack_bits(tl.load(begin + tl.arange(0, k // 32)))
        scale, first = numbers(tl.load(begin + k // 32))
        total += tl.where(place == 0, first, tl.where(bits, scale, -scale))
    mean = total * (1 / senders)
    entries = m_ptr + program * row + tl.load(step_ptr + 2 * worker) * k + place
    m = tl.load(rates_ptr + 2 * worker) * tl.load(entries) + mean
    send(message_ptr + program * words, mean + tl.load(rates_ptr + 2 * worker + 1) * m, 0, k, k // 32, 32)
    tl.store(entries, m, mask=tl.broadcast_to(tl.load(step_ptr + 2 * worker + 1), m.shape) != 0)


@_triton.with_worker_axis
def combine(
    m: jax.Array, messages: jax.Array, rates: jax.Array, step: jax.Array, *, interpret: bool = False
) -> list[jax.Array]:
    """Updates the momentum in place, and returns it with the message. `rates` are its decay and its weight."""
    workers, senders, rows, words = messages.shape
    k = 32 * (words - 1)
    return _triton.call(
        combine_bits,
        "combine_bits",
        workers * rows,
        [messages, rates, step],
        [(m.size, jnp.float32), (workers * rows * words, jnp.uint32)],
        constants=dict(senders=senders, rows=rows, row=m.shape[2], k=k),
        into={0: m},
        keep_shapes=True,
        num_warps=_triton.warps(k, ENTRIES_A_THREAD),
        interpret=interpret,
    )


@triton.jit
def decode_bits(
    message_ptr,
    step_ptr,
    h_ptr,
    signs_ptr,
    rows: tl.constexpr,
    k: tl.constexpr,
    height: tl.constexpr,
    width: tl.constexpr,
):
    """Rotates one row's message back, and stores the signs of the result in two bits each. A program takes one row."""
    written: tl.constexpr = height * width // signs_a_word
    program = tl.program_id(0).to(tl.int64)
    start = tl.load(step_ptr + 2 * (program // rows)) * k
    message_ptr += program * (k // 32 + 1)
    word = tl.arange(0, height * width // 32) & (k // 32 - 1)
    bits = tl.reshape(unpack_bits(tl.load(message_ptr + word)), (height, width))
    scale, first = numbers(tl.load(message_ptr + k // 32))
    place = places(height, width, width) - start
    q = tl.where((place > 0) & (place < k), tl.where(bits, 1.0, -1.0), 0.0) * tl.where(scale > 0, 1.0, 0.0)
    left = tl.load(h_ptr + places(height, height, height))
    right = tl.load(h_ptr + places(width, width, height))
    sums = tl.dot(tl.dot(left, q.to(tl.bfloat16)).to(tl.bfloat16), right)
    # The first entry may be a float, so `q` omits it. Rotated back, it is the outer product of these rows of the rotation.
    down = tl.load(h_ptr + start // width * height + tl.arange(0, height)).to(tl.float32)
    across = tl.load(h_ptr + start % width * height + tl.arange(0, width)).to(tl.float32)
    # The result is scale * sums + first * outer product. Unless first is larger it is +-scale, and the scale cancels.
    is_large = tl.abs(first) > scale
    unit = tl.where(is_large, tl.maximum(scale, tiny), 1.0)
    head = tl.where(is_large, first, sign(first).to(tl.float32))
    signs = tl.reshape(sign(unit * sums + (head * down)[:, None] * across[None, :]), (written, signs_a_word))
    fields = (signs & 3) << 2 * tl.arange(0, signs_a_word)[None, :]
    tl.store(signs_ptr + program * written + tl.arange(0, written), tl.sum(fields, axis=1))


@_triton.with_worker_axis
def decode(message: jax.Array, step: jax.Array, *, row: int, interpret: bool = False) -> list[jax.Array]:
    """Decodes a message to update signs, packed into int32 with two bits each, lowest first.

    No sign depends on a rounding, so GPUs of any kind agree: the sums are whole numbers, up to 128 after the first product,
    and their product with a scale has at most 22 bits.
    """
    (workers, rows, words), (height, width) = message.shape, sides(row)
    return _triton.call(
        decode_bits,
        "decode_bits",
        workers * rows,
        [message, step, jnp.asarray(rotation(row))],
        [(workers * rows * row // SIGNS_A_WORD, jnp.int32)],
        constants=dict(rows=rows, k=32 * (words - 1), height=height, width=width),
        num_warps=rotating_warps(row),
        interpret=interpret,
    )
