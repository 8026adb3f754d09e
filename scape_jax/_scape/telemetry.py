"""Figures about masks and residuals from SCAPE's state, computed on demand only."""

from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels.bits import popcount, unpack
from pallas_kernels.workers._mesh.replica import Parts
from scape_jax._core import collectives
from scape_jax._core.exchange import communicating_states
from scape_jax._core.worker_types import AxisName
from scape_jax._scape.state import ScaleByScapeState, ShardedScapeState


def telemetry(opt_state: Any, axis_name: AxisName = None, parts: Parts | None = None) -> dict[str, jax.Array]:
    """Metrics of the last step, from an optax state that holds a SCAPE state; runs inside shard_map as `update` does.

    Communicates a few scalars. `parts`: as given to `update`, if a worker spans several devices.

    Returns:
      float32 scalars, {} without a SCAPE state:
      density: fraction of all entries exchanged in the last step.
      mask_overlap: fraction of the next mask that was in the last one, over sparse leaves.
      residual_norm: sqrt of the mean over workers of |e^n|^2; if sharded, without what earlier moments left behind.
      kept_norm: |m| over the entries exchanged.
      max_age: steps since the entry that waited longest was sent (only with staleness_power > 0; saturates at 255).
    """
    kinds = ScaleByScapeState | ShardedScapeState
    states = [s for s in communicating_states(opt_state) if isinstance(s, kinds)]
    if not states:
        return {}
    num_workers = collectives.axis_size(axis_name)
    worker = collectives.worker_index(axis_name)
    # Sums over all entries, of what is equal on all workers and of what is each worker's own.
    alike, own = jnp.zeros((3,), jnp.float32), jnp.zeros((4,), jnp.float32)
    ages: list[jax.Array] = []
    for state in states:
        h, treedef = jax.tree.flatten(state.h)
        up = treedef.flatten_up_to
        moments = up(state.moment) if isinstance(state, ShardedScapeState) else [None] * len(h)
        fields = zip(h, up(state.mask), up(state.next_mask), moments, strict=True)
        for number, leaf in enumerate(fields):
            copies = 1 if parts is None else parts.copies[number]
            of_all, of_worker = _sums(*leaf, worker, num_workers)
            alike += jnp.stack([jnp.asarray(x, jnp.float32) for x in of_all]) / copies
            own += jnp.stack([jnp.asarray(x, jnp.float32) for x in of_worker]) / copies
        ages += [jnp.max(a) for a in jax.tree.leaves(state.age)]
    if num_workers > 1:
        own = collectives.all_sum(own, axis_name)
    if parts is not None:
        alike, own = lax.psum((alike, own), parts.axes)
    size, sent, kept_sq = alike
    residual, overlap, selected, owned_sq = own
    figures = {
        "density": sent / jnp.maximum(size, 1.0),
        "mask_overlap": overlap / jnp.maximum(selected, 1.0),
        "residual_norm": jnp.sqrt(residual / num_workers),
        "kept_norm": jnp.sqrt(kept_sq + owned_sq),
    }
    if ages:
        oldest = jnp.max(jnp.stack(ages)).astype(jnp.float32)
        figures["max_age"] = oldest if parts is None else lax.pmax(oldest, parts.axes)
    return figures


def _sums(
    h: jax.Array, mask: Any, next_mask: Any, moment: Any, worker: jax.Array, num_workers: int
) -> tuple[tuple[Any, ...], tuple[Any, ...]]:
    """Two groups of sums for one leaf.

    Equal on all workers: (entries, entries sent, squares of what was sent). This worker's own: (squares of the residual,
    entries of its next mask that were sent, entries of its next mask, squares of moments that only it holds).
    """
    x = h.reshape(-1)
    if mask is None:
        return (x.size, x.size, jnp.sum(jnp.square(x))), (0, 0, 0, 0)
    kept, own = unpack(mask, x.size), next_mask.reshape(-1)
    padded = jnp.pad(mask, (0, max(0, own.size * num_workers - mask.size)))
    owned = lax.dynamic_slice(padded, (worker * own.size,), (own.size,))
    moments = 0.0
    if moment is not None:
        moments = jnp.sum(jnp.where(unpack(owned, moment.size), jnp.square(moment[0]), 0.0))
    common = x.size, popcount(mask), jnp.sum(jnp.where(kept, jnp.square(x), 0.0))
    residual = jnp.sum(jnp.where(kept, 0.0, jnp.square(x)))
    return common, (residual, popcount(own & owned), popcount(own), moments)
