"""Computes metrics about masks and residuals from SCAPE's state, on demand."""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.mesh.replica import Parts
from _scape_common.typing import OptState
from pallas_kernels.bits import popcount, unpack
from scape_jax._core import collectives
from scape_jax._core.exchange import communicating_states
from scape_jax._core.varying import AxisName
from scape_jax._scape.state import SCAPE_STATES


def telemetry(
    opt_state: OptState, axis_name: AxisName = None, parts: Parts | None = None
) -> dict[str, jax.Array]:
    """Returns the last step's metrics from an optax state that holds a SCAPE state. It runs inside `shard_map`.

    Communicates a few scalars. `parts`: as given to `update`, if a worker spans several devices.

    Returns:
      float32 scalars, {} without a SCAPE state:
      density: fraction of all entries exchanged in the last step.
      mask_overlap: fraction of the next mask that was in the last one, over sparse leaves.
      residual_norm: sqrt of the mean over workers of |e^n|^2; if sharded, without what earlier moments left behind.
      kept_norm: |m| over the entries exchanged.
      max_age: steps since the entry that waited longest was sent (if the rule counts that; saturates at 255).
    """
    states: list[Any] = [s for s in communicating_states(opt_state) if isinstance(s, SCAPE_STATES)]
    if not states:
        return {}
    num_workers = collectives.axis_size(axis_name)
    worker = collectives.worker_index(axis_name)
    # Sums over all entries, of replicated and of per-worker quantities.
    replicated, local = jnp.zeros((3,), jnp.float32), jnp.zeros((4,), jnp.float32)
    ages: list[jax.Array] = []
    for state in states:
        h, treedef = jax.tree.flatten(state.h)
        per_leaf = treedef.flatten_up_to
        moments = per_leaf(state.moment) if hasattr(state, "moment") else [None] * len(h)
        shard = (worker + state.rotation) % num_workers if hasattr(state, "rotation") else worker
        fields = zip(h, per_leaf(state.mask), per_leaf(state.next_mask), moments, strict=True)
        for index, leaf in enumerate(fields):
            copies = 1 if parts is None else parts.copies[index]
            replicated_sums, local_sums = _leaf_sums(*leaf, worker, shard, num_workers)
            replicated += jnp.stack([jnp.asarray(x, jnp.float32) for x in replicated_sums]) / copies
            local += jnp.stack([jnp.asarray(x, jnp.float32) for x in local_sums]) / copies
        ages += [jnp.max(a) for a in jax.tree.leaves(state.age)]
    if num_workers > 1:
        local = collectives.all_reduce_sum(local, axis_name)
    if parts is not None:
        replicated, local = lax.psum((replicated, local), parts.axes)
    size, sent, kept_squares = replicated
    residual_squares, overlap, selected, sharded_squares = local
    metrics = {
        "density": sent / jnp.maximum(size, 1.0),
        "mask_overlap": overlap / jnp.maximum(selected, 1.0),
        "residual_norm": jnp.sqrt(residual_squares / num_workers),
        "kept_norm": jnp.sqrt(kept_squares + sharded_squares),
    }
    if ages:
        oldest = jnp.max(jnp.stack(ages)).astype(jnp.float32)
        metrics["max_age"] = oldest if parts is None else lax.pmax(oldest, parts.axes)
    return metrics


def _leaf_sums(
    h: jax.Array,
    mask: Any,
    next_mask: Any,
    moment: Any,
    worker: jax.Array,
    shard: jax.Array,
    num_workers: int,
) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
    """Returns one leaf's replicated and per-worker sums, from which the telemetry is computed.

    The first are (entries, entries sent, squares of those). The second are (squares of the residual, overlap of the next
    mask with the last, entries of the next mask, squares of the sharded moments). `next_mask` has the rows of `shard`.
    """
    x = h.reshape(-1)
    if mask is None:
        return (x.size, x.size, jnp.sum(jnp.square(x))), (0, 0, 0, 0)
    kept, next_words = unpack(mask, x.size), next_mask.reshape(-1)
    padded = jnp.pad(mask, (0, max(0, next_words.size * num_workers - mask.size)))
    owned, last_words = (
        lax.dynamic_slice(padded, (n * next_words.size,), (next_words.size,)) for n in (worker, shard)
    )
    moment_squares = 0.0
    if moment is not None:
        moment_squares = jnp.sum(jnp.where(unpack(owned, moment.size), jnp.square(moment[0]), 0.0))
    replicated = x.size, popcount(mask), jnp.sum(jnp.where(kept, jnp.square(x), 0.0))
    residual = jnp.sum(jnp.where(kept, 0.0, jnp.square(x)))
    return replicated, (residual, popcount(next_words & last_words), popcount(next_words), moment_squares)
