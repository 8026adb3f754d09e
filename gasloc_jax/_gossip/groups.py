"""Implements gossip between groups of g consecutive workers, which share an anchor and the outer state.

Member s of a group owns shard s of the parameters. With Q the quantization to two bits:

    x = Delta + e,   e <- (x - Q(x)) / 2       each shard goes to its owner, as in DiLoCo's quantized all-reduce
    y = theta - the group's mean of Q(x)       on the owner's shard
    z = sum_j W_ij y^j                         with the owners of that shard in other groups, in four bits (modulo.py)
    Q(theta - z)                               is all-gathered in the group, and is the outer optimizer's gradient

A worker sends 4.125 (g - 1) / g + 4.127 / g bits for a parameter, which is what gossip in int4 sends without groups.
"""

import dataclasses
import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import DTypeLike

from _scape_common.arrays.digest import digest
from _scape_common.mesh.axis import is_simulated
from _scape_common.typing import PyTree
from gasloc_jax._gossip import modulo
from gasloc_jax._gossip.buckets import bucket_sizes
from gasloc_jax._gossip.graphs import Graph, LazyGraphs, Pool
from gasloc_jax._gossip.mix import Mixer, Proposal
from gasloc_jax._gossip.payload import make_payload
from gasloc_jax._gossip.topology import Topology, with_noisy_messages

_BLOCK = 512  # entries that share a scale. With 256, the scales would exceed the bytes of int4.
_TWO_BIT_NOISE = 0.12  # the squared error of Q over the squared value
_BETWEEN = modulo.for_parameters(make_payload(jnp.int4))


@dataclasses.dataclass(frozen=True, eq=False, kw_only=True)
class GroupPool(Pool):
    """Holds the graphs of the shards' owners. Members stay equal, so workers agree as fast as the groups `between`."""

    between: Pool

    def matrix(self, round: int) -> np.ndarray:
        return np.kron(self.between.matrix(round), np.full((self.group_size,) * 2, 1 / self.group_size))

    def growth(self, carried: Any, mixed: Any) -> float:
        return self.between.growth(carried, mixed)

    @functools.cached_property
    def _spectral_gap(self) -> float:
        return self.between._spectral_gap

    @functools.cached_property
    def _consensus_distances(self) -> list[float]:
        return self.between._consensus_distances


def make_group_mixer(
    topology: Topology, axis_name: str | None, dtype: DTypeLike | None, island_axis: str | None, size: int
) -> GroupMixer:
    """Builds the mixer for groups of `size` workers, which gossip over `topology`."""
    if dtype is not None and make_payload(dtype).dtype != jnp.int4:
        raise ValueError(
            f"groups send two bits inside and int4 between them, got payload_dtype {make_payload(dtype).dtype}. Leave "
            "it out, or leave out group_size."
        )
    if topology.name == "complete":
        raise ValueError(
            "groups gossip on a sparse graph, got the complete one. Leave out the topology, or use diloco in int2."
        )
    of_groups = with_noisy_messages(topology, modulo.NOISE + _TWO_BIT_NOISE)

    def make(workers: int) -> Pool:
        if workers % size:
            raise ValueError(
                f"group_size must divide the {workers} workers, got {size}. Use a divisor of {workers}."
            )
        between = of_groups.build(workers // size)
        graphs = LazyGraphs(len(between.graphs), lambda i: _owners_graph(between.graphs[i], size))
        name = f"{between.name} of groups of {size}"
        return GroupPool(name, workers, graphs, between.seed, group_size=size, between=between)

    return GroupMixer(Topology(topology.name, make), axis_name, make_payload(jnp.int2, _BLOCK), island_axis)


def _owners_graph(graph: Graph, size: int) -> Graph:
    """Returns the graph in which member s of each group sends to member s of the groups that `graph` names."""
    messages = tuple(
        tuple((a * size + s, b * size + s) for a, b in pairs for s in range(size)) for pairs in graph.messages
    )
    return Graph(messages, graph.receive_weights.repeat(size, axis=1), graph.self_weights.repeat(size))


class GroupMixer(Mixer):
    """Averages pseudo-gradients within each group by `payload`, while the shards' owners gossip."""

    @property
    def _sends_parameters(self) -> bool:
        return False

    def pseudo_gradient(self, local: Proposal) -> tuple[Any, Any]:
        """Returns theta - z of the rule above, which is zero for leaves that nobody has moved, and the new residual."""
        pool = self.pool()
        size, buckets = pool.group_size, self.bucketing(pool)
        index = self.graph_index(local.round, local.turn)
        member = lax.axis_index(self.axis_name) % size
        anchors = [x.reshape(size, -1)[member] for x in buckets.cut(local.anchor)]
        # The noise of its neighbours in a bucket would move a frozen leaf. So a leaf stays if no worker of these groups has
        # moved it, and their anchors have the same digest. The digest's lowest bit carries the flag to the peers.
        moved = _deal([jnp.any(x != 0) for x in jax.tree.leaves(local.delta)], size)
        digests = _deal([digest(x) & ~np.uint32(1) for x in jax.tree.leaves(local.anchor)], size)[member]

        def gossip(means: list[jax.Array], moved: jax.Array) -> tuple[list[jax.Array], jax.Array]:
            """Mixes the shard that this member owns with other groups, between the two halves of its group's all-reduce."""
            if not pool.graphs[0].messages:
                return means, moved
            proposals = [anchor - mean for anchor, mean in zip(anchors, means, strict=True)]
            moves, of_peers = self.modulo_gossip(
                proposals, index, local.round, island_axis=None, extra=digests | moved
            )
            weights = pool.receive_table[index, :, lax.axis_index(self.axis_name)]
            for weight, peer in zip(weights, of_peers, strict=True):
                moved |= (peer != digests) & (weight != 0)
            return [mean - move for mean, move in zip(means, moves, strict=True)], moved

        shards, residual, moved = self.quantized_all_reduce(
            buckets.cut(local.delta), local.residual, moved, gossip
        )
        leaves, treedef = jax.tree.flatten(buckets.join(shards, local.delta))
        kept = [jnp.where(flag != 0, x, 0.0) for x, flag in zip(leaves, moved.reshape(-1), strict=False)]
        return treedef.unflatten(kept), residual

    def bytes_per_round(self, tree: PyTree, pool: Pool) -> int:
        """Returns a worker's bytes in its group's all-to-all and all-gather, plus those to its peers in other groups."""
        size, peers = pool.group_size, int(pool.graphs[0].sends().max(initial=0))
        shards = [-(-n // (size * _BLOCK)) * _BLOCK for n in bucket_sizes(tree)]
        flags = 4 * -(-len(jax.tree.leaves(tree)) // size)
        within = 2 * (size - 1) * (flags + sum(map(self.payload.message_bytes, shards)))
        return within + peers * (flags + sum(map(_BETWEEN.message_bytes, shards)))

    def _num_owners(self, pool: Pool) -> int:
        return pool.group_size

    def _all_to_all(self, tree: PyTree) -> Any:
        """Sends row s of each array to member s of this worker's group, and receives a row from each member."""
        pool = self.pool()
        if is_simulated(self.axis_name):
            member = lax.axis_index(self.axis_name) % pool.group_size
            return jax.tree.map(lambda x: x[:, member], self._all_gather(tree))
        in_groups = functools.partial(
            lax.all_to_all, split_axis=0, concat_axis=0, axis_index_groups=pool.groups
        )
        return self._run_collective(tree, in_groups, in_groups)

    def _all_gather(self, tree: PyTree) -> Any:
        """Stacks each array over the members of this worker's group."""
        pool = self.pool()

        def in_groups(x: jax.Array, axis: str) -> jax.Array:
            if not is_simulated(axis):
                return lax.all_gather(x[0], axis, axis_index_groups=pool.groups)
            # vmap has no groups.
            by_group = lax.all_gather(x[0], axis).reshape(-1, pool.group_size, *x.shape[1:])
            return by_group[lax.axis_index(axis) // pool.group_size]

        return self._run_collective(jax.tree.map(lambda x: x[None], tree), in_groups, in_groups)


def _deal(numbers: list[jax.Array], size: int) -> jax.Array:
    """Returns a number for each leaf as uint32 (size, n), with a row for each member of a group."""
    return jnp.pad(jnp.stack(numbers).astype(jnp.uint32), (0, -len(numbers) % size)).reshape(size, -1)
