"""Encodes, reduces and decodes a stack of matrices of one shape, as two low-rank factors and a remainder.

With bases V of the shorter and U of the longer side, a matrix X is sent as A V^T + U B^T plus a quantized remainder, as in
`scape_jax.plain.compress_step`. Each of W workers owns a shard of every array of a message, whose mean it requantizes. It
puts W times the error of that into its residual, so that the workers' residuals average to exactly what the result lacks
(DoubleSqueeze, arXiv 1905.05957).
"""

import dataclasses
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.typing import PyTree
from pallas_kernels import _compress as passes
from pallas_kernels._compress import codes
from pallas_kernels._compress.blocks import Blocks, Lines, Quantized, dot, transposed_dot
from pallas_kernels._compress.reference import ACTIVE, NONFINITE
from scape_jax._compress.layout import FACTOR_BITS
from scape_jax._compress.subspace import Basis
from scape_jax._core.exchange import Implementation
from scape_jax._core.quantized_all_reduce import shard_rows

# A factor's levels include 0, so that a dominant direction adds no noise along the others.
MAX_LEVEL = 7
PEAK_LEVEL = 6.3  # of a row's largest entry, which leaves room for the rounding of the scale


class Factor(NamedTuple):
    """Holds the rows of a low-rank factor in uint8, as packed codes (..., r / 2) and scales (..., 1)."""

    codes: jax.Array
    scales: jax.Array


class Message(NamedTuple):
    """Holds what is sent for a stack. The first axis of each array has the shards of all workers, or of one."""

    a: Factor
    b: Factor
    remainder: Quantized


class Flags(NamedTuple):
    """Holds bools for the rows (K, long, 1) and columns (K, 1, short), which are reduced by logical or.

    A line is inactive if it is zero, or so weak that the quantization error would swamp it. It then stays in the residual.
    """

    active_rows: jax.Array
    active_columns: jax.Array
    nonfinite_rows: jax.Array
    nonfinite_columns: jax.Array

    def to_bytes(self, all_nan: jax.Array) -> list[jax.Array]:
        """Combines the flags of each row and of each column in a byte. `all_nan` marks all of them as not finite."""
        pairs = zip(self[:2], self[2:], strict=True)
        return [
            (jnp.where(active, ACTIVE, 0) | jnp.where(bad | all_nan, NONFINITE, 0)).astype(jnp.uint8)
            for active, bad in pairs
        ]


class Local(NamedTuple):
    """Holds what a worker keeps during the exchange in order to compute its residual."""

    x: jax.Array  # gradient plus residual
    left: jax.Array  # [A, U]
    b: jax.Array  # dequantized like `Message.b`
    remainder: Quantized
    owned: jax.Array  # the remainder's blocks that it owns, which it need not quantize


def quantize_factor(rows: jax.Array) -> Factor:
    """Quantizes each row with absmax scaling."""
    if not rows.size:
        return Factor(rows.astype(jnp.uint8), rows.astype(jnp.uint8))
    scales = codes.encode_scale(jnp.square(abs(rows).max(-1, keepdims=True) / PEAK_LEVEL))
    # Means of quantized values often lie halfway between two levels, where rounding errors must not decide.
    levels = jnp.clip(jnp.floor(rows * codes.inverse_scale(scales) + 0.499), -MAX_LEVEL, MAX_LEVEL)
    return Factor(materialize_on_cpu(codes.pack_codes(levels + MAX_LEVEL, FACTOR_BITS)), scales)


def dequantize_factor(x: Factor) -> jax.Array:
    levels = codes.unpack_codes(x.codes, FACTOR_BITS).astype(jnp.float32) - MAX_LEVEL
    return levels * codes.decode_scale(x.scales)


def _sum_over_workers(dequantize: Callable[[Any], jax.Array], received: Any, total: jax.Array) -> jax.Array:
    """Adds what all workers have sent to `total`. On a CPU, a reduction would first materialize all summands."""
    return lax.platform_dependent(
        cpu=lambda: lax.scan(lambda total, x: (total + dequantize(x), None), total, received)[0],
        default=lambda: total + dequantize(received).sum(0),
    )


def reduce_factors(received: PyTree) -> tuple[Any, Any]:
    """Averages and requantizes a tree of factors (W, ...), and returns trees of the means and of W times their errors.

    Rows are independent, so all of one rank share their kernels.
    """
    factors, treedef = jax.tree.flatten(received, is_leaf=lambda x: isinstance(x, Factor))
    means, errors = {}, {}
    for width in sorted({x.codes.shape[-1] for x in factors}):
        alike = {i: x for i, x in enumerate(factors) if x.codes.shape[-1] == width}
        rows = jax.tree.map(_concatenate_rows, *alike.values())
        num_workers = len(rows.codes)
        total = _sum_over_workers(dequantize_factor, rows, jnp.zeros_like(dequantize_factor(rows)[0]))
        mean = quantize_factor(total / num_workers)
        error = total - num_workers * dequantize_factor(mean)

        shapes = [x.codes.shape[1:-1] for x in alike.values()]
        fields = [_split_rows(x, shapes) for x in materialize_on_cpu((*mean, error))]
        for i, *leaf_mean, leaf_error in zip(alike, *fields, strict=True):
            means[i], errors[i] = Factor(*leaf_mean), leaf_error
    order = range(len(factors))
    return treedef.unflatten([means[i] for i in order]), treedef.unflatten([errors[i] for i in order])


def _concatenate_rows(*arrays: jax.Array) -> jax.Array:
    """Joins arrays (W, ..., n) into one (W, rows, n)."""
    return jnp.concatenate([lax.collapse(x, 1, -1) for x in arrays], axis=1)


def _split_rows(x: jax.Array, shapes: list[tuple[int, ...]]) -> list[jax.Array]:
    """Splits (rows, n) into an array (*shape, n) for each shape."""
    pieces = lax.split(x, [math.prod(shape) for shape in shapes])
    return [piece.reshape(*shape, x.shape[-1]) for piece, shape in zip(pieces, shapes, strict=True)]


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class Codec:
    """Compresses one stack in one step, with the bases `v` of the shorter and `u` of the longer side."""

    blocks: Blocks = dataclasses.field(metadata={"static": True})
    v: Basis
    u: Basis
    worker: jax.Array
    implementation: Implementation = dataclasses.field(metadata={"static": True})

    def encode(self, grads: jax.Array, residual: jax.Array) -> tuple[Message, Flags, Local, jax.Array]:
        """Compresses x = gradients + residual into the low-rank factors A and B and a quantized remainder.

        Returns the message, the flags of the rows and columns, what this worker keeps, and each gradient's squared norm.
        """
        v, u = self.v.vectors, self.u.vectors
        x, x_times_v, xt_times_u, squares, *nonfinite = self._run(passes.project, grads, residual, v, u)
        # Each part is taken from what the quantized parts before it have left, and so corrects their errors.
        sent_a = quantize_factor(self.blocks.split_rows(x_times_v / self.v.scales))
        a = self._restore_a(dequantize_factor(sent_a))
        b = lax.collapse((xt_times_u - dot(v, transposed_dot(a, u))) / self.u.scales, 0, 2)
        sent_b = quantize_factor(shard_rows(b, self.blocks.workers))
        b, left = dequantize_factor(sent_b), self._left_factor(a)
        owned, rows, columns, *fields = self._run(passes.encode, x, left, self._right_factor(b), self.worker)
        remainder = Quantized(*fields)
        local = Local(x, left, b, remainder, owned)
        return Message(sent_a, sent_b, remainder), Flags(rows, columns, *nonfinite), local, squares

    def reduce(
        self, received: Quantized, error_a: jax.Array, error_b: jax.Array, local: Local
    ) -> tuple[Local, Quantized]:
        """Averages and requantizes this worker's shard of the remainder.

        `error_a` and `error_b` are the requantization errors of its shards of the factors, from `reduce_factors`. It returns
        `local`, changed so that the owner's errors end up in its residual, and the quantized mean.
        """
        blocks, workers = self.blocks, self.blocks.workers
        received = jax.tree.map(lambda x: x.reshape(workers, len(x) // workers, *x.shape[1:]), received)
        # A worker owns the same rows of A and of the remainder, so the remainder can correct A again.
        matrix_of_block = (self.worker * blocks.num_owned + jnp.arange(blocks.num_owned)) // blocks.per_matrix
        bases = jnp.take(self.v.vectors * self.v.scales, matrix_of_block, axis=0, mode="clip")
        correction = blocks.product(error_a, bases)
        is_other = (jnp.arange(workers) != self.worker)[:, None, None, None]
        others = received._replace(row_scales=jnp.where(is_other, received.row_scales, 0))
        mean = _sum_over_workers(blocks.dequantize, others, local.owned + correction) / workers
        remainder = blocks.quantize(mean, blocks.line_squares(mean))
        owned = local.owned - workers * (mean - blocks.dequantize(remainder))
        sent_b = jnp.where(is_other[..., 0], local.b, local.b - error_b)
        return local._replace(b=sent_b, owned=owned), remainder

    def decode(self, result: Message, flags: Lines) -> tuple[jax.Array, jax.Array, jax.Array]:
        """Returns the mean gradient and its factors A and B."""
        a, b = self._restore_a(dequantize_factor(result.a)), dequantize_factor(result.b)
        mean = self._run(
            passes.decode, self._left_factor(a), self._right_factor(b), *flags, *result.remainder
        )
        return mean, a, self._restore_b(b)

    def residual(self, local: Local, flags: Lines, keep: jax.Array) -> jax.Array:
        """Returns what the mean lacks of this worker's gradient, or zeros if `keep` is false."""
        sent = local.left, self._right_factor(local.b), *flags, *local.remainder
        return self._run(passes.subtract_sent, local.x, local.owned, self.worker, keep, *sent)

    def _run(self, function: Any, *arrays: jax.Array) -> Any:
        return function(*arrays, blocks=self.blocks, implementation=self.implementation)

    def _restore_a(self, shards: jax.Array) -> jax.Array:
        return self.blocks.join_rows(shards) * self.v.scales

    def _restore_b(self, shards: jax.Array) -> jax.Array:
        count, short = self.blocks.matrices, self.blocks.short
        return lax.collapse(shards, 0, 2)[: count * short].reshape(count, short, -1) * self.u.scales

    def _left_factor(self, a: jax.Array) -> jax.Array:
        return jnp.concatenate([a, self.u.vectors], axis=2)

    def _right_factor(self, shards: jax.Array) -> jax.Array:
        return jnp.concatenate([self.v.vectors, self._restore_b(shards)], axis=2)
