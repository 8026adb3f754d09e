"""Mixes pytrees over a round's graph, z_i = sum_j W_ij y_j, or averages them over all workers.

Quantized payloads are lossy, but still preserve the mean over the workers. With Q the quantization of a payload and e
the residual, which starts at 0:

    q_j = Q(y_j + e_j),   e_j <- y_j + e_j - q_j,   z_i = y_i + sum_j W_ij (q_j - q_i)

The sum of z_i is that of y_i, since W is doubly stochastic, and the quantization error is sent in later rounds.
Parameters in int4 take the rule of `modulo.py` instead, which has no residual.

A payload is the codec of the messages, a pool holds a topology's graphs, and a bucket is a large leaf or all small ones
concatenated. In a quantized all-reduce, a shard's owner is the worker that averages it.
"""

import dataclasses
import functools
import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import DTypeLike

from _scape_common.arrays.fusion import materialize_on_cpu
from _scape_common.codecs import touched
from _scape_common.collectives import gloo, low_latency
from _scape_common.collectives.hierarchical import send_shards
from _scape_common.typing import Params, PyTree
from gasloc_jax._gossip import modulo
from gasloc_jax._gossip.buckets import Bucketing, Stacking, bucket_sizes
from gasloc_jax._gossip.diagnostics import warn_if_flat, worker_count
from gasloc_jax._gossip.graphs import Graph, Pool, as_matchings, reversed_graph, single_message
from gasloc_jax._gossip.payload import Payload, make_payload
from gasloc_jax._gossip.send import has_varying_types, send_replicated
from gasloc_jax._gossip.spice import Sparse, make_sparse_payload
from gasloc_jax._gossip.topology import Topology, check_topology, random_pairs, with_noisy_messages

Collective = Callable[[jax.Array, str], jax.Array]


class Proposal(NamedTuple):
    """Holds what a worker brings to an exchange, in float32.

    Attributes:
      delta: the pseudo-gradient theta_t - theta_{t,H}; 0 if it is not finite.
      anchor: theta_t.
      params: theta_{t,H}; theta_t if that is not finite.
      residual: as `Mixer.init` or the last exchange returned it.
      round: int32 (), which chooses the graph.
      turn: the number of earlier exchanges of this fragment, which indexes cyclic graphs; None: `round`. Counted by
        rounds, F fragments and F graphs would give each fragment the same graph every time.
    """

    delta: Any
    anchor: Any
    params: Any
    residual: Any
    round: jax.Array
    turn: jax.Array | None


def make_mixer(
    topology: Topology | None,
    axis_name: str | None,
    payload_dtype: DTypeLike | None,
    payload_block_size: int,
    island_axis: str | None,
    averages: bool = True,
    density: float | None = None,
    decay: float | None = None,
) -> Mixer:
    """Builds the `Mixer` for an outer optimizer's arguments."""
    payload = make_sparse_payload(make_payload(payload_dtype, payload_block_size), density, decay)
    averages = averages and not isinstance(payload, Sparse)
    return Mixer(random_pairs() if topology is None else topology, axis_name, payload, island_axis, averages)


@dataclasses.dataclass(frozen=True)
class Mixer:
    """Mixes trees over the workers of one mesh axis, under shard_map.

    Attributes:
      topology: who exchanges with whom in a round.
      axis_name: mesh axis of the workers; None: one worker.
      payload: the codec of the messages.
      island_axis: the mesh axis inside a worker over which its values are replicated. Each device sends only its shard, and
        the shards are all-gathered over the island's fast links.
      averages: whether the complete graph averages pseudo-gradients, by `mean`, rather than parameters, by `mix`.
    """

    topology: Topology
    axis_name: str | None
    payload: Payload
    island_axis: str | None = None
    averages: bool = True

    def __post_init__(self) -> None:
        check_topology(self.topology)
        if not self._sends_parameters:
            return
        object.__setattr__(self, "payload", modulo.for_parameters(self.payload))
        if isinstance(self.payload, modulo.Modulo):
            object.__setattr__(self, "topology", with_noisy_messages(self.topology, modulo.NOISE))
        elif self.payload.of_drifts_only:
            raise ValueError(
                f"payload_dtype {self.payload.dtype} is too coarse for parameters, which workers exchange with "
                f"{self.topology.name}. Use jnp.int4, or gasloc_jax.diloco, whose workers send pseudo-gradients."
            )

    @property
    def _sends_parameters(self) -> bool:
        """False if the workers stay equal, and so can all-reduce their pseudo-gradients."""
        return not (self.averages and self.topology.name == "complete")

    @property
    def num_workers(self) -> int:
        return worker_count(self.axis_name)

    def pool(self) -> Pool:
        """Returns the topology's graphs for the number of workers on the axis."""
        return self.topology.build(self.num_workers)

    def init(self, tree: PyTree) -> tuple[jax.Array, ...] | None:
        """Returns this device's zero residual for each bucket, or None if the payload needs none.

        Raises:
          ValueError: the topology does not fit the workers.
        """
        pool = self.pool()
        # A ring all-reduce leaves a node once, however many workers it has.
        if self.axis_name and not (pool.all_reduce and self.payload.lossless):
            warn_if_flat(self.axis_name)
        if self.payload.lossless or isinstance(self.payload, modulo.Modulo) or pool.num_workers == 1:
            return None
        buckets = self.bucketing(pool)
        return tuple(jnp.zeros((1, buckets.shard_size(size)), jnp.float32) for size in bucket_sizes(tree))

    def keeps_workers_equal(self, pool: Pool) -> bool:
        """Returns whether the graph is complete, so that averaging pseudo-gradients equals mixing parameters."""
        return pool.num_workers == 1 or (pool.all_reduce and self.averages)

    def pseudo_gradient(self, local: Proposal) -> tuple[Any, Any]:
        """Returns the anchor minus the mix of the proposals, and the new residual."""
        if self.keeps_workers_equal(self.pool()):  # This is DiLoCo, bit for bit.
            return self.mean(local.delta, local.residual)
        mixed, residual = self.mix(local.params, local.residual, local.round, local.turn, local.delta)
        return materialize_on_cpu(jax.tree.map(jnp.subtract, local.anchor, mixed)), residual

    def graph_index(self, round: jax.Array, turn: jax.Array | None) -> jax.Array:
        pool = self.pool()
        return pool.index(turn if pool.in_turn and turn is not None else round)

    def mix(
        self,
        tree: PyTree,
        residual: PyTree,
        round: jax.Array,
        turn: jax.Array | None = None,
        delta: Params = None,
    ) -> tuple[Any, Any]:
        """Mixes every leaf over this round's graph, and returns the float32 result and the new residual.

        turn: as in `Proposal`.
        delta: the pseudo-gradient, by which a sparse payload chooses its entries.

        Communicated: a message to each neighbour, see `Pool.bytes_per_round`.
        """
        pool = self.pool()
        if pool.num_workers == 1:
            return jax.tree.map(lambda x: x.astype(jnp.float32), tree), residual
        index = self.graph_index(round, turn)
        if isinstance(self.payload, modulo.Modulo):
            moves, _ = self.modulo_gossip(tree, index, round, self.island_axis)
            return jax.tree.map(lambda y, move: y.astype(jnp.float32) + move, tree, moves), None
        buckets = self.bucketing(pool)
        shards = buckets.cut(tree)
        if pool.all_reduce and residual is None:
            mixed = [x / pool.num_workers for x in self._psum(shards)]
        elif isinstance(self.payload, Sparse):
            local = zip(shards, buckets.cut(delta), (e[0] for e in residual), strict=True)
            mixed, residual = self._sparse_gossip(self.payload, list(local), pool, index)
        else:
            mixed, residual = self._gossip(shards, residual, pool, index)
        return buckets.join(mixed, tree), residual

    def mean(self, tree: PyTree, residual: PyTree) -> tuple[Any, Any]:
        """Averages a pytree over all workers, and returns the bitwise replicated mean and the new residual.

        float32 takes one all-reduce. Quantized payloads take an all-to-all of shards, of which each worker averages one in
        float32, and an all-gather of the means, which together send the bytes of a ring all-reduce.
        """
        pool = self.pool()
        workers = pool.num_workers
        if workers == 1:
            return jax.tree.map(lambda x: x.astype(jnp.float32), tree), residual
        buckets = self.bucketing(pool)
        if residual is None and buckets.num_devices == 1:  # no residual means a lossless payload
            # No buckets are needed, since the leaves' all-reduces are combined into one anyway.
            total = self._psum(jax.tree.map(lambda x: x.astype(jnp.float32), tree))
            return jax.tree.map(lambda x: x / workers, total), None
        shards = buckets.cut(tree)
        if residual is None:
            return buckets.join([x / workers for x in self._psum(shards)], tree), None
        # Quantized zeros decode to noise, which would move frozen parameters. Flags mark what is zero on all workers.
        leaves, treedef = jax.tree.flatten(tree)
        flags = None
        if self.payload.of_drifts_only:
            flags = touched.to_words(list(map(touched.flags_of, leaves)), workers)
        means, residual, flags = self.quantized_all_reduce(shards, residual, flags)
        mean = buckets.join(means, tree)
        if flags is None:
            return mean, residual
        is_nonzero = treedef.unflatten(touched.masks(flags, [x.shape for x in leaves]))
        return jax.tree.map(lambda x, is_nonzero: jnp.where(is_nonzero, x, 0.0), mean, is_nonzero), residual

    def bytes_per_round(self, tree: PyTree, pool: Pool) -> int:
        """Returns the bytes that all devices of the busiest worker send for a pytree of arrays or ShapeDtypeStructs."""
        shapes, workers = [jnp.shape(x) for x in jax.tree.leaves(tree)], pool.num_workers
        sizes = map(math.prod, shapes) if isinstance(self.payload, modulo.Modulo) else bucket_sizes(tree)
        values = sum(pool.bytes_per_round(size, self.payload, self.averages) for size in sizes)
        if not self.payload.of_drifts_only:
            return values
        # The flags of rows that are zero are words of 4 bytes, in both the all-to-all and the all-gather.
        return values + 2 * (workers - 1) * 4 * touched.num_words(shapes, workers)

    def bucketing(self, pool: Pool) -> Bucketing:
        """Returns how pytrees are packed into buckets for these graphs."""
        # For a quantized mean, each owner's shard of a bucket must consist of entire blocks.
        multiple, devices = self._num_owners(pool) * self.payload.granularity, worker_count(self.island_axis)
        return Bucketing(self.island_axis, devices, multiple, flat=not self.payload.lossless)

    def _num_owners(self, pool: Pool) -> int:
        return pool.num_workers if self.averages and pool.all_reduce and not self.payload.lossless else 1

    def modulo_gossip(
        self, tree: PyTree, index: jax.Array, round: jax.Array, island_axis: str | None, extra: PyTree = None
    ) -> tuple[Any, list[Any]]:
        """Returns how far mixing in int4 moves the parameters, and each peer's `extra`, which travels with its message.

        Each receiver sends a sample of its own parameters, for which the sender quantizes (modulo.py).
        """
        pool = self.pool()
        pool = dataclasses.replace(pool, graphs=list(map(as_matchings, pool.graphs)))
        send_along = functools.partial(
            send_replicated, index=index, axis=self.axis_name, island_axis=island_axis
        )
        rotated = modulo.rotate(tree, round)
        samples = send_along(modulo.sample(rotated), list(map(reversed_graph, pool.graphs)))
        messages, extras = [], []
        for k, sample in enumerate(samples):
            to_that_peer = [single_message(graph, k) for graph in pool.graphs]
            ((message, peer_extra),) = send_along((modulo.quantize(rotated, sample), extra), to_that_peer)
            messages.append(message)
            extras.append(peer_extra)
        weights = pool.receive_table[index, :, lax.axis_index(self.axis_name)]
        return modulo.unrotate(modulo.difference(rotated, messages, weights), tree, round), extras

    # Operations on one device's buckets, each float32 (n,)

    def quantized_all_reduce(
        self,
        buckets: list[jax.Array],
        residual: PyTree,
        flags: Any,
        on_owner: Callable[[list[jax.Array], Any], tuple[list[jax.Array], Any]] | None = None,
    ) -> tuple[list[jax.Array], Any, Any]:
        """Averages by quantized collectives, and returns (means, residual, or-ed flags).

        flags: uint32 with a row for each owner, or None.
        on_owner: changes an owner's shards of the means and its row of the flags before they are all-gathered.
        """
        payload, owners = self.payload, self._num_owners(self.pool())
        owner = lax.axis_index(self.axis_name) % owners
        encode, decode = jax.vmap(payload.encode), jax.vmap(payload.decode)
        # Reduce-scatter: add the residual, cut each bucket into a row per owner, and send each owner its quantized row.
        stacking = Stacking(buckets)
        corrected = [(x + error[0]).reshape(owners, -1) for x, error in zip(buckets, residual, strict=True)]
        shards = stacking.stack(corrected)
        sent = list(map(encode, shards))
        received, flags = self._all_to_all((sent, flags))
        # An owner's local shard is not quantized.
        means = [
            jnp.mean(decode(q).at[owner].set(x[owner]), axis=0) for x, q in zip(shards, received, strict=True)
        ]
        flags = None if flags is None else functools.reduce(jnp.bitwise_or, list(flags))
        if on_owner:
            means, flags = on_owner(stacking.unstack(means), flags)
            means = stacking.stack(means)
        # All-gather the quantized means, and keep the quantization errors as the new residual.
        encoded_means, errors = list(map(payload.encode, means)), []
        for shard, encoded_shard, mean, encoded_mean in zip(shards, sent, means, encoded_means, strict=True):
            # The error of quantizing the mean enters the owner's residual W times, so that later means compensate for it.
            # Low-bit payloads drop it; see `Payload.feedback`.
            owner_error = owners * (mean - payload.decode(encoded_mean)) if payload.feedback == 1 else 0.0
            errors.append(payload.feedback * (shard - decode(encoded_shard)).at[owner].set(owner_error))
        gathered, flags = self._all_gather((encoded_means, flags))
        means, errors = stacking.unstack(list(map(decode, gathered))), stacking.unstack(errors)
        return [x.reshape(-1) for x in means], tuple(x.reshape(1, -1) for x in errors), flags

    def _gossip(
        self, buckets: list[jax.Array], residual: PyTree, pool: Pool, index: jax.Array
    ) -> tuple[list[jax.Array], Any]:
        """Mixes all buckets with the neighbours in graph `index`, and returns them with the new residual."""
        decode, worker = self.payload.decode, lax.axis_index(self.axis_name)
        weights, self_weight = pool.receive_table[index, :, worker], pool.self_table[index, worker]
        if residual is None:
            received = self._send([self.payload.encode(x) for x in buckets], pool.graphs, index)
            mixed = [self_weight * x for x in buckets]
            for weight, messages in zip(weights, received, strict=True):
                mixed = [x + weight * decode(m) for x, m in zip(mixed, messages, strict=True)]
            return mixed, None

        # A worker moves by the difference of the two decoded messages, so that their errors leave the mean as it is.
        with_residual = [x + e[0] for x, e in zip(buckets, residual, strict=True)]
        sent = [self.payload.encode(x) for x in with_residual]
        received, decoded = self._send(sent, pool.graphs, index), [decode(m) for m in sent]
        mixed = buckets
        for weight, messages in zip(weights, received, strict=True):
            # A missing message arrives as zeros, with weight 0.
            mixed = [x + weight * (decode(m) - q) for x, m, q in zip(mixed, messages, decoded, strict=True)]
        # A worker without a receiver in this round keeps its old residual.
        sends = pool.sends_table[index, worker]
        residual = tuple(
            jnp.where(sends, x - q, e[0])[None]
            for x, q, e in zip(with_residual, decoded, residual, strict=True)
        )
        return mixed, residual

    def _sparse_gossip(
        self,
        payload: Sparse,
        buckets: list[tuple[jax.Array, jax.Array, jax.Array]],
        pool: Pool,
        index: jax.Array,
    ) -> tuple[list[jax.Array], Any]:
        """Mixes buckets of (proposal, pseudo-gradient, residual) with the neighbours by SPICE's sparse rule."""
        worker = lax.axis_index(self.axis_name)
        weights, self_weight = pool.receive_table[index, :, worker], pool.self_table[index, worker]
        offers = [payload.sparsify(*bucket, pool.sends_table[index, worker]) for bucket in buckets]
        received = self._send([message for message, _, _ in offers], pool.graphs, index)
        mixed = [
            payload.mean_of_senders(z, self_weight, messages, weights)
            for (_, z, _), *messages in zip(offers, *received, strict=True)
        ]
        return mixed, tuple(residual[None] for _, _, residual in offers)

    def _psum(self, tree: PyTree) -> Any:
        assert self.axis_name is not None
        return send_shards(functools.partial(low_latency.psum, axis_name=self.axis_name), tree)

    def _send(self, messages: Any, graphs: Sequence[Graph], index: jax.Array) -> tuple[Any, ...]:
        return send_replicated(messages, graphs, index, self.axis_name, island_axis=None)

    def _all_to_all(self, tree: PyTree) -> Any:
        """Sends row i of each array (W, ...) to worker i, and receives a row from each."""
        return self._run_collective(
            tree,
            lambda x, axis: lax.all_to_all(x, axis, 0, 0),
            lambda x, axis: gloo.all_to_all(x, axis, len(x)),
        )

    def _all_gather(self, tree: PyTree) -> Any:
        rows = jax.tree.map(lambda x: x[None], tree)
        return self._run_collective(
            rows,
            lambda x, axis: lax.all_gather(x[0], axis),
            lambda x, axis: low_latency.all_gather(x[0], axis),
        )

    def _run_collective(self, tree: PyTree, plain: Collective, on_gloo: Collective) -> Any:
        """Applies a collective to each array, packed into one under gloo, which would pay a round trip for each."""
        axis = self.axis_name
        assert axis is not None
        per_array = functools.partial(jax.tree.map, lambda x: plain(x, axis))
        if has_varying_types(tree, axis) or not low_latency.is_between_processes(axis):
            return send_shards(per_array, tree, lead=1)
        packed = functools.partial(gloo.map_packed, lambda x: on_gloo(x, axis))
        return send_shards(lambda x: lax.platform_dependent(x, cpu=packed, default=per_array), tree, lead=1)
