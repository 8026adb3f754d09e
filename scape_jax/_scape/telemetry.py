"""Computes metrics about masks and residuals from SCAPE's state, on demand."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax
from jax.sharding import PartitionSpec

from _scape_common.arrays.trees import named_leaves
from _scape_common.codecs.bits import popcount, unpack
from _scape_common.mesh.axis import AxisName, assume_replicated, axis_tuple
from _scape_common.mesh.replica import Parts, state_specs
from _scape_common.mesh.user_mesh import find_mesh, is_bound
from _scape_common.typing import OptState
from scape_jax._core import collectives
from scape_jax._core.exchange import communicating_states
from scape_jax._core.flax_boxes import unbox
from scape_jax._optax.diagnostics import missing_mesh_error
from scape_jax._optax.placement import Placement
from scape_jax._scape.resize import last_sent
from scape_jax._scape.state import SCAPE_STATES

Metrics = dict[str, jax.Array]


def telemetry(
    opt_state: OptState, axis_name: AxisName = None, parts: Parts | None = None, *, per_leaf: bool = False
) -> dict[str, Any]:
    """Returns the last step's metrics from an optax state that holds a SCAPE state, in or outside `jit` and `shard_map`.

    It communicates a few scalars for each leaf, so all processes must call it.

    Args:
      opt_state: an optax state of any nesting. Of an nnx.Optimizer, pass its `opt_state`.
      axis_name: as given to `scape`.
      parts: inside `shard_map`, as given to `update` if a worker spans several devices.
      per_leaf: return {path of a leaf: its metrics} instead of those of the whole model.

    Returns:
      float32 scalars, {} without a SCAPE state:
      density: fraction of all entries exchanged in the last step.
      mask_overlap: fraction of a mask that the next one has too, over sparse leaves. It is exact after the warm-up.
      residual_norm: sqrt of the mean over workers of |e^n|^2; if moments are sharded, without what they left behind.
      kept_norm: |m| over the entries exchanged.
      max_age: steps since the entry that waited longest was sent, up to 254. The published rule does not count them.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> params, tx = {"w": jnp.ones((64, 128))}, scape_jax.scape(1e-3)
      >>> _, state = tx.update(params, tx.init(params), params)
      >>> float(scape_jax.telemetry(state, per_leaf=True)["w"]["density"])  # the first step sends everything
      1.0
    """
    workers, sums = axis_tuple(axis_name), dict[str, Metrics]()
    for state in communicating_states(unbox(opt_state)):
        if not isinstance(state, SCAPE_STATES):
            continue
        if not workers or is_bound(workers):
            sums |= _sums_by_leaf(axis_name, parts, state)
            continue
        if (mesh := find_mesh(workers, state)) is None:
            raise missing_mesh_error(axis_name)
        placement = Placement.from_leaves(mesh, workers, jax.tree.leaves(state.h), lead=1)
        sums |= _sums_on_mesh(placement, axis_name, state)
    if per_leaf:
        return {name: _to_metrics([x]) for name, x in sums.items()}
    return _to_metrics(list(sums.values())) if sums else {}


@functools.partial(jax.jit, static_argnums=(0, 1))
def _sums_on_mesh(placement: Placement, axis_name: AxisName, state: Any) -> dict[str, Metrics]:
    """Enters `shard_map` with the shards on which the optimizer runs in a user's step."""
    replica = placement.replica(jax.tree.map(lambda h: jax.ShapeDtypeStruct(h.shape[1:], h.dtype), state.h))
    on_device = functools.partial(_sums_by_leaf, axis_name, None if replica is None else replica.parts)
    return placement.shard_map(on_device, (state_specs(state, (), (axis_name,), replica),), PartitionSpec())(
        state
    )


def _sums_by_leaf(axis_name: AxisName, parts: Parts | None, state: Any) -> dict[str, Metrics]:
    """Returns each leaf's sums of `_local_sums` as means over the workers, and its largest age."""
    names, leaves = zip(*named_leaves(state.h), strict=True)
    treedef = jax.tree.structure(state.h)
    fields = {
        name: treedef.flatten_up_to(getattr(state, name))
        for name in ("mask", "next_mask", "age", "moment")
        if getattr(state, name, None) is not None
    }
    rows = []
    for i, (h, is_sent) in enumerate(zip(leaves, last_sent(state), strict=True)):
        buffers = {name: of_leaves[i] for name, of_leaves in fields.items()}
        sums = _local_sums(axis_name, h[0], is_sent, buffers)
        rows.append(jnp.array(list(sums.values()), jnp.float32) / (1 if parts is None else parts.copies[i]))
    # One table, so that all leaves share a collective.
    table = collectives.all_reduce_sum(jnp.stack(rows), axis_name) / collectives.axis_size(axis_name)
    table = table if parts is None else lax.psum(table, parts.axes)
    by_leaf = {name: dict(zip(sums, row, strict=True)) for name, row in zip(names, table, strict=True)}
    if state.age is not None:
        oldest = jnp.array([0 if age is None else age.max() for age in fields["age"]], jnp.float32)
        oldest = assume_replicated(oldest if parts is None else lax.pmax(oldest, parts.axes), axis_name)
        by_leaf = {name: x | {"max_age": age} for (name, x), age in zip(by_leaf.items(), oldest, strict=True)}
    return by_leaf


def _local_sums(axis_name: AxisName, h: jax.Array, is_sent: Any, buffers: dict[str, Any]) -> dict[str, Any]:
    """Returns a leaf's counts of entries and sums of squares on this worker, which the caller averages over the workers.

    `h` holds the moment where `is_sent`, and residuals elsewhere. `buffers` has the leaf's other fields of the state.
    """
    sent = jnp.sum(jnp.broadcast_to(is_sent, h.shape))
    kept_squares = jnp.sum(jnp.where(is_sent, jnp.square(h), 0.0))
    in_both = selected = 0  # entries of both of two consecutive masks, and of the later one
    if buffers.get("age") is not None:  # the compensated rule
        # An age of 1 marks an entry of the last mask but one that the last one lacks.
        in_both, selected = jnp.maximum(sent - jnp.sum(buffers["age"] == 1), 0), sent
    elif buffers["mask"] is not None:
        # Under the published rule, a worker has only its shard of the next mask.
        workers, next_words = collectives.axis_size(axis_name), buffers["next_mask"][0]
        padded = jnp.pad(buffers["mask"], (0, workers * next_words.size - buffers["mask"].size))
        owned = padded.reshape(workers, -1)[collectives.worker_index(axis_name)]
        in_both, selected = popcount(next_words & owned), popcount(next_words)
        if (moment := buffers.get("moment")) is not None:
            # The moment is sharded too. The factor makes the workers' mean a sum over the shards.
            is_kept = unpack(owned, moment.size)
            kept_squares += workers * jnp.sum(jnp.where(is_kept, jnp.square(moment[0]), 0.0))
    return {
        "entries": float(h.size),
        "sent": sent,
        "kept_squares": kept_squares,
        "residual_squares": jnp.sum(jnp.where(is_sent, 0.0, jnp.square(h))),
        "in_both": in_both,
        "selected": selected,
    }


def _to_metrics(leaves: list[Metrics]) -> Metrics:
    def total(name: str) -> jax.Array:
        return jnp.stack([x[name] for x in leaves]).sum()

    ages = [x["max_age"] for x in leaves if "max_age" in x]
    return {
        "density": total("sent") / jnp.maximum(total("entries"), 1.0),
        "mask_overlap": jnp.where(total("selected") > 0, total("in_both") / total("selected"), 0.0),
        "residual_norm": jnp.sqrt(total("residual_squares")),
        "kept_norm": jnp.sqrt(total("kept_squares")),
    } | ({"max_age": jnp.stack(ages).max()} if ages else {})
