"""Implements SparseLoCo with one local AdamW step, which is sparsified and quantized to 2 bits with error feedback.

Source: Sarfi, Thérien, Lidin and Belilovsky, arXiv 2508.15706, Algorithm 1 with H = 1. On worker n:

    Delta^n = theta - AdamW^n(theta)
    e^n    <- beta e^n + Delta^n
    q^n     = Q(the k largest entries of each chunk of e^n)
    e^n    <- e^n - q^n
    theta  <- theta - alpha mean of q^n over the workers that sent the entry
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax

from _scape_common.adams import usable_eps
from _scape_common.arrays.fusion import materialize
from _scape_common.arrays.resize import resize_worker_axis
from _scape_common.checks import check_number
from _scape_common.mesh.axis import AxisName
from _scape_common.typing import ParamMask, Params
from scape_jax._baselines.chunks import ChunkExchange, Codec, chunk_bytes, make_chunked_rule
from scape_jax._core.chain import make_optimizer
from scape_jax._core.checks import check_hyperparameters, check_rates, clamp_decay, has_weight_decay
from scape_jax._core.exchange import Exchange, StepStats
from scape_jax._core.layout import BLOCK_SIZE
from scape_jax._core.method import Method
from scape_jax._core.wire import WireBytes
from scape_jax._optax.auto_shard_map import auto_shard_map

DENSITY = 64 / 4096  # as published


class SparseLoCoState(NamedTuple):
    """Holds the state of `sparseloco`. All fields but `count` and `stats` are per-worker, float32 (W, *shape).

    Attributes:
      count: int32 (), steps taken.
      m: first moment of the worker's local AdamW.
      v: second moment of it.
      residual: the part of the local steps that has not been sent.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    m: Any
    v: Any
    residual: Any
    stats: StepStats

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        # Workers keep their own moments, new ones start at the mean. Corrected like residuals, v could become negative.
        m, v = jax.tree.map(
            lambda x: resize_worker_axis(x, max(num_workers, len(x)))[:num_workers], (self.m, self.v)
        )
        residual = jax.tree.map(lambda x: resize_worker_axis(x, num_workers), self.residual)
        return self._replace(m=m, v=v, residual=residual)


SparseLoCoState.per_worker = ("m", "v", "residual")  # type: ignore[attr-defined]


def _quantize(values: jax.Array) -> tuple[jax.Array, jax.Array]:
    """Quantizes a leaf's values to 2-bit codes, and returns them with the two magnitudes that they stand for.

    Bit 0 of a code is set if |x| is above the mean, bit 1 if x is negative; the levels are the mean |x| below and above.
    """
    sizes = jnp.abs(values)
    large = sizes > jnp.mean(sizes)
    means = [jnp.sum(jnp.where(side, sizes, 0.0)) / jnp.maximum(jnp.sum(side), 1) for side in (~large, large)]
    return large.astype(jnp.uint32) + 2 * (values < 0).astype(jnp.uint32), jnp.stack(means)


def _two_bit_codec(exchange: ChunkExchange) -> Codec:
    """Returns a codec that quantizes each value to one of its leaf's four levels."""

    def encode(values):
        codes, levels = zip(*(_quantize(v.reshape(-1)) for v in values), strict=True)
        level_bits = lax.bitcast_convert_type(jnp.concatenate(levels), jnp.uint32)
        return [(jnp.concatenate(codes), 2), (level_bits, 32)]  # each with its width in bits

    def decode(numbers):
        all_codes, level_bits = numbers
        levels = lax.bitcast_convert_type(level_bits, jnp.float32)  # two magnitudes for each leaf
        values = []
        for i, codes in enumerate(exchange.split_by_leaf(all_codes)):
            low, high = levels[:, 2 * i, None], levels[:, 2 * i + 1, None]
            level = jnp.where(codes & 1 > 0, high, low)  # Bit 0 selects the magnitude, and bit 1 is the sign.
            values.append(jnp.where(codes & 2 > 0, -level, level))
        return jnp.concatenate(values, axis=1)

    return Codec(encode, decode)


def sparseloco(
    learning_rate: optax.ScalarOrSchedule,
    density: float | None = None,
    *,
    outer_learning_rate: optax.ScalarOrSchedule = 1.0,
    error_decay: float = 0.95,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    axis_name: AxisName = None,
    block_size: int | None = None,
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds a SparseLoCo that exchanges in every step (H = 1), so that the parameters stay replicated.

    Communicated per worker and step: (W-1) times one message of 1.75 d P bytes (an entry has 2 bits of value, 12 of index)
    and 8 bytes a leaf, and 16 bytes in an all-reduce. State: 12 bytes per parameter and worker.

    The paper divides the sum of what was sent by W. Its authors' code (CCLoco, templar) and DeMo's divide each entry by the
    number of its senders, and so does this: divided by W, it learned far more slowly at the same learning rate.

    The paper says only "2-bit". Here an entry is sent as its sign and whether it is above the mean magnitude of those that
    its leaf sends, and arrives as the mean magnitude of its kind. The quantization error stays in the residual.

    Args:
      learning_rate: of the local AdamW.
      density: d, fraction of a chunk that is sent, in (0, 1]; more of norm scales and biases. By default 64 of 4096, as
        published.
      outer_learning_rate: alpha.
      error_decay: beta, in [0, 1]; 1 forgets nothing.
      b1, b2, eps, weight_decay, weight_decay_mask: of the local AdamW.
      clip_norm: a limit for the mean gradient's norm. Each of W workers clips at sqrt(W) times that. None disables it.
      block_size: entries of a full chunk, whose side is the root of it; 4096 by default.
      axis_name, skip_nonfinite, skip_spike: as in `all_reduce_gradients`.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.sparseloco(1e-3, weight_decay=0.1)
      >>> params = {"w": jnp.ones((64, 128))}
      >>> updates, state = tx.update(params, tx.init(params), params)

    References:
      SparseLoCo, arXiv 2508.15706. The constants are those of Covenant-72B, arXiv 2603.08163.
    """
    check_hyperparameters(b1, b2, eps)
    b1, b2 = clamp_decay(b1), clamp_decay(b2)
    check_rates(learning_rate, weight_decay)
    check_number("error_decay", error_decay, "in [0, 1]", lambda b: 0 <= b <= 1, "Typical: 0.95.")
    adam = optax.scale_by_adam(b1, b2, usable_eps(eps))

    def local_step(grads, fields, params, count):
        """Returns this worker's AdamW step theta - AdamW(theta) and its new Adam state."""
        # With the worker axis of the state: XLA writes in place only where no reshape stands between.
        grads, m, v = jax.tree.map(lambda x: x[None], (grads, fields["m"], fields["v"]))
        step, moments = adam.update(grads, optax.ScaleByAdamState(count, m, v))
        step, moments = jax.tree.map(lambda x: x[0], (step, moments._replace(count=None)))
        if has_weight_decay(weight_decay):
            decay = optax.add_decayed_weights(weight_decay, weight_decay_mask)
            step, _ = decay.update(step, decay.init(params), params)
        rate = learning_rate(count) if callable(learning_rate) else learning_rate
        return jax.tree.map(lambda x: rate * x, step), moments

    def step(grads, fields, params, count, chunked):
        pseudo_gradient, moments = local_step(grads, fields, params, count)
        unsent = jax.tree.map(lambda e, x: error_decay * e + x, fields["residual"], pseudo_gradient)
        # Without this, XLA on a CPU would recompute it for the residual, from copies of the old moments and parameters.
        rows = materialize(chunked.split(unsent))
        residual, indices, values = chunked.send_largest(rows, _two_bit_codec(chunked))
        mean = chunked.join(chunked.mean_of_senders(indices, values))
        return mean, {"m": moments.mu, "v": moments.nu, "residual": chunked.join(residual)}

    chunk_options: dict[str, Any] = {
        "density": DENSITY if density is None else density,
        "block_size": BLOCK_SIZE if block_size is None else block_size,
    }
    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)
    rule = make_chunked_rule(SparseLoCoState, step, exchange, **chunk_options)
    tx = make_optimizer(rule, outer_learning_rate, 0.0, None)
    return auto_shard_map(tx, axis_name, learning_rate, wire=functools.partial(_wire_bytes, **chunk_options))


def _wire_bytes(params: Params, num_workers: int, step: int | None = None, **options: Any) -> WireBytes:
    size = options.get("density", DENSITY), options.get("block_size", BLOCK_SIZE)
    return chunk_bytes(params, num_workers, *size, value_bits=2, levels=2)


SPARSELOCO = Method(
    summary="SparseLoCo with one local step",
    build=sparseloco,
    settings=("density", "b1", "b2", "eps", "block_size"),
    sent_bytes=_wire_bytes,
    state_bytes=12,
    update_bytes=44,
    density=DENSITY,
)
