"""Defines and initializes SCAPE's replicated and sharded optimizer states.

Moment and residual never overlap: m_t is 0 off the mask M_{t-1}, and e_t is 0 on it. So one buffer h holds both.
"""

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike

from _scape_common.arrays.trees import named_leaves
from _scape_common.typing import Params
from scape_jax._core import collectives
from scape_jax._core.exchange import StepStats
from scape_jax._core.layout import LeafLayout, owned_shard, warn_if_dense_by_name
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.resize import convert_scape_state, resize_scape_state


class ScaleByScapeState(NamedTuple):
    """Holds the state of SCAPE's published rule, for one worker (local) or W workers (global).

    Attributes:
      count: int32 (), steps taken; skipped ones do not count.
      h: like the parameters with a leading worker axis, float32 (W, *shape): m_t on `mask`, the residual off it.
      mask: like the parameters, uint32 (ceil(N/32),): M of the last step, packed; None for a dense leaf.
      next_mask: like the parameters, uint32 (W, words of the owned rows): the next M in a worker's own rows.
      age: None. Stored states have this field.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    h: Any
    mask: Any
    next_mask: Any
    age: Any
    stats: StepStats

    per_worker = ("h", "next_mask")  # type: ignore[misc]  # these differ between workers, and have their axis
    _resize, _convert = resize_scape_state, convert_scape_state  # type: ignore[misc]


class ShardedScapeState(NamedTuple):
    """Holds the state of the published rule with `sharded`.

    A shard holds the rows of a leaf that a worker owns, flattened and padded.

    Attributes:
      count: int32 (), steps taken; skipped ones do not count.
      h: like the parameters, float32 (W, *shape): the residual, 0 on `mask`; m_t of a dense leaf.
      mask: like the parameters, uint32 (ceil(N/32),): M of the last step, packed. None for a dense leaf, as the next three.
      next_mask: uint32 (W, words of a shard): the next M in a worker's own rows.
      moment: float32 (W, shard): m_t on `mask`, and off it what the moment left behind.
      master: float32 (W, shard): the parameters phi of `sharded.py`.
      age, second: None. Stored states have these fields.
      scale: float32 (), s of `sharded.py`.
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]
    h: Any
    mask: Any
    next_mask: Any
    moment: Any
    master: Any
    age: Any
    second: Any
    scale: jax.Array
    stats: StepStats

    per_worker = ("h", "next_mask", "moment", "master")  # type: ignore[misc]
    _resize, _convert = resize_scape_state, convert_scape_state  # type: ignore[misc]


def _sparse_residuals(state: Any) -> dict[str, jax.Array]:
    """Returns h of the sparse leaves by their names, for the look-ahead. Where it holds m_t, no step is pending."""
    ages = dict(named_leaves(state.age))
    return {name: h for name, h in named_leaves(state.h) if name in ages}


class CompensatedState(NamedTuple):
    """Holds the state of the compensated rule. Its shapes do not depend on the density.

    Attributes:
      count: int32 (), steps taken; skipped ones do not count.
      h: like the parameters with a leading worker axis, float32 (W, *shape): m_t where `age` is 0, and else the residual.
      mask: like the parameters, uint32 (ceil(N/32),): the packed offsets of the entries that are sent next, one for each
        window. None for a dense leaf, as the next two.
      next_mask: not used. Stored states have this field.
      age: like the parameters, uint8: steps since an entry was last sent.
      stats: statistics of the last exchange.
      rotation: int32 (), worker n has last selected in shard (n + rotation) mod W.
    """

    count: jax.Array  # type: ignore[assignment]
    h: Any
    mask: Any
    next_mask: Any
    age: Any
    stats: StepStats
    rotation: jax.Array

    per_worker = ("h", "next_mask")  # type: ignore[misc]
    _resize, _convert = resize_scape_state, convert_scape_state  # type: ignore[misc]
    _residuals = _sparse_residuals  # type: ignore[misc]


class CompensatedMasterState(NamedTuple):
    """Holds the fields that `CompensatedState` uses, and for `sharded` the `master` and `scale` of `ShardedScapeState`."""

    count: jax.Array  # type: ignore[assignment]
    h: Any
    mask: Any
    master: Any
    age: Any
    scale: jax.Array
    stats: StepStats
    rotation: jax.Array

    per_worker = ("h", "master")  # type: ignore[misc]
    _resize, _convert = resize_scape_state, convert_scape_state  # type: ignore[misc]
    _residuals = _sparse_residuals  # type: ignore[misc]


SCAPE_STATES = ScaleByScapeState, ShardedScapeState, CompensatedState, CompensatedMasterState


def init(opts: ScapeOptions, params: Params) -> Any:
    """Initializes one worker's SCAPE state. With sharded=True, the master weights start from `params`."""
    layouts, treedef = opts.layouts(params)
    if opts.density < 1 and opts.goes_by_name(params):
        warn_if_dense_by_name("scape", params, opts.dense)

    def for_sparse(make: Callable[[LeafLayout, jax.Array], Any]) -> Any:
        leaves = zip(layouts, jax.tree.leaves(params), strict=True)
        return treedef.unflatten([make(lay, x) if lay.sparse else None for lay, x in leaves])

    def zeros(shape: Callable[[LeafLayout], tuple[int, ...]], dtype: DTypeLike) -> Any:
        return for_sparse(lambda lay, _: jnp.zeros(shape(lay), dtype))

    def master(lay: LeafLayout, x: jax.Array) -> jax.Array:
        return owned_shard(x.astype(jnp.float32), lay, collectives.worker_index(opts.axis_name))[None]

    makers: dict[str, Callable[[], Any]] = {
        "count": lambda: jnp.zeros((), jnp.int32),
        "h": lambda: treedef.unflatten([jnp.zeros((1, *lay.shape), jnp.float32) for lay in layouts]),
        "mask": lambda: zeros(lambda lay: (lay.mask_words,), jnp.uint32),
        "next_mask": lambda: zeros(lambda lay: (1, lay.owned_rows * lay.row_words), jnp.uint32),
        "moment": lambda: zeros(lambda lay: (1, lay.owned_entries), jnp.float32),
        "master": lambda: for_sparse(master),
        "age": lambda: zeros(lambda lay: lay.shape, jnp.uint8) if opts.compensates else None,
        "second": lambda: None,
        "scale": lambda: jnp.ones((), jnp.float32),
        "stats": opts.init_stats,
        "rotation": lambda: jnp.zeros((), jnp.int32),
    }
    state_type: Any = ShardedScapeState if opts.sharded else ScaleByScapeState
    if opts.compensates:
        state_type = CompensatedMasterState if opts.sharded else CompensatedState
    return state_type(*(makers[name]() for name in state_type._fields))
