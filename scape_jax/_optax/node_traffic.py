"""Counts the bytes that leave a node of several devices, and warns of meshes that send more than they need."""

import math
from collections.abc import Collection

import jax
from jax.sharding import Mesh

from _scape_common.mesh.nodes import FLAT_MESH, count_nodes, node_mesh_advice
from _scape_common.mesh.replica import count_messages
from _scape_common.typing import Params
from scape_jax._compat import warn
from scape_jax._core.chain import Optimizer
from scape_jax._core.wire import WireBytes, num_entries
from scape_jax._optax.placement import Placement

_TOLERATED_GROWTH = 1.1  # of a method's share of the dense bytes
_TOLERATED_COPIES = 1.5  # of the mean parameter


def node_bytes(wire: WireBytes, workers: int, nodes: int) -> float:
    """Returns what leaves a node in a step. A ring leaves it once, but an all-to-all once from each of its workers."""
    local, shard = workers / nodes, wire.reduce_scatter_operand / workers
    # `total_bytes` counts one worker's W - 1 shards. Instead, each local worker sends one to each worker on another node.
    return wire.total_bytes + shard * (local * (workers - local) - (workers - 1))


def flat_mesh_factor(tx: Optimizer, params: Params, workers: int, nodes: int) -> float | None:
    """Returns how many times more a node sends than with one worker per node, or None if a dense ring grows as much."""
    # Sharded master weights need many workers to save memory.
    if not 1 < nodes < workers or tx.sharded or not tx.wire:
        return None
    flat, by_node = (tx.wire(params, num_workers=n) for n in (workers, nodes))
    factor = node_bytes(flat, workers, nodes) / by_node.total_bytes
    # A ring of n members sends 2 (1 - 1/n) times its operand, which gives the growth of a dense all-reduce.
    return factor if factor > _TOLERATED_GROWTH * (1 - 1 / workers) / (1 - 1 / nodes) else None


def warn_if_link_wasted(
    tx: Optimizer, params: Params, axes: tuple[str, ...], placement: Placement | None
) -> None:
    """Warns if a node has several workers, or if its devices send many copies of parameters that are not sharded."""
    mesh = placement.mesh if placement else jax.sharding.get_abstract_mesh()
    if (nodes := count_nodes(mesh, axes)) == 1:
        return
    workers = math.prod(mesh.shape[a] for a in axes)
    if factor := flat_mesh_factor(tx, params, workers, nodes):
        warn(
            f"{FLAT_MESH}: {workers} workers on {nodes} nodes send {factor:.1f} times the bytes of one worker per node. "
            f"{node_mesh_advice(axes[0], nodes)} make_train_step then needs replica_axis='gpu'."
        )
    if placement and (replica := placement.replica(params)):
        copies = count_messages(replica) * num_entries(replica.part(params)) / num_entries(params)
        if copies > _TOLERATED_COPIES:
            warn(
                f"{FLAT_MESH}: only some parameters are sharded over {replica.axes}, and every device sends the others, "
                f"which makes {copies:.1f} copies of the model. Shard all large parameters over these axes, or none."
            )


def warn_if_devices_repeat(mesh: Mesh, axes: tuple[str, ...], inner_axes: Collection[str]) -> None:
    """Warns if `make_train_step` has no use for an axis, along which all devices then compute and send the same."""
    idle = [a for a, size in mesh.shape.items() if size > 1 and a not in (*axes, *inner_axes)]
    if idle and count_nodes(mesh, axes) > 1:
        warn(
            f"{FLAT_MESH}: the devices along {idle[0]!r} all get the same batch and send the same messages. Give "
            f"make_train_step replica_axis={idle[0]!r}."
        )
