"""Implements the passes of `onebit` as Pallas kernels. `reference.py` says what they compute.

A program holds one row as a matrix, which tensor cores rotate from both sides. `rates` is float32 (2,),
and `step` int32 (2,): the number of the block of k entries that is sent, and whether the step is taken.
"""

import functools
import math

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.mesh.shared_map import is_shared
from pallas_kernels import _pallas
from pallas_kernels._pallas import pl, plt
from pallas_kernels.few_bits import NEARLY_ALL
from pallas_kernels.one_bit._tiles import SIGNS_A_WORD, TINY, rotating_warps, rotation, sides, tiles_of, warps

# Named, so that a user's default precision changes nothing.
_dot = functools.partial(jnp.dot, precision=lax.Precision.DEFAULT, preferred_element_type=jnp.float32)


def survey(g: jax.Array, *, finite: bool, interpret: bool = False) -> list[jax.Array]:
    """Returns each tile's sum of squares and nonzero flags for `g` of shape (matrices, rows, columns)."""
    (_, rows, columns), tiles = g.shape, tiles_of(*g.shape)

    def kernel(g_ref, squares_ref, rows_ref, columns_ref):
        program = pl.program_id(0)
        band, across = _divmod(program, tiles.across)
        matrix, down = _divmod(band, tiles.down)
        i, j = lax.iota(jnp.int32, tiles.height), lax.iota(jnp.int32, tiles.width)
        row, column = down * tiles.height + i[:, None], across * tiles.width + j[None, :]
        x = _masked_load(g_ref, (matrix * rows + row) * columns + column, (row < rows) & (column < columns))
        squares_ref[program] = _sum(x * x)
        is_set = (~((_zero_nonfinite(x) if finite else x) == 0)).astype(jnp.int32)
        rows_ref[program * tiles.height + i] = jnp.max(is_set, axis=1).astype(jnp.int8)
        if tiles.height > 1:
            columns_ref[program * tiles.width + j] = jnp.max(is_set, axis=0).astype(jnp.int8)

    num_warps = warps(tiles.height * tiles.width)
    return _pallas.call(
        kernel, "survey_bits", tiles.programs, [g], tiles.outputs, num_warps=num_warps, interpret=interpret
    )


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
    """Updates the residual in place, and returns it with the message. `rates` are the clip factor and the decay."""
    (rows, row), words = residual.shape, k // 32 + 1

    def kernel(g_ref, rates_ref, step_ref, h_ref, residual_ref, message_ref):
        program, place = pl.program_id(0), _index_grid(*sides(row))
        at = program * row + place
        x = _masked_load(g_ref, at, at < g.size)
        x = rates_ref[0] * (_zero_nonfinite(x) if finite else x)
        left, right = _load_hadamards(h_ref, row)
        x = functools.reduce(jnp.add, [_dot(left, part) for part in _split_to_bfloat16(x)])
        x = functools.reduce(jnp.add, [_dot(part, right) for part in _split_to_bfloat16(x)])
        entries = _index_trailing(residual_ref, at)
        x = rates_ref[1] * plt.load(entries) + x * (1 / math.sqrt(row))
        sent = _quantize_block(message_ref, program * words, x, step_ref[0] * k if k < row else 0, k)
        plt.store(entries, x - sent, mask=jnp.broadcast_to(step_ref[1] != 0, at.shape))

    return _pallas.call(
        kernel,
        "encode_bits",
        rows,
        [g, rates, step, jnp.asarray(rotation(row))],
        [(residual.size, jnp.float32), (rows * words, jnp.uint32)],
        into={0: _with_worker_axis(residual.reshape(-1))},
        keep_shapes=True,
        num_warps=rotating_warps(row),
        interpret=interpret,
    )


def combine(
    m: jax.Array, messages: jax.Array, rates: jax.Array, step: jax.Array, *, interpret: bool = False
) -> list[jax.Array]:
    """Updates the momentum in place, and returns it with the message. `rates` are its decay and its weight."""
    senders, rows, words = messages.shape
    k = 32 * (words - 1)

    def kernel(messages_ref, rates_ref, step_ref, m_ref, message_ref):
        program, place = pl.program_id(0), _index_grid(k // 32, 32)

        def add(sender, total):
            begin = (sender * rows + program) * words
            bits = _pallas.unpack_bits(messages_ref[begin + lax.iota(jnp.int32, k // 32)])
            scale, first = _unpack_scale_and_first(messages_ref[begin + k // 32])
            return total + jnp.where(place == 0, first, jnp.where(bits, scale, -scale))

        total = lax.fori_loop(jnp.int32(0), jnp.int32(senders), add, jnp.zeros(place.shape, jnp.float32))
        mean, entries = total * (1 / senders), _index_trailing(m_ref, program, step_ref[0] * k + place)
        new = rates_ref[0] * plt.load(entries) + mean
        _quantize_block(message_ref, program * words, mean + rates_ref[1] * new, 0, k)
        plt.store(entries, new, mask=jnp.broadcast_to(step_ref[1] != 0, new.shape))

    return _pallas.call(
        kernel,
        "combine_bits",
        rows,
        [messages, rates, step],
        [(m.size, jnp.float32), (rows * words, jnp.uint32)],
        into={0: _with_worker_axis(m)},
        keep_shapes=True,
        num_warps=warps(k),
        interpret=interpret,
    )


def decode(message: jax.Array, step: jax.Array, *, row: int, interpret: bool = False) -> list[jax.Array]:
    """Decodes a message to update signs, packed into int32 with two bits each, lowest first.

    No sign depends on a rounding, so GPUs of any kind agree: the sums are whole numbers, up to 128 after the first product,
    and their product with a scale has at most 22 bits.
    """
    (rows, words), (height, width), written = message.shape, sides(row), row // SIGNS_A_WORD
    k = 32 * (words - 1)

    def kernel(message_ref, step_ref, h_ref, signs_ref):
        program, start = pl.program_id(0), step_ref[0] * k
        word = lax.iota(jnp.int32, row // 32) & (k // 32 - 1)
        bits = _pallas.unpack_bits(message_ref[program * words + word]).reshape(height, width)
        scale, first = _unpack_scale_and_first(message_ref[program * words + k // 32])
        place = _index_grid(height, width) - start
        q = _zero_unless((place > 0) & (place < k) & (scale > 0), 2 * bits.astype(jnp.float32) - 1)
        left, right = _load_hadamards(h_ref, row)
        sums = _dot(_dot(left, q.astype(jnp.bfloat16)).astype(jnp.bfloat16), right)
        # The first entry is a number, which comes in with its own column of H.
        i, j = _divmod(start, width)
        down = h_ref[i * height + lax.iota(jnp.int32, height)].astype(jnp.float32)
        across = h_ref[j * height + lax.iota(jnp.int32, width)].astype(jnp.float32)
        is_large = jnp.abs(first) > scale
        unit = jnp.where(is_large, jnp.maximum(scale, jnp.float32(TINY)), jnp.float32(1))
        head = jnp.where(is_large, first, _sign(first).astype(jnp.float32))
        signs = _sign(unit * sums + (head * down)[:, None] * across[None, :]).reshape(written, SIGNS_A_WORD)
        fields = (signs & 3) << 2 * lax.broadcasted_iota(jnp.int32, signs.shape, 1)
        signs_ref[program * written + lax.iota(jnp.int32, written)] = jnp.sum(fields, axis=1, dtype=jnp.int32)

    return _pallas.call(
        kernel,
        "decode_bits",
        rows,
        [message, step, jnp.asarray(rotation(row))],
        [(rows * written, jnp.int32)],
        num_warps=rotating_warps(row),
        interpret=interpret,
    )


def _quantize_block(
    message_ref: jax.Ref, begin: jax.Array, x: jax.Array, start: jax.Array | int, k: int
) -> jax.Array:
    """Writes the 1-bit message of k entries of `x` from `start` on, and returns their dequantized values."""
    place = _index_grid(*x.shape) - start
    others = (place > 0) & (place < k)
    first, sizes = _sum(_zero_unless(place == 0, x)), _zero_unless(others, jnp.abs(x))
    total = _sum(sizes)
    is_all = first * first > NEARLY_ALL * (first * first + _sum(sizes * sizes))
    scale = jnp.where(is_all, total * (1 / (k - 1)), (total + jnp.abs(first)) * (1 / k))
    first = jnp.where(is_all, first, jnp.where(first >= 0, scale, -scale))
    last = _bfloat16_bits(scale) << 16 | _bfloat16_bits(first)
    word = lax.iota(jnp.int32, x.size // 32) - (start >> 5)
    inside = (word >= 0) & (word < k // 32)
    at = jnp.where(inside, begin + word, jnp.int32(message_ref.shape[0]))
    plt.store(message_ref.at[at], _pallas.pack_bits((x >= 0).reshape(-1, 32)), mask=inside)
    message_ref[begin + k // 32] = last
    scale, first = _unpack_scale_and_first(last)
    return jnp.where(place == 0, first, _zero_unless(others, jnp.where(x >= 0, scale, -scale)))


def _with_worker_axis(x: jax.Array) -> jax.Array:
    """Gives a buffer the state's leading worker axis, so that all reshapes on its way to the kernel cancel."""
    return x if is_shared() else x[None]


def _index_trailing(ref: jax.Ref, *index: jax.Array) -> jax.Ref:
    """Indexes the trailing axes of a reference, with 0 for any leading ones."""
    return ref.at[(0,) * (len(ref.shape) - len(index)) + index]


def _unpack_scale_and_first(last: jax.Array) -> list[jax.Array]:
    """Unpacks the scale and the first entry from the last word of a message."""
    return [lax.bitcast_convert_type(x, jnp.float32) for x in (last >> 16 << 16, last << 16)]


def _bfloat16_bits(x: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(x.astype(jnp.bfloat16), jnp.uint16).astype(jnp.uint32)


def _split_to_bfloat16(x: jax.Array) -> list[jax.Array]:
    """Splits float32 values exactly into three bfloat16 summands, smallest first, for the tensor cores."""
    high = _truncate_to_bfloat16(x)
    middle = _truncate_to_bfloat16(x - high)
    return [part.astype(jnp.bfloat16) for part in (x - high - middle, middle, high)]


def _truncate_to_bfloat16(x: jax.Array) -> jax.Array:
    return lax.bitcast_convert_type(lax.bitcast_convert_type(x, jnp.int32) & -0x10000, jnp.float32)


def _load_hadamards(h_ref: jax.Ref, row: int) -> list[jax.Array]:
    height, width = sides(row)
    return [h_ref[_index_grid(side, side, height)] for side in (height, width)]


def _index_grid(height: int, width: int, stride: int | None = None) -> jax.Array:
    """Returns the flat indices (height, width) of a matrix whose rows are `stride` apart."""
    return lax.iota(jnp.int32, height)[:, None] * (stride or width) + lax.iota(jnp.int32, width)[None, :]


def _masked_load(ref: jax.Ref, at: jax.Array, inside: jax.Array) -> jax.Array:
    return plt.load(ref.at[at], mask=inside, other=jnp.zeros((), ref.dtype)).astype(jnp.float32)


def _zero_unless(condition: jax.Array, x: jax.Array) -> jax.Array:
    return jnp.where(condition, x, jnp.float32(0))


def _zero_nonfinite(x: jax.Array) -> jax.Array:
    return _zero_unless(jnp.abs(x) < jnp.inf, x)


def _sign(x: jax.Array) -> jax.Array:
    return (x > 0).astype(jnp.int32) - (x < 0).astype(jnp.int32)


def _sum(x: jax.Array) -> jax.Array:
    # Two sums: in one, JAX 0.12 does not find the sharding of the result under a mesh of explicit axes.
    return jnp.sum(jnp.sum(x, axis=1))


def _divmod(x: jax.Array, by: int) -> tuple[jax.Array, jax.Array]:
    return lax.div(x, jnp.int32(by)), lax.rem(x, jnp.int32(by))
