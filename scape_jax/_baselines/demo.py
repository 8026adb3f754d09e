"""Implements DeMo, which sends the largest DCT coefficients of each worker's local momentum and subtracts them.

Source: Peng, Quesnelle and Kingma, arXiv 2411.19870, Algorithm 1, and the optimizer released with it, which decides what the
paper leaves open. On worker n, with learning rate eta:

    e^n <- beta e^n + eta g^n
    q^n  = the k largest coefficients of each chunk of DCT(e^n)
    e^n <- e^n - IDCT(q^n)
    Q    = mean of q^n over the workers that sent the coefficient
    theta <- theta - eta (sign(IDCT(Q)) + lam theta)
"""

import functools
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax import lax
from jax.typing import DTypeLike

from _scape_common.checks import check_number
from _scape_common.mesh.axis import AxisName
from _scape_common.typing import ParamMask, Params
from scape_jax._baselines.chunks import ChunkExchange, Codec, chunk_bytes, make_chunked_rule
from scape_jax._core.chain import make_optimizer
from scape_jax._core.checks import check_payload_dtype, check_rates, clamp_decay
from scape_jax._core.exchange import Exchange, StepStats
from scape_jax._core.layout import BLOCK_SIZE
from scape_jax._core.method import Method
from scape_jax._core.wire import WireBytes
from scape_jax._optax.auto_shard_map import auto_shard_map

DENSITY = 32 / 4096  # as published


class DemoState(NamedTuple):
    """Holds the state of `demo`.

    Attributes:
      count: int32 (), steps taken.
      residual: like the parameters with a leading worker axis, float32 (W, *shape): momentum not yet sent.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    residual: Any
    stats: StepStats


DemoState.per_worker = ("residual",)  # type: ignore[attr-defined]


def dct_basis(n: int) -> np.ndarray:
    """Returns the orthonormal DCT-II matrix (n, n) in float32, whose row k holds frequency k.

    It is rounded, so that a zero of a cosine does not get a sign from a rounding error.
    """
    k, i = np.arange(n)[:, None], np.arange(n)[None]
    waves = np.sqrt(2 / n) * np.cos(np.pi * (2 * i + 1) * k / (2 * n))
    waves[0] = np.sqrt(1 / n)
    return waves.round(12).astype(np.float32)


def _dct(rows: list[jax.Array], exchange: ChunkExchange, *, inverse: bool = False) -> list[jax.Array]:
    """Applies the two-dimensional DCT, or its inverse, to every chunk."""
    transformed = []
    for x, chunks in zip(rows, exchange.chunks, strict=True):
        left, right = (dct_basis(n).T if inverse else dct_basis(n) for n in chunks.sides)
        matrices = x.reshape(-1, *chunks.sides)
        result = jnp.einsum("rhw,kh,lw->rkl", matrices, left, right, precision=lax.Precision.HIGHEST)
        transformed.append(result.reshape(x.shape))
    return transformed


def _float_codec(dtype: jnp.dtype) -> Codec:
    """Returns a codec that sends values as float32 or bfloat16."""
    same_width_uint = jnp.uint16 if dtype == jnp.bfloat16 else jnp.uint32

    def encode(values):
        flat = jnp.concatenate([v.reshape(-1) for v in values]).astype(dtype)
        return [(lax.bitcast_convert_type(flat, same_width_uint).astype(jnp.uint32), 8 * dtype.itemsize)]

    def decode(numbers):
        return lax.bitcast_convert_type(numbers[0].astype(same_width_uint), dtype).astype(jnp.float32)

    return Codec(encode, decode)


def demo(
    learning_rate: optax.ScalarOrSchedule,
    density: float | None = None,
    *,
    momentum_decay: float = 0.999,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    axis_name: AxisName = None,
    block_size: int | None = None,
    payload_dtype: DTypeLike | None = "float32",
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds DeMo, whose workers send the largest DCT coefficients of their momenta and step by the sign of the mean.

    Communicated per worker and step: (W-1) times one message of 4 d P bytes of values and 1.5 d P of indices (12 bits in a
    chunk of 64 x 64; the released code sends 64), and 16 bytes in an all-reduce. State: 4 bytes per parameter and worker.
    As published, all entries of a chunk move where one of them has a gradient.

    Args:
      learning_rate: eta; the published runs take 4e-4 for 300 M parameters.
      density: d, fraction of the coefficients of a chunk that is sent, in (0, 1]; more of norm scales and biases. By default
        32 of 4096, as published.
      momentum_decay: beta, in [0, 1).
      weight_decay: lam.
      weight_decay_mask: as in `scape`.
      clip_norm: a limit for the mean gradient's norm. Each of W workers clips at sqrt(W) times that. None disables it.
      block_size: entries of a full chunk, whose side is the root of it; 4096 by default.
      payload_dtype: type of the coefficients, float32 or bfloat16, whose rounding errors stay in the momentum.
      axis_name, skip_nonfinite, skip_spike: as in `all_reduce_gradients`.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.demo(4e-4, weight_decay=0.1)
      >>> params = {"w": jnp.ones((64, 128))}
      >>> updates, state = tx.update(params, tx.init(params), params)

    References:
      DeMo, arXiv 2411.19870, and the optimizer released with it.
    """
    check_rates(learning_rate, weight_decay)
    check_number("momentum_decay", momentum_decay, "in [0, 1)", lambda b: 0 <= b < 1, "Typical: 0.999.")
    momentum_decay = clamp_decay(momentum_decay)
    payload_dtype = payload_dtype or "float32"
    check_payload_dtype(payload_dtype)
    codec = _float_codec(jnp.dtype(payload_dtype))

    def step(grads, fields, params, count, chunked):
        del params
        rate = learning_rate(count) if callable(learning_rate) else learning_rate
        momentum = jax.tree.map(lambda e, g: momentum_decay * e + rate * g, fields["residual"], grads)
        coefficients = _dct(chunked.split(momentum), chunked)
        unsent, indices, values = chunked.send_largest(coefficients, codec)
        mean = chunked.join(_dct(chunked.mean_of_senders(indices, values), chunked, inverse=True))
        residual = chunked.join(_dct(unsent, chunked, inverse=True))
        return jax.tree.map(jnp.sign, mean), {"residual": residual}

    chunk_options: dict[str, Any] = {
        "density": DENSITY if density is None else density,
        "block_size": BLOCK_SIZE if block_size is None else block_size,
    }
    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)
    rule = make_chunked_rule(DemoState, step, exchange, **chunk_options)
    tx = make_optimizer(rule, learning_rate, weight_decay, weight_decay_mask)
    wire = functools.partial(_wire_bytes, payload_dtype=payload_dtype, **chunk_options)
    return auto_shard_map(tx, axis_name, learning_rate, wire=wire)


def _wire_bytes(params: Params, num_workers: int, step: int | None = None, **options: Any) -> WireBytes:
    size = options.get("density", DENSITY), options.get("block_size", BLOCK_SIZE)
    value_bits = 8 * jnp.dtype(options.get("payload_dtype", "float32")).itemsize
    return chunk_bytes(params, num_workers, *size, value_bits, levels=0)


DEMO = Method(
    summary="DeMo",
    build=demo,
    settings=("density", "block_size", "payload_dtype"),
    sent_bytes=_wire_bytes,
    state_bytes=4,
    update_bytes=36,
    density=DENSITY,
    finetuning_rate=0.2,  # a guess for steps that are signs
)
