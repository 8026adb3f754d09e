"""Implements top-k gradient sparsification with error feedback, the baseline for SCAPE."""

import dataclasses
import functools
import itertools
from typing import Any, Literal, NamedTuple, Unpack

import jax
import jax.numpy as jnp
import optax
from jax import lax

from _scape_common.adams import usable_eps
from _scape_common.checks import check_integer, check_one_of
from _scape_common.codecs.bits import pack
from _scape_common.mesh.axis import AxisName
from _scape_common.typing import Grads, OptState, ParamMask, Params
from pallas_kernels.compact import row_indices
from pallas_kernels.select import select
from scape_jax._core import collectives
from scape_jax._core.adams import BiasCorrection, scale_by_adams
from scape_jax._core.chain import make_optimizer, upcast_float16
from scape_jax._core.checks import check_density, check_hyperparameters, clamp_decay
from scape_jax._core.exchange import Exchange, StepStats, all_reduce_mean
from scape_jax._core.layout import BLOCK_SIZE, DENSITY, leaf_layouts, num_kept_entries
from scape_jax._core.method import Method
from scape_jax._core.state_layout import convert_state, match_leaves
from scape_jax._core.step_args import StepArgs
from scape_jax._core.wire import WireBytes, all_gather_method_bytes
from scape_jax._optax.auto_shard_map import auto_shard_map


class TopKState(NamedTuple):
    """Holds the state of `topk_gradients`.

    Attributes:
      residual: like the parameters with a leading worker axis, float32 (W, *shape): gradient not yet sent;
        None for a dense leaf.
      stats: statistics of the last exchange.
    """

    residual: Any
    stats: StepStats

    def _convert(self, like: Any) -> Any:
        return match_leaves(self, like, ("residual",))


TopKState.per_worker = ("residual",)  # type: ignore[attr-defined]


def topk_gradients(
    density: float | None = None,
    axis_name: AxisName = None,
    clip_norm: float | None = 1.0,
    skip_nonfinite: bool = True,
    block_size: int | None = None,
    skip_spike: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Averages the workers' top-k gradients: each sends its largest entries of gradient plus residual, per leaf.

    The masks differ between workers, so values are sent with their indices in an all-gather, and the union grows with W
    (fill-in). Communicated per worker and step: (W-1) * 8 * d * P bytes, plus the dense leaves as in SCAPE.

    Args:
      density: fraction d kept of each leaf, in (0, 1]; 0.1 by default.
      block_size: leaves smaller than this are dense; 4096 by default.
      axis_name, clip_norm, skip_nonfinite, skip_spike: as in `all_reduce_gradients`.

    Raises:
      ValueError: a setting is outside its range, or the axis is not bound.
    """
    density = DENSITY if density is None else density
    block_size = BLOCK_SIZE if block_size is None else block_size
    check_density(density)
    check_integer("block_size", block_size, 1, "Typical: 4096.")
    exchange = Exchange(axis_name, clip_norm, skip_nonfinite, skip_spike)
    make_layouts = functools.partial(leaf_layouts, density=density, block_size=block_size)

    def init(params):
        layouts, treedef = make_layouts(params)
        residual = [jnp.zeros((1, *lay.shape), jnp.float32) if lay.sparse else None for lay in layouts]
        return TopKState(treedef.unflatten(residual), exchange.init_stats())

    def update(updates: Grads, state: OptState, params: Params = None, **extra_args: Unpack[StepArgs]) -> Any:
        state = convert_state(state, jax.eval_shape(init, updates))
        # Selection passes over NaN, so only a check of all gradients can report one.
        gradients = exchange.gradients(updates, state, init, extra_args, always_check_finite=True)
        layouts, treedef = make_layouts(updates)
        grads = [g.reshape(-1) for g in gradients.float32]
        residual = treedef.flatten_up_to(state.residual)
        sparse = [i for i, lay in enumerate(layouts) if lay.sparse]
        dense = [i for i, lay in enumerate(layouts) if not lay.sparse]

        totals, kept = {}, {}
        for i in sparse:
            (g,) = exchange.zero_nonfinite([grads[i]])
            totals[i] = g + residual[i].reshape(-1)
            keep = num_kept_entries(layouts[i].size, density)
            kept[i] = row_indices(pack(select(totals[i][None], keep)), keep)[0]
        sent = [totals[i][kept[i]] for i in sparse]

        dense_means, control = all_reduce_mean([grads[i] for i in dense], gradients.control, axis_name)
        sums = _all_gather_and_densify(list(totals.values()), list(kept.values()), sent, axis_name)
        sparse_means = [x / collectives.axis_size(axis_name) for x in sums]
        by_leaf = dict(zip(dense + sparse, dense_means + sparse_means, strict=True))
        means = [by_leaf[i] for i in range(len(layouts))]
        means, stats, ok = exchange.clip_average(means, control, state.stats, gradients.parts)

        new_residual = list(residual)
        for i in sparse:
            unsent = totals[i].at[kept[i]].set(0.0)
            new_residual[i] = jnp.where(ok, unsent, residual[i].reshape(-1)).reshape(residual[i].shape)
        means = [g.reshape(lay.shape) for g, lay in zip(means, layouts, strict=True)]
        return gradients.updates(means, params), TopKState(treedef.unflatten(new_residual), stats)

    return auto_shard_map(optax.GradientTransformationExtraArgs(init, update), axis_name)


def _all_gather_and_densify(
    like: list[jax.Array], indices: list[jax.Array], values: list[jax.Array], axis_name: AxisName
) -> list[jax.Array]:
    """All-gathers each leaf's values and flat indices in one collective, and returns dense sums shaped as `like`."""
    if not like:
        return []
    words = jnp.concatenate([lax.bitcast_convert_type(x, jnp.uint32) for x in [*values, *indices]])
    messages = collectives.all_gather(words, axis_name)
    leaf_ends = list(itertools.accumulate(i.size for i in indices))[:-1]

    def add_worker(sums: list[jax.Array], message: jax.Array) -> tuple[list[jax.Array], None]:
        value_words, index_words = jnp.split(message, 2)
        sent_values = jnp.split(lax.bitcast_convert_type(value_words, jnp.float32), leaf_ends)
        sent_indices = jnp.split(lax.bitcast_convert_type(index_words, jnp.int32), leaf_ends)
        leaves = zip(sums, sent_indices, sent_values, strict=True)
        return [x.at[i].add(v, unique_indices=True, mode="promise_in_bounds") for x, i, v in leaves], None

    # Worker after worker: on a GPU a scatter that meets an entry twice adds in any order, and the replicas would drift.
    return lax.scan(add_worker, [jnp.zeros(x.shape, x.dtype) for x in like], messages)[0]


def topk(
    learning_rate: optax.ScalarOrSchedule,
    density: float | None = None,
    *,
    optimizer: Literal["adamw", "adams"] = "adamw",
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    bias_correction: BiasCorrection = "both",
    axis_name: AxisName = None,
    block_size: int | None = None,
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> optax.GradientTransformationExtraArgs:
    """Builds AdamW or AdamS on per-leaf top-k gradients with error feedback.

    See `topk_gradients` for `density`, `block_size` and what is communicated; the other arguments mean what they do in
    `scape`. State: 4 bytes per parameter and worker in addition to the optimizer's.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.topk(1e-3, density=0.1, optimizer="adams")
      >>> state = tx.init({"w": jnp.ones((64, 128))})
    """
    check_one_of("optimizer", optimizer, ("adamw", "adams"))
    check_hyperparameters(b1, b2, eps)
    b1, b2 = clamp_decay(b1), clamp_decay(b2)
    if optimizer == "adamw":
        moments = optax.scale_by_adam(b1, b2, usable_eps(eps))
    else:
        moments = scale_by_adams(b1, b2, eps, bias_correction)
    exchange = topk_gradients(density, axis_name, clip_norm, skip_nonfinite, block_size, skip_spike)
    rule = upcast_float16(optax.chain(exchange, moments))
    tx = make_optimizer(rule, learning_rate, weight_decay, weight_decay_mask)
    sizes: dict[str, Any] = {
        "density": DENSITY if density is None else density,
        "block_size": block_size or BLOCK_SIZE,
    }
    return auto_shard_map(tx, axis_name, learning_rate, wire=functools.partial(sent_bytes, **sizes))


def sent_bytes(
    params: Params,
    num_workers: int,
    step: int | None = None,
    density: float = DENSITY,
    block_size: int = BLOCK_SIZE,
    **_: Any,
) -> WireBytes:
    check_density(density)
    layouts = leaf_layouts(params, density=density, block_size=block_size)[0]
    kept = sum(num_kept_entries(lay.size, density) for lay in layouts if lay.sparse)
    dense = sum(lay.size for lay in layouts if not lay.sparse)
    return all_gather_method_bytes(params, num_workers, kept + dense, dense * 4, gathered=kept * 8)


TOPK_ADAMW = Method(
    summary="AdamW on top-k gradients with error feedback",
    build=functools.partial(topk, optimizer="adamw"),
    settings=("density", "b1", "b2", "eps", "bias_correction", "block_size"),
    sent_bytes=sent_bytes,
    state_bytes=12,
    replicated_bytes=8,
    update_bytes=28,
    density=DENSITY,
)
TOPK_ADAMS = dataclasses.replace(
    TOPK_ADAMW,
    summary="the same with AdamS",
    build=functools.partial(topk, optimizer="adams"),
    state_bytes=8,
    replicated_bytes=4,
    update_bytes=20,
)
