"""Applies an exchange's updates to sharded master weights, and all-gathers the new values of the working copy.

With `sharded=True` only the master weights are sharded. A worker's residual has room for the whole moment anyway.
An exchange updates one entry in each window of consecutive ones. `old_scale` is the accumulated weight decay factor.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.shared_code import split
from scape_jax._core import collectives
from scape_jax._core.layout import LeafLayout
from scape_jax._scape.decay_factor import follow_copy
from scape_jax._scape.options import ScapeOptions


class Weights(NamedTuple):
    """Holds one sparse leaf's parameters, both flat."""

    copy: jax.Array  # the working copy
    master: jax.Array  # float32, this worker's shard
    rate: jax.Array  # float32 (), by which an update is multiplied


def count_owned_windows(layout: LeafLayout, length: int) -> int:
    """Returns the most windows that reach into one worker's shard of the master weights."""
    return min(layout.owned_entries, layout.size) // length + 2


def update_weights(
    opts: ScapeOptions,
    layouts: list[LeafLayout],
    weights: list[Weights],
    positions: list[jax.Array],
    updates: list[jax.Array],
    old_scale: jax.Array,
) -> list[Weights]:
    """Updates the entries at `positions`, one in each window, and all-gathers their new values into the working copies.

    Positions beyond a leaf's end are ignored.
    """
    leaves = zip(layouts, weights, positions, updates, strict=True)
    masters, messages = zip(*(_step_shard(opts, old_scale, *leaf) for leaf in leaves), strict=True)
    gathered = collectives.all_gather(jnp.concatenate(messages), opts.axis_name)
    received = split(gathered, [x.size for x in messages], axis=1)
    results = []
    for layout, old, at, master, values in zip(layouts, weights, positions, masters, received, strict=True):
        # A window's new value is in the message of its entry's owner, which begins at that owner's first window.
        owner = jnp.minimum(at, layout.size - 1) // layout.owned_entries
        column = jnp.arange(at.size) - _first_window(layout, opts.window, owner)
        copy = old.copy.at[at].set(values.at[owner, column].get(mode="clip"), mode="drop")
        results.append(old._replace(copy=copy, master=master))
    return results


def _first_window(layout: LeafLayout, length: int, owner: Any) -> Any:
    return owner * layout.owned_entries // length


def _step_shard(
    opts: ScapeOptions, old_scale: jax.Array, layout: LeafLayout, old: Weights, at: jax.Array, u: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Updates this worker's master shard, and returns it with the new working-copy value of each window that overlaps it."""
    worker, count = collectives.worker_index(opts.axis_name), count_owned_windows(layout, opts.window)
    first = _first_window(layout, opts.window, worker)
    at = lax.dynamic_slice_in_dim(jnp.pad(at, (0, count), constant_values=layout.size), first, count)
    u = lax.dynamic_slice_in_dim(jnp.pad(u, (0, count)), first, count)
    # Positions outside this worker's shard end up past its end, where writes are dropped.
    local = at - worker * layout.owned_entries
    local = jnp.where((local >= 0) & (at < layout.size), local, layout.owned_entries)
    phi = follow_copy(old.master.at[local].get(mode="clip"), old.copy.at[at].get(mode="clip"), old_scale)
    phi -= old.rate * u
    return old.master.at[local].set(phi, mode="drop"), phi.astype(old.copy.dtype)
