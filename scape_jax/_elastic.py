"""Converts a state to another number of workers, without losing what waits to be sent.

What SCAPE (arXiv 2607.01678) sends next of the residuals e^1 .. e^W is their mean over the workers, so the mean must not
change. From W to W' workers:

    W' > W    e^n as it was for n <= W; the new ones start at mean_n e
    W' < W    e^n + (mean of all W - mean of the first W') for n <= W'

On the mask all workers hold the same first moment, and keep it. The rows of the next mask go to their new owners, as does
the momentum of `onebit`. The momenta of `distributed_lion` keep their mean, as residuals do.
"""

import math
from typing import Any, Literal

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels.bits import unpack
from pallas_kernels.workers.resized import resized
from pallas_kernels.workers.trees import named_leaves
from scape_jax._boxes import unboxed
from scape_jax._checks import check_one_of, check_whole_number
from scape_jax._demo import DemoState
from scape_jax._distributed_lion import DistributedLionState
from scape_jax._layout import BLOCK_SIZE
from scape_jax._onebit import LingeringOneBitState, OneBitState
from scape_jax._scape_state import ScaleByScapeState, ShardedScapeState
from scape_jax._sparseloco import SparseLoCoState
from scape_jax._topk import TopKState


def resize_workers(
    opt_state: Any,
    num_workers: int,
    *,
    block_size: int | Literal["leaf"] = BLOCK_SIZE,
    selection: Literal["block", "leaf"] = "block",  # see ScapeOptions
) -> Any:
    """The optimizer state of W workers, converted for `num_workers`.

    It communicates nothing by itself; arrays that lie on several devices are gathered as their shardings ask.

    Args:
      opt_state: an optax state of any nesting, global: fields that differ between workers have a leading axis W.
      num_workers: W', at least 1.
      block_size: as given to `scape`.

    Returns:
      The same tree, with an axis W' in place of W. `mean_n e` of each entry is the old one up to rounding.

    Raises:
      ValueError: num_workers is below 1, the state is from inside a round or one worker's part, or block_size is "leaf" and
        W' differs from W, on which those rows depend.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.topk(1e-3, 0.5, block_size=32)  # one worker
      >>> state = tx.init({"w": jnp.ones((8, 8))})
      >>> [x.shape for x in jax.tree.leaves(scape_jax.resize_workers(state, 4)) if x.ndim > 2]
      [(4, 8, 8)]
    """
    check_whole_number("num_workers", num_workers, 1, "One worker is an axis of size 1.")
    check_one_of("selection", selection, ("block", "leaf"))
    rows = None if "leaf" in (selection, block_size) else int(block_size)
    with_residual = TopKState | DemoState | SparseLoCoState
    in_bits = OneBitState | LingeringOneBitState
    kinds = with_residual | ScaleByScapeState | ShardedScapeState | in_bits | DistributedLionState

    def resize(node: Any) -> Any:
        if not isinstance(node, kinds):
            return node
        _check_global(node)
        if isinstance(node, ScaleByScapeState | ShardedScapeState):
            return _scape(node, num_workers, rows)
        if isinstance(node, in_bits):
            return _onebit(node, num_workers)
        if isinstance(node, DistributedLionState):
            return node._replace(momentum=jax.tree.map(lambda x: resized(x, num_workers), node.momentum))
        if isinstance(node, SparseLoCoState):
            node = node._replace(m=_moments(node.m, num_workers), v=_moments(node.v, num_workers))
        return node._replace(residual=jax.tree.map(lambda x: resized(x, num_workers), node.residual))

    resized_state = jax.tree.map(resize, unboxed(opt_state), is_leaf=lambda x: isinstance(x, kinds))
    return jax.tree.structure(opt_state).unflatten(jax.tree.leaves(resized_state))


def _check_global(node: Any) -> None:
    """Raises ValueError unless it is the state of all workers of a step."""
    if np.ndim(node.stats.skipped):
        raise ValueError(
            f"opt_state must be that of a step, got a {type(node).__name__} from inside a round, with an axis of its "
            "workers before all others. gasloc_jax.Round.resize converts the state of a round."
        )
    own = named_leaves({name: getattr(node, name) for name in node.per_worker})
    counts = {name: x.shape[0] if np.ndim(x) else 0 for name, x in own}
    if 0 in counts.values() or len(set(counts.values())) > 1:
        raise ValueError(
            f"opt_state must be that of all workers, got a {type(node).__name__} whose {next(iter(counts))!r} has no axis "
            "of workers. Pass the state as init of make_train_step made it, not one worker's part."
        )


def _moments(moments: Any, num_workers: int) -> Any:
    """Workers keep their own, new ones start at the mean. Corrected like residuals, v could become negative."""
    return jax.tree.map(lambda x: resized(x, max(num_workers, x.shape[0]))[:num_workers], moments)


def _redistributed(own: jax.Array, size: int, num_workers: int) -> jax.Array:
    """The parts of W owners, one after the other, as parts of W' owners: (W, ...) -> (W', size).

    Filling at the end is added or cut off.
    """
    flat = own.reshape(-1)[: size * num_workers]
    return jnp.pad(flat, (0, size * num_workers - flat.size)).reshape(num_workers, size)


def _onebit(state: Any, num_workers: int) -> Any:
    if isinstance(state, LingeringOneBitState):  # what moves for one worker moves on all
        state = state._replace(steps_left=jnp.tile(state.steps_left.max(axis=0), (num_workers, 1)))
    row = state.momentum.shape[2]
    rows = sum(x.shape[1] // row for x in jax.tree.leaves(state.residual))
    owned_rows = max(1, math.ceil(rows / num_workers))
    momentum = _redistributed(state.momentum, owned_rows * row, num_workers)
    return state._replace(
        residual=jax.tree.map(lambda x: resized(x, num_workers), state.residual),
        momentum=momentum.reshape(num_workers, owned_rows, row),
    )


def _scape(state: Any, num_workers: int, block_size: int | None) -> Any:
    """block_size: None if each owner has one row of a leaf, which depends on the number of workers."""
    leaves, treedef = jax.tree.flatten(state.h)
    masks = treedef.flatten_up_to(state.mask)
    owners_hold_m = isinstance(state, ShardedScapeState)

    def buffer(h: jax.Array, mask: jax.Array | None) -> jax.Array:
        if mask is None:  # a dense leaf: m alone
            return jnp.broadcast_to(h[:1], (num_workers, *h.shape[1:]))
        if owners_hold_m:
            return resized(h, num_workers)
        has_m = unpack(mask, h[0].size).reshape(h.shape[1:])
        return jnp.where(has_m, h[:1], resized(jnp.where(has_m, 0.0, h), num_workers))

    def parts(tree: Any, unit: int = 1) -> Any:
        """Parts of the old owners, with an element for each `unit` entries, as those of the new ones."""
        pairs = zip(treedef.flatten_up_to(tree), leaves, strict=True)
        return treedef.unflatten([None if x is None else part(x, h[0].size, unit) for x, h in pairs])

    def part(own: jax.Array, size: int, unit: int) -> jax.Array:
        if num_workers == own.shape[0]:
            return own
        if block_size is None:
            raise ValueError(
                f"the workers must be as many as before, {own.shape[0]}, with block_size='leaf', got {num_workers}: rows "
                "depend on their number. Continue with as many, or start from the parameters alone."
            )
        owned_rows = math.ceil(math.ceil(size / block_size) / num_workers)
        return _redistributed(own, owned_rows * (block_size // unit), num_workers)

    state = state._replace(
        h=treedef.unflatten([buffer(h, mask) for h, mask in zip(leaves, masks, strict=True)]),
        next_mask=parts(state.next_mask, unit=32),
    )
    if not owners_hold_m:
        return state
    age = None if state.age is None else parts(state.age)
    state = state._replace(moment=parts(state.moment), master=parts(state.master), age=age)
    if state.second is None:
        return state
    second = [
        jnp.broadcast_to(v[:1], (num_workers, *v.shape[1:])) if mask is None else part(v, h[0].size, 1)
        for v, mask, h in zip(treedef.flatten_up_to(state.second), masks, leaves, strict=True)
    ]
    return state._replace(second=treedef.unflatten(second))
