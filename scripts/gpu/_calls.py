"""Operations that scripts/gpu/check.py calls, with named shapes, inputs, and the bytes that each kernel must move.

Inputs are multiples of a power of two, and rates are powers of two. So sums and products of a few of them are exact in any
order and with fused multiply-adds, and everything but a square root, a quotient or a long sum must agree to the bit.
"""

import dataclasses
import itertools
from collections.abc import Callable, Mapping
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.adams import Coefficients
from pallas_kernels import _compress
from pallas_kernels._arg_specs import Call
from pallas_kernels._compress import arg_specs as strip_specs
from pallas_kernels._rows import BLOCK, Rows
from pallas_kernels.apply_pass import Scalars, apply_pass
from pallas_kernels.apply_pass import arg_specs as apply_specs
from pallas_kernels.compact import arg_specs as compact_specs
from pallas_kernels.compact import index_rows, mask_rows
from pallas_kernels.moment_pass import arg_specs as moment_specs
from pallas_kernels.moment_pass import moment_pass, select_moment
from pallas_kernels.one_bit import arg_specs as one_bit_specs
from pallas_kernels.one_bit import gpu as one_bit
from pallas_kernels.select import arg_specs as select_specs
from pallas_kernels.select import select_rows
from scripts.gpu import _onebit_calls as in_bits

# Memory is always read and written in sectors of this many bytes.
SECTOR = 32
# Scalars of apply_pass: ok, 1 / W, clip, eta, decay, then b1, 1 - b1, b2, 1 - b2, eps, 1 - b1^t, 1 / (1 - b2^t).
NUMBERS = (1.0, 0.5, 0.5, 2.0**-10, 2.0**-14, 0.5, 0.5, 0.5, 0.5, 2.0**-20, 0.5, 2.0)


@dataclasses.dataclass(frozen=True)
class Op:
    """One operation of pallas_kernels.

    Attributes:
      function: takes a call's arrays, its static arguments, `implementation` and `interpret`.
      calls: shapes and static arguments by name, from the operation's arg_specs.
      inputs: makes the arrays of a call from a random key.
      moved: returns the bytes that a kernel must read and write in a call.
      follows: maps each array that a call writes in place to the output that replaces it, both by position.
      inexact: positions of the outputs that contain a square root, a quotient or a long sum.
      is_pass: whether this is one of the large passes of a step, which have a goal.
    """

    function: Callable[..., Any]
    calls: Mapping[str, Call]
    inputs: Callable[[Call, jax.Array], tuple[Any, ...]]
    moved: Callable[[Call], float]
    follows: Callable[[Call], dict[int, int]] = lambda call: {}
    inexact: tuple[int, ...] = ()
    is_pass: bool = False


def apply_with(
    theta: Any, h: Any, g: Any, last: Any, words: Any, total: Any, numbers: Any, **options: Any
) -> tuple[Any, ...]:
    ok, scale, clip, eta, decay, *rule = numbers
    scalars = Scalars(ok, scale, clip, eta, decay, Coefficients(*rule))
    return apply_pass(theta, h, g, last, words, total, scalars=scalars, **options)


# The specs have the b1 of training, which is no power of two.
def moment_with(*arrays: Any, b1: float, **options: Any) -> tuple[Any, ...]:
    return moment_pass(*arrays, b1=0.5, **options)


def select_moment_with(*arrays: Any, b1: float, **options: Any) -> jax.Array:
    return select_moment(*arrays, b1=0.5, **options)


def _first(call: Call) -> dict[int, int]:
    return {0: 0}


def _follows_apply(call: Call) -> dict[int, int]:
    theta = {} if "update_dtype" in call.static else {0: 0}
    return theta | {1: 1, 3: 2}


def rows_of(call: Call, size: int) -> Rows:
    block, k = call.static.get("block", BLOCK), call.static.get("k", 0)
    return Rows(size, block, k, call.static.get("k_last"))


def values(key: jax.Array, like: jax.ShapeDtypeStruct) -> jax.Array:
    """Random multiples of 2^-6 in +-2. These have 8 bits, so they are exact in bfloat16, and many have equal sizes."""
    x = jax.random.randint(key, like.shape, -127, 128, jnp.int32)
    return (x.astype(jnp.float32) / 64).astype(like.dtype)


def some_special(key: jax.Array, x: jax.Array) -> jax.Array:
    """Replaces about one entry in 300 by an infinity, a NaN, a zero of either sign or a denormal."""
    pool = jnp.asarray([jnp.inf, -jnp.inf, jnp.nan, 0.0, -0.0, 1e-40, -1e-40], x.dtype)
    at = jax.random.randint(key, x.shape, 0, 300 * len(pool), jnp.int32)
    return jnp.where(at < len(pool), pool[jnp.minimum(at, len(pool) - 1)], x)


def mask_of(key: jax.Array, rows: Rows) -> jax.Array:
    """A packed random mask with exactly k set bits in each row, and set pad bits after the last one."""
    x = jax.random.uniform(key, (rows.size,))
    words = select_rows(x, rows.k, k_last=rows.k_last, block=rows.block, implementation="xla")
    pad = jnp.uint32(0xFFFFFFFF << rows.size % 32 & 0xFFFFFFFF if rows.size % 32 else 0)
    return words.at[-1].set(words[-1] | pad)


def _keys(key: jax.Array) -> Any:
    return (jax.random.fold_in(key, i) for i in itertools.count())


def _of_select(call: Call, key: jax.Array) -> tuple[Any, ...]:
    first, second = jax.random.split(key)
    return (some_special(second, values(first, call.arrays[0])),)


def _mask_alone(call: Call, key: jax.Array) -> tuple[Any, ...]:
    return (mask_of(key, rows_of(call, call.static["size"])),)


def _columns(call: Call, key: jax.Array) -> tuple[Any, ...]:
    _, k = call.arrays[0].shape
    size, block = call.static["size"], call.static["block"]
    rows = Rows(size, block, k, min(k, Rows(size, block).last))
    return (index_rows(mask_of(key, rows), size, k, block=block, implementation="xla"),)


def _of_moment(call: Call, key: jax.Array) -> tuple[Any, ...]:
    h, g, _, end = call.arrays
    keys, rows = _keys(key), rows_of(call, h.size)
    some = Rows(h.size, rows.block, max(1, rows.block // 10))
    masks = [mask_of(next(keys), rows if rows.k else some)]
    masks += [mask_of(next(keys), rows) if rows.k else jnp.full(end.shape, some.k, end.dtype)]
    return values(next(keys), h), values(next(keys), g), *masks


def _of_apply(call: Call, key: jax.Array) -> tuple[Any, ...]:
    theta, h, g, _, _, total, _ = call.arrays
    keys, rows = _keys(key), rows_of(call, h.size)
    buffers = [values(next(keys), a) for a in (theta, h, g)]
    masks = [mask_of(next(keys), rows) for _ in range(2)]
    return *buffers, *masks, values(next(keys), total), jnp.asarray(NUMBERS, jnp.float32)


def _size(*arrays: Any) -> int:
    return sum(a.size * a.dtype.itemsize for a in arrays)


def mask_bytes(rows: Rows) -> int:
    return 4 * rows.words


def kept_bytes(rows: Rows, itemsize: int) -> float:
    """Expected bytes of the sectors that contain a kept entry, for random masks."""
    return sector_bytes(rows.size, itemsize, rows.kept / rows.size if rows.size else 0.0)


def sector_bytes(size: int, itemsize: int, density: float) -> float:
    """Expected bytes of the sectors that contain a selected entry, if entries are selected at random."""
    return (1 - (1 - density) ** (SECTOR // itemsize)) * size * itemsize


def _moved_select(call: Call) -> float:
    (x,) = call.arrays
    return _size(x) + mask_bytes(rows_of(call, x.size))


def _moved_index(call: Call) -> float:
    rows = rows_of(call, call.static["size"])
    return mask_bytes(rows) + 2 * rows.count * rows.k


def _moved_mask(call: Call) -> float:
    return _size(call.arrays[0]) + mask_bytes(Rows(call.static["size"], call.static["block"]))


def _moved_moment(call: Call) -> float:
    """Counts reads and writes of moment_pass.

    It reads all of g for its squares, and the entries of h that are kept now but were not in the last step. It writes the
    payload and the sums of the rows. `_of_moment` draws the two masks independently.
    """
    h, g, *_ = call.arrays
    rows, squares = rows_of(call, h.size), call.static.get("squares", True)
    payload = rows.kept * jnp.dtype(call.static.get("dtype", "float32")).itemsize
    read = _size(g) if squares else kept_bytes(rows, g.dtype.itemsize)
    density = rows.kept / rows.size if rows.size else 0.0
    residual = sector_bytes(h.size, 4, density * (1 - density))
    return read + residual + 2 * mask_bytes(rows) + payload + 4 * rows.count * squares


def _moved_select_moment(call: Call) -> float:
    h, g, *_ = call.arrays
    entries = min(call.static["num_rows"] * call.static["block"], h.size)
    return entries * (4 + g.dtype.itemsize) + 2 * entries / 8


def _moved_apply(call: Call) -> float:
    """Counts reads of g, h, theta, two masks and payload, and writes of h, theta (or the update) and a mask."""
    theta, h, g, last, words, total, _ = call.arrays
    out = call.static.get("update_dtype")
    written = _size(theta) if out is None else theta.size * jnp.dtype(out).itemsize
    return _size(theta, h, g, last, words, total) + written + _size(h, last)


def _compress_pass(
    function: Any, calls: Mapping[str, Call], inputs: Any = strip_specs.random_inputs, **options: Any
) -> Op:
    def moved(call: Call) -> float:
        results = jax.eval_shape(lambda *x: function(*x, **call.static, implementation="xla"), *call.arrays)
        return _size(*call.arrays, *jax.tree.leaves(results))

    return Op(function, calls, inputs, moved, **options)


OPS = {
    "select_rows": Op(select_rows, select_specs.SELECT_ROWS, _of_select, _moved_select, is_pass=True),
    "index_rows": Op(index_rows, compact_specs.INDEX_ROWS, _mask_alone, _moved_index),
    "mask_rows": Op(mask_rows, compact_specs.MASK_ROWS, _columns, _moved_mask),
    "moment_pass": Op(
        moment_with, moment_specs.MOMENT_PASS, _of_moment, _moved_moment, inexact=(1,), is_pass=True
    ),
    "select_moment": Op(
        select_moment_with, moment_specs.SELECT_MOMENT, _of_moment, _moved_select_moment, is_pass=True
    ),
    "apply_pass": Op(
        apply_with, apply_specs.APPLY_PASS, _of_apply, _moved_apply, _follows_apply, (0,), is_pass=True
    ),
    "survey_bits": Op(
        one_bit.survey,
        one_bit_specs.SURVEY,
        in_bits.of_survey,
        in_bits.moved_survey,
        inexact=(0,),
        is_pass=True,
    ),
    "encode_bits": Op(
        one_bit.encode, one_bit_specs.ENCODE, in_bits.of_encode, in_bits.moved_encode, _first, (0,), True
    ),
    "combine_bits": Op(
        one_bit.combine, one_bit_specs.COMBINE, in_bits.of_combine, in_bits.moved_combine, _first
    ),
    "decode_bits": Op(one_bit.decode, one_bit_specs.DECODE, in_bits.of_decode, in_bits.moved_decode),
    "project_strips": _compress_pass(
        _compress.project, strip_specs.PROJECT, follows=lambda call: {1: 0}, inexact=(1, 2, 3)
    ),
    "quantize_strips": _compress_pass(_compress.encode, strip_specs.ENCODE, inexact=(0,)),
    "decode_strips": _compress_pass(_compress.decode, strip_specs.DECODE, inexact=(0,)),
    "subtract_strips": _compress_pass(
        _compress.subtract_sent, strip_specs.SUBTRACT_SENT, follows=_first, inexact=(0,)
    ),
    "inverse_cholesky": _compress_pass(
        _compress.inverse_cholesky, strip_specs.INVERSE_CHOLESKY, strip_specs.random_gram, inexact=(0,)
    ),
}
