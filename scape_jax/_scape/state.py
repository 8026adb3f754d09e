"""Defines and initializes SCAPE's replicated and sharded optimizer states.

Moment and residual never overlap: m_t is 0 off the mask M_{t-1}, and e_t is 0 on it. So one buffer h holds both.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from _scape_common.typing import Params
from scape_jax._core import collectives
from scape_jax._core.exchange import StepStats
from scape_jax._core.layout import LeafLayout, goes_by_name, warn_if_dense_by_name
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.resize import convert_scape_state, resize_scape_state
from scape_jax._scape.selection import owned_shard


class ScaleByScapeState(NamedTuple):
    """Holds the state of `scale_by_scape`, for one worker (local) or W workers (global).

    Attributes:
      count: int32 (), steps taken; skipped ones do not count.
      h: like the parameters with a leading worker axis, float32 (W, *shape): m_t on `mask`, the residual off it.
      mask: like the parameters, uint32 (ceil(N/32),): M of the last step, packed; None for a dense leaf.
      next_mask: like the parameters, uint32 (W, words of the owned rows): the next M in a worker's own rows.
      age: like the parameters, uint8 (*shape,), steps since an entry was last sent; None if staleness_power is 0.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    h: Any
    mask: Any
    next_mask: Any
    age: Any
    stats: StepStats

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        return resize_scape_state(self, num_workers, block_size, owners_hold_m=False)

    def _convert(self, like: Any) -> Any:
        return convert_scape_state(self, like)


# These fields differ between workers, and have a leading worker axis.
ScaleByScapeState.per_worker = ("h", "next_mask")  # type: ignore[attr-defined]


class ShardedScapeState(NamedTuple):
    """Holds SCAPE's state with moments sharded over the workers, as for `sharded` or a replay rule.

    A shard holds the rows of a leaf that a worker owns, flattened and padded.

    Attributes:
      count: int32 (), steps taken; skipped ones do not count.
      h: like the parameters, float32 (W, *shape): the residual, 0 on `mask`; m_t of a dense leaf.
      mask: like the parameters, uint32 (ceil(N/32),): M of the last step, packed. None for a dense leaf, as the next four.
      next_mask: uint32 (W, words of a shard): the next M in a worker's own rows.
      moment: float32 (W, shard): the moment, of a waiting entry too; with rule "paper" what it left behind there.
      master: float32 (W, shard): phi; None if all workers have the parameters themselves.
      age: uint8 (W, shard), steps since an entry was last sent; None if the rule does not use it.
      second: float32 (W, shard), of a dense leaf (W, *shape): the second moment; None unless the rule is "replay_adam".
      scale: float32 (), s; 1 without masters.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    h: Any
    mask: Any
    next_mask: Any
    moment: Any
    master: Any
    age: Any
    second: Any
    scale: jax.Array
    stats: StepStats

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        return resize_scape_state(self, num_workers, block_size, owners_hold_m=True)

    def _convert(self, like: Any) -> Any:
        return convert_scape_state(self, like)


ShardedScapeState.per_worker = ("h", "next_mask", "moment", "master", "age", "second")  # type: ignore[attr-defined]


class CompensatedState(NamedTuple):
    """Extends `ScaleByScapeState` for rule="compensated". Another field there would keep stored states from restoring.

    Attributes:
      rotation: int32 (), worker n holds the rows of `next_mask` in shard (n + rotation) mod W.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    h: Any
    mask: Any
    next_mask: Any
    age: Any
    stats: StepStats
    rotation: jax.Array

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        return resize_scape_state(self, num_workers, block_size, owners_hold_m=False)

    def _convert(self, like: Any) -> Any:
        return convert_scape_state(self, like)


class ShardedCompensatedState(NamedTuple):
    """Extends `ShardedScapeState` in the same way. Only `next_mask` rotates; moments and masters keep their owners."""

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    h: Any
    mask: Any
    next_mask: Any
    moment: Any
    master: Any
    age: Any
    second: Any
    scale: jax.Array
    stats: StepStats
    rotation: jax.Array

    def _resize(self, num_workers: int, block_size: int | None) -> Any:
        return resize_scape_state(self, num_workers, block_size, owners_hold_m=True)

    def _convert(self, like: Any) -> Any:
        return convert_scape_state(self, like)


CompensatedState.per_worker = ScaleByScapeState.per_worker  # type: ignore[attr-defined]
ShardedCompensatedState.per_worker = ShardedScapeState.per_worker  # type: ignore[attr-defined]
SCAPE_STATES = ScaleByScapeState, ShardedScapeState, CompensatedState, ShardedCompensatedState


def init(opts: ScapeOptions, params: Params) -> Any:
    """Initializes one worker's SCAPE state. With sharded=True, the master weights start from `params`."""
    layouts, treedef = opts.layouts(params)
    if opts.density < 1 and (opts.shards_moments or goes_by_name(params)):
        warn_if_dense_by_name("scape", params, opts.dense)
    worker = collectives.worker_index(opts.axis_name)

    def map_leaves(make: Callable[[LeafLayout, jax.Array], Any], sparse_only: bool = True) -> Any:
        leaves = zip(layouts, jax.tree.leaves(params), strict=True)
        return treedef.unflatten(
            [make(lay, x) if lay.sparse or not sparse_only else None for lay, x in leaves]
        )

    def zeros(
        shape: Callable[[LeafLayout], tuple[int, ...]], dtype: DTypeLike, sparse_only: bool = True
    ) -> Any:
        return map_leaves(lambda lay, _: jnp.zeros(shape(lay), dtype), sparse_only)

    def shard_shape(lay: LeafLayout) -> tuple[int, ...]:
        return (1, lay.owned_entries) if lay.sparse else (1, *lay.shape)

    def master(lay: LeafLayout, x: jax.Array) -> jax.Array:
        return owned_shard(x.astype(jnp.float32), lay, worker)[None]

    common: dict[str, Any] = {
        "count": jnp.zeros((), jnp.int32),
        "h": zeros(lambda lay: (1, *lay.shape), jnp.float32, sparse_only=False),
        "mask": zeros(lambda lay: (lay.mask_words,), jnp.uint32),
        "next_mask": zeros(lambda lay: (1, lay.owned_rows * lay.row_words), jnp.uint32),
        "stats": opts.init_stats(),
    }
    replicated: Any = CompensatedState if opts.compensates else ScaleByScapeState
    sharded: Any = ShardedCompensatedState if opts.compensates else ShardedScapeState
    if opts.compensates:
        common["rotation"] = jnp.zeros((), jnp.int32)
    if not opts.shards_moments:
        age = zeros(lambda lay: lay.shape, jnp.uint8) if opts.counts_ages else None
        return replicated(**common, age=age)
    return sharded(
        **common,
        moment=zeros(shard_shape, jnp.float32),
        master=map_leaves(master if opts.sharded else lambda *_: None),
        age=zeros(shard_shape, jnp.uint8) if opts.counts_ages else None,
        second=zeros(shard_shape, jnp.float32, sparse_only=False) if opts.rule == "replay_adam" else None,
        scale=jnp.ones((), jnp.float32),
    )
