"""Defines dense AdamW and AdamS, whose gradients one all-reduce averages.

As all optimizers here they average over the workers themselves, clip once, and skip a step on all workers if a gradient is
not finite, so that a comparison with SCAPE changes one thing at a time.
"""

import functools
from typing import Any, NamedTuple, Unpack

import optax
from jax.typing import DTypeLike

from _scape_common.adams import usable_eps
from _scape_common.arrays.trees import named_leaves
from _scape_common.mesh.axis import AxisName
from _scape_common.typing import Grads, OptState, ParamMask, Params
from scape_jax._core.adams import BiasCorrection, scale_by_adams
from scape_jax._core.chain import Optimizer, make_optimizer, upcast_float16
from scape_jax._core.checks import check_hyperparameters, check_payload_dtype, clamp_decay
from scape_jax._core.exchange import Exchange, StepStats, all_reduce_mean
from scape_jax._core.layout import check_real
from scape_jax._core.method import Method
from scape_jax._core.step_args import StepArgs
from scape_jax._core.wire import dense_bytes
from scape_jax._optax.auto_shard_map import auto_shard_map


class AllReduceState(NamedTuple):
    """Holds the state of `all_reduce_gradients`.

    Attributes:
      stats: statistics of the last exchange.
    """

    stats: StepStats


def all_reduce_gradients(
    axis_name: AxisName = None,
    clip_norm: float | None = 1.0,
    payload_dtype: DTypeLike | None = "float32",
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Averages the workers' gradients with one dense all-reduce and clips the average by its global norm.

    Communicated per worker and step: 2 (W-1)/W times all gradients in `payload_dtype`, plus 8 bytes.

    Args:
      axis_name: mesh axis (or axes) of the workers; None for one worker.
      clip_norm: largest global norm of the average, which is scaled down to it; None disables clipping.
      payload_dtype: float32 or bfloat16.
      skip_nonfinite: return zeros, on all workers, if any gradient is not finite.
      skip_spike: do the same if the mean loss exceeds its recent mean by more than this many nats, see `scape`.

    Raises:
      ValueError: a setting is outside its range, or the axis is not bound.
    """
    check_payload_dtype(payload_dtype)
    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)

    def init(params):
        for name, leaf in named_leaves(params):
            check_real(name, leaf)
        return AllReduceState(exchange.init_stats())

    def update(updates: Grads, state: OptState, params: Params = None, **extra_args: Unpack[StepArgs]) -> Any:
        gradients = exchange.gradients(updates, state, init, extra_args)
        means, control = gradients.float32, gradients.control
        # An overlapped step calls this twice. Once it only predicts the update from the local gradient, and sends nothing.
        if not gradients.overlap.predicts:
            until = gradients.overlap.end
            means, control = all_reduce_mean(means, control, axis_name, payload_dtype, until=until)
        means, stats, _ = exchange.clip_average(means, control, state.stats, gradients.parts)
        return gradients.updates(means, params), AllReduceState(stats)

    return auto_shard_map(optax.GradientTransformationExtraArgs(init, update), axis_name, compresses=False)


def adams(
    learning_rate: optax.ScalarOrSchedule,
    *,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    bias_correction: BiasCorrection = "both",
    axis_name: AxisName = None,
    payload_dtype: DTypeLike | None = "float32",
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds AdamS on the densely all-reduced gradient, with 4 bytes of state per parameter.

    The arguments mean what they do in `scape`. Communicated per worker and step: 2 (W-1)/W times all gradients in
    `payload_dtype`, plus 8 bytes.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.adams(1e-3, weight_decay=0.1)
      >>> state = tx.init({"w": jnp.ones((2, 2))})

    References:
      AdamS, arXiv 2505.16363.
    """
    moments = scale_by_adams(b1, b2, eps, bias_correction)
    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)
    return _make_dense_optimizer(
        moments, exchange, payload_dtype, learning_rate, weight_decay, weight_decay_mask
    )


def adamw(
    learning_rate: optax.ScalarOrSchedule,
    *,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    axis_name: AxisName = None,
    payload_dtype: DTypeLike | None = "float32",
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds optax's AdamW on the densely all-reduced gradient, which is ordinary data-parallel training.

    The arguments mean what they do in `scape`; bytes as in `adams`. State: 8 bytes per parameter.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.adamw(1e-3, weight_decay=0.1)
      >>> state = tx.init({"w": jnp.ones((2, 2))})
    """
    check_hyperparameters(b1, b2, eps)
    b1, b2 = clamp_decay(b1), clamp_decay(b2)
    moments = optax.scale_by_adam(b1, b2, usable_eps(eps))
    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)
    return _make_dense_optimizer(
        moments, exchange, payload_dtype, learning_rate, weight_decay, weight_decay_mask
    )


def _make_dense_optimizer(
    moments: optax.GradientTransformation,
    exchange: Exchange,
    payload_dtype: DTypeLike | None,
    learning_rate: optax.ScalarOrSchedule,
    weight_decay: float,
    weight_decay_mask: ParamMask,
) -> Optimizer:
    """Chains a dense all-reduce, `moments`, weight decay and the learning rate."""
    payload_dtype = payload_dtype or "float32"
    averaged = all_reduce_gradients(payload_dtype=payload_dtype, **vars(exchange))
    rule = upcast_float16(optax.chain(averaged, moments))
    tx = make_optimizer(
        rule,
        learning_rate,
        weight_decay,
        weight_decay_mask,
        norm_finds_nonfinite=exchange.skip_nonfinite,
    )
    wire = functools.partial(dense_bytes, payload_dtype=payload_dtype)
    return auto_shard_map(tx, exchange.axis_name, learning_rate, compresses=False, wire=wire)


ADAMW = Method(
    summary="dense AdamW",
    build=adamw,
    settings=("b1", "b2", "eps", "payload_dtype"),
    sent_bytes=dense_bytes,
    state_bytes=8,
    replicated_bytes=8,
    update_bytes=28,
    compresses=False,
)
ADAMS = Method(
    summary="dense AdamS",
    build=adams,
    settings=(*ADAMW.settings, "bias_correction"),
    sent_bytes=dense_bytes,
    state_bytes=4,
    replicated_bytes=4,
    update_bytes=20,
    compresses=False,
)
