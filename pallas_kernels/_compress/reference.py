"""Implements the passes of `compress` over full matrices in plain JAX.

Gradients, residuals, their sum `x` and the mean are float32 (K, long, short), or transposed if `blocks.is_wide`. Their
low-rank part is left right^T, with `left` (K, long, r) and `right` (K, short, r), and the rest is the remainder.
`row_flags` and `column_flags` are uint8 (K, long, 1) and (K, 1, short). An entry has the flags that both of them have.
A row or column (a line) is active unless it is zero, or so weak that the quantization error would swamp it.
"""

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.fusion import materialize_on_cpu
from pallas_kernels._compress.blocks import Blocks, Lines, Quantized

ACTIVE, NONFINITE = 1, 2  # the flags
MAX_ENTRY = 2.0**56  # larger entries count as not finite, since sums of their squares would overflow
# Added to the unit diagonal of a Gram matrix, so that dependent columns shrink instead of amplifying rounding errors.
SHIFT = 1e-4
MAX_GROWTH = 4.0  # of the squared norm of an active row or column, from `x` to the remainder


def project(
    grads: jax.Array, residual: jax.Array, v: jax.Array, u: jax.Array, *, blocks: Blocks
) -> tuple[jax.Array, ...]:
    """Adds the residual to the gradients, zeroes non-finite entries, and projects the sum `x` onto both bases.

    Returns:
      x; x v; x^T u; each gradient's squared norm (K,), or NaN; whether each row and each column had a non-finite entry.
    """
    is_finite = abs(grads) < MAX_ENTRY
    x = jnp.where(is_finite, grads + residual, 0.0)
    # Sums of floats are library calls on a CPU, where each reduction of flags takes three kernels.
    rows, columns = blocks.reduce_lines(materialize_on_cpu(jnp.where(is_finite, grads * grads, jnp.nan)))
    return x, *blocks.project(x, v, u), columns.sum((1, 2)), jnp.isnan(rows), jnp.isnan(columns)


def active_lines(of_x: Lines, of_remainder: Lines) -> Lines:
    """Compares the squared norms of the rows and columns, and returns which of them are active."""
    return MAX_GROWTH * of_x[0] > of_remainder[0], MAX_GROWTH * of_x[1] > of_remainder[1]


def encode(
    x: jax.Array, left: jax.Array, right: jax.Array, worker: jax.Array, *, blocks: Blocks
) -> tuple[jax.Array, ...]:
    """Quantizes the remainder.

    Returns:
      The blocks that `worker` owns in float32; whether each row and each column is active; the fields of `Quantized`.
    """
    remainder = blocks.split(x - blocks.product(left, right))
    squares = blocks.line_squares(remainder)
    owned = lax.dynamic_slice_in_dim(remainder, worker * blocks.num_owned, blocks.num_owned)
    active = active_lines(blocks.line_squares(x), blocks.join_squares(squares))
    return owned, *active, *blocks.quantize(remainder, squares)


def decode(
    left: jax.Array,
    right: jax.Array,
    row_flags: jax.Array,
    column_flags: jax.Array,
    *quantized: jax.Array,
    blocks: Blocks,
) -> jax.Array:
    """Adds the low-rank part and the dequantized remainder. Entries that are not active become 0."""
    mean = blocks.product(left, right) + blocks.join(blocks.dequantize(Quantized(*quantized)))
    flags = blocks.orient(row_flags) & blocks.orient(column_flags)
    return jnp.where(flags >= NONFINITE, jnp.nan, jnp.where(flags > 0, mean, 0.0))


def subtract_sent(
    x: jax.Array,
    owned: jax.Array,
    worker: jax.Array,
    keep: jax.Array,
    left: jax.Array,
    right: jax.Array,
    row_flags: jax.Array,
    column_flags: jax.Array,
    *quantized: jax.Array,
    blocks: Blocks,
) -> jax.Array:
    """Returns `x` minus what `decode` gives with `owned` in place of this worker's blocks, or 0 if `keep` is false."""
    remainder = blocks.dequantize(Quantized(*quantized)).reshape(blocks.workers, *owned.shape)
    is_owner = jnp.arange(blocks.workers)[:, None, None, None] == worker
    remainder = lax.collapse(jnp.where(is_owner, owned[None], remainder), 0, 2)
    error = x - blocks.product(left, right) - blocks.join(remainder)
    return jnp.where(
        keep, jnp.where(blocks.orient(row_flags) & blocks.orient(column_flags) > 0, error, x), 0.0
    )


def inverse_cholesky(gram: jax.Array) -> jax.Array:
    """Returns the inverse of the lower Cholesky factor of each `gram + SHIFT I`, by Gaussian elimination.

    LAPACK's result depends on a host's processor, and jaxlib's batched calls can deadlock with XLA's thread pool.
    """
    size = gram.shape[1]
    identity, row_index = jnp.eye(size, dtype=gram.dtype)[None], jnp.arange(size)[None, :, None]

    def eliminate(j: jax.Array, x: jax.Array) -> jax.Array:
        row, column = lax.dynamic_slice_in_dim(x, j, 1, axis=1), lax.dynamic_slice_in_dim(x, j, 1, axis=2)
        pivot = jnp.maximum(lax.dynamic_slice_in_dim(row, j, 1, axis=2), SHIFT)
        below = jnp.where(row_index > j, column / pivot, 0.0)
        return jnp.where(row_index == j, row / jnp.sqrt(pivot), x - below * row)

    augmented = jnp.concatenate([gram + SHIFT * identity, jnp.broadcast_to(identity, gram.shape)], axis=2)
    return lax.fori_loop(0, size, eliminate, augmented)[..., size:]
