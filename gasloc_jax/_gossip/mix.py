"""The exchange: z_i = sum_j W_ij y_j over the graph of a round, and the mean over all workers, for whole trees.

Payloads smaller than float32 lose something, and yet keep the mean over the workers. With Q the rounding of a payload and e
the residual, which starts at 0:

    q_j = Q(y_j + e_j),   e_j <- y_j + e_j - q_j,   z_i = y_i + sum_j W_ij (q_j - q_i)

The sum of z_i is that of y_i, since W is doubly stochastic, and what a message lost is sent in later rounds.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.collectives import gloo, low_latency
from _scape_common.mesh.axis import is_simulated
from gasloc_jax._gossip.chained import num_workers_of
from gasloc_jax._gossip.graphs import Graph, Pool
from gasloc_jax._gossip.payload import Payload, make_payload
from gasloc_jax._gossip.pieces import Pieces, piece_sizes
from gasloc_jax._gossip.spice import Sparse, sparse
from gasloc_jax._gossip.topology import Topology, check_topology, random_pairs
from pallas_kernels import touched

Collective = Callable[[jax.Array, str], jax.Array]


def is_typed(tree: Any, axis_name: str | None) -> bool:
    """Whether shard_map tracks what varies over the axis (check_vma=True), which all-reduces of groups do not support."""
    return any(axis_name in jax.typeof(x).manual_axis_type.varying for x in jax.tree.leaves(tree))


def make_mixer(
    topology: Topology | None,
    axis_name: str | None,
    payload_dtype: Any,
    payload_block_size: int,
    island_axis: str | None,
    averages: bool = True,
    density: float | None = None,
    decay: float | None = None,
) -> "Mixer":
    """The Mixer of an outer optimizer's arguments."""
    payload = sparse(make_payload(payload_dtype, payload_block_size), density, decay)
    averages = averages and not isinstance(payload, Sparse)
    return Mixer(random_pairs() if topology is None else topology, axis_name, payload, island_axis, averages)


@dataclasses.dataclass(frozen=True)
class Mixer:
    """Mixes trees over the workers of one mesh axis, under shard_map.

    Attributes:
      topology: who exchanges with whom in a round.
      axis_name: mesh axis of the workers; None: one worker.
      payload: the form in which numbers are sent.
      island_axis: mesh axis inside a worker over which its values are equal: each device sends its part only, and the
        parts are gathered over the fast links of the island.
      averages: whether the complete graph averages drifts, by `mean`, rather than parameters, by `mix`.
    """

    topology: Topology
    axis_name: str | None
    payload: Payload
    island_axis: str | None = None
    averages: bool = True

    def __post_init__(self) -> None:
        check_topology(self.topology)
        if self.payload.of_drifts_only and not (self.averages and self.topology.name == "complete"):
            raise ValueError(
                f"payload_dtype must not be {self.payload.dtype} where workers send each other parameters, as with "
                f"{self.topology.name}: its error is too large a part of them. Use jnp.int8, or gasloc_jax.diloco, whose "
                "workers send drifts."
            )

    def pool(self) -> Pool:
        """The graphs for the workers on the axis."""
        return self.topology.build(num_workers_of(self.axis_name))

    def init(self, tree: Any) -> tuple[jax.Array, ...] | None:
        """The residual e of this device, float32 (1, entries that it sends) for each piece; None if nothing is lost.

        Raises:
          ValueError: the topology does not fit the workers.
        """
        pool = self.pool()
        if self.payload.lossless or pool.num_workers == 1:
            return None
        pieces = self.pieces(pool)
        return tuple(jnp.zeros((1, pieces.own_size(size)), jnp.float32) for size in piece_sizes(tree))

    def mix(
        self, tree: Any, residual: Any, round: jax.Array, turn: jax.Array | None = None, delta: Any = None
    ) -> tuple[Any, Any]:
        """(z, new residual): every leaf mixed over the graph of this round, float32.

        turn: the number of earlier exchanges of this fragment, which graphs that are taken in turn are counted by; None:
          `round`. Counted by rounds, F fragments and F graphs would give each fragment the same graph every time.
        delta: the pseudo-gradient, by which a sparse payload chooses its entries.

        Communicated: a message to each neighbour, see `Pool.bytes_per_round`.
        """
        pool = self.pool()
        if pool.num_workers == 1:
            return jax.tree.map(lambda x: x.astype(jnp.float32), tree), residual
        pieces = self.pieces(pool)
        parts = pieces.cut(tree)
        index = pool.index(turn if pool.in_turn and turn is not None else round)
        if pool.all_reduce and residual is None:
            mixed = [x / pool.num_workers for x in self._sum(parts)]
        elif isinstance(self.payload, Sparse):
            own = zip(parts, pieces.cut(delta), (e[0] for e in residual), strict=True)
            mixed, residual = self._sparse_gossip(self.payload, list(own), pool, index)
        else:
            mixed, residual = self._gossip(parts, residual, pool, index)
        return pieces.join(mixed, tree), residual

    def mean(self, tree: Any, residual: Any) -> tuple[Any, Any]:
        """(mean over all workers, new residual), bit-equal on all of them.

        Communicated: float32 as one all-reduce. Smaller payloads as an all-to-all of parts, of which each worker averages
        one in float32, and an all-gather of the means: the bytes of a ring all-reduce.
        """
        pool = self.pool()
        workers = pool.num_workers
        if workers == 1:
            return jax.tree.map(lambda x: x.astype(jnp.float32), tree), residual
        pieces = self.pieces(pool)
        if residual is None and pieces.num_devices == 1:
            # Leaf by leaf: they become one all-reduce without our help.
            total = self._sum(jax.tree.map(lambda x: x.astype(jnp.float32), tree))
            return jax.tree.map(lambda x: x / workers, total), None
        parts = pieces.cut(tree)
        if residual is None:
            return pieces.join([x / workers for x in self._sum(parts)], tree), None
        # Where no worker has a drift, few bits decode to noise, by which frozen parameters would move.
        leaves, treedef = jax.tree.flatten(tree)
        flags = None
        if self.payload.of_drifts_only:
            flags = touched.to_words(list(map(touched.flags_of, leaves)), workers)
        shares = [(x + e[0]).reshape(workers, -1) for x, e in zip(parts, residual, strict=True)]
        means, residual, flags = self._compressed_mean(shares, flags)
        mean = pieces.join(means, tree)
        if flags is None:
            return mean, residual
        moves = treedef.unflatten(touched.masks(flags, [x.shape for x in leaves]))
        return jax.tree.map(lambda x, moves: jnp.where(moves, x, 0.0), mean, moves), residual

    def flag_bytes(self, tree: Any, workers: int) -> int:
        """Bytes that a worker sends in a round to say which rows have no drift; leaves may be ShapeDtypeStructs."""
        if workers == 1 or not self.payload.of_drifts_only:
            return 0
        return 2 * (workers - 1) * 4 * touched.num_words([x.shape for x in jax.tree.leaves(tree)], workers)

    def pieces(self, pool: Pool) -> Pieces:
        """How trees are cut for these graphs."""
        # In a compressed mean a piece is cut into whole blocks for each worker, which averages its own.
        owners = pool.num_workers if self.averages and pool.all_reduce and not self.payload.lossless else 1
        devices = num_workers_of(self.island_axis)
        return Pieces(
            self.island_axis, devices, owners * self.payload.granularity, flat=not self.payload.lossless
        )

    # Pieces of one device, each float32 (n,) ----------------------------------------------------------------------

    def _compressed_mean(self, shares: list[jax.Array], flags: Any) -> tuple[list[jax.Array], Any, Any]:
        """(means, new residual, the flags that any worker has set), for arrays with a row for each owner."""
        payload, me = self.payload, lax.axis_index(self.axis_name)
        encode, decode = jax.vmap(payload.encode), jax.vmap(payload.decode)
        sent = list(map(encode, shares))
        arrived, flags = self._all_to_all((sent, flags))
        answers, residual = [], []
        for x, own, others in zip(shares, sent, arrived, strict=True):
            # An owner has its own part as it is, which no rounding touches.
            mean = jnp.mean(decode(others).at[me].set(x[me]), axis=0)
            answers.append(payload.encode(mean))
            # What an owner loses in rounding the mean enters its own residual W-fold, so that later means make up for it.
            # Few bits do not: see `Payload.feedback`.
            of_owner = len(x) * (mean - payload.decode(answers[-1])) if payload.feedback == 1 else 0.0
            residual.append(payload.feedback * (x - decode(own)).at[me].set(of_owner).reshape(1, -1))
        flags = None if flags is None else functools.reduce(jnp.bitwise_or, list(flags))
        answers, flags = self._all_gather((answers, flags))
        return [decode(x).reshape(-1) for x in answers], tuple(residual), flags

    def _gossip(
        self, pieces: list[jax.Array], residual: Any, pool: Pool, index: jax.Array
    ) -> tuple[list[jax.Array], Any]:
        """(z, new residual) of all pieces, over graph number `index`."""
        decode, worker = self.payload.decode, lax.axis_index(self.axis_name)
        weights, self_weight = pool.receive_table[index, :, worker], pool.self_table[index, worker]
        if residual is None:
            received = self._send([self.payload.encode(x) for x in pieces], pool.graphs, index)
            mixed = [self_weight * x for x in pieces]
            for weight, messages in zip(weights, received, strict=True):
                mixed = [x + weight * decode(m) for x, m in zip(mixed, messages, strict=True)]
            return mixed, None

        with_residual = [x + e[0] for x, e in zip(pieces, residual, strict=True)]
        sent = [self.payload.encode(x) for x in with_residual]
        received, decoded = self._send(sent, pool.graphs, index), [decode(m) for m in sent]
        mixed = pieces
        for weight, messages in zip(weights, received, strict=True):
            # A missing message arrives as zeros, with weight 0.
            mixed = [x + weight * (decode(m) - q) for x, m, q in zip(mixed, messages, decoded, strict=True)]
        sends = pool.sends_table[index, worker]
        residual = tuple(
            jnp.where(sends, x - q, e[0])[None]
            for x, q, e in zip(with_residual, decoded, residual, strict=True)
        )
        return mixed, residual

    def _sparse_gossip(
        self,
        payload: Sparse,
        pieces: list[tuple[jax.Array, jax.Array, jax.Array]],
        pool: Pool,
        index: jax.Array,
    ) -> tuple[list[jax.Array], Any]:
        """`_gossip` by SPICE's rule, for pieces of (proposal, pseudo-gradient, residual)."""
        worker = lax.axis_index(self.axis_name)
        weights, self_weight = pool.receive_table[index, :, worker], pool.self_table[index, worker]
        offers = [payload.offer(*piece, pool.sends_table[index, worker]) for piece in pieces]
        received = self._send([message for message, _, _ in offers], pool.graphs, index)
        mixed = [
            payload.mean_of_senders(z, self_weight, messages, weights)
            for (_, z, _), *messages in zip(offers, *received, strict=True)
        ]
        return mixed, tuple(residual[None] for _, _, residual in offers)

    # Messages -----------------------------------------------------------------------------------------------------

    def _sum(self, tree: Any) -> Any:
        assert self.axis_name is not None
        return low_latency.psum(tree, self.axis_name)

    def _send(self, messages: Any, graphs: Sequence[Graph], index: jax.Array) -> tuple[Any, ...]:
        """What this worker receives along each permutation of graph number `index`; zeros where it receives nothing."""
        axis, typed = self.axis_name, is_typed(messages, self.axis_name)
        if is_simulated(axis):
            return _looked_up(messages, graphs, index, axis)

        def branch(graph: Graph):
            permuted = lambda x: tuple(lax.ppermute(x, axis, pairs) for pairs in graph.messages)  # noqa: E731
            if typed or not graph.messages or not jax.tree.leaves(messages):
                return permuted
            return lambda x: lax.platform_dependent(x, cpu=_on_cpu(graph, axis), default=permuted)

        if len(graphs) == 1:
            return branch(graphs[0])(messages)
        return lax.switch(index, [branch(graph) for graph in graphs], messages)

    def _all_to_all(self, tree: Any) -> Any:
        """Sends row i of each array (W, ...) to worker i, and receives a row from each."""
        return self._moved(
            tree,
            lambda x, axis: lax.all_to_all(x, axis, 0, 0),
            lambda x, axis: gloo.all_to_all(x, axis, len(x)),
        )

    def _all_gather(self, tree: Any) -> Any:
        rows = jax.tree.map(lambda x: x[None], tree)
        return self._moved(
            rows,
            lambda x, axis: lax.all_gather(x[0], axis),
            lambda x, axis: low_latency.all_gather(x[0], axis),
        )

    def _moved(self, tree: Any, plain: Collective, of_gloo: Collective) -> Any:
        """A collective of each array. gloo would wait its round trips for one after the other, so it gets them as one."""
        axis = self.axis_name
        assert axis is not None
        each = functools.partial(jax.tree.map, lambda x: plain(x, axis))
        if is_typed(tree, axis) or not low_latency.is_between_processes(axis):
            return each(tree)
        joined = functools.partial(gloo.map_packed, lambda x: of_gloo(x, axis))
        return lax.platform_dependent(tree, cpu=joined, default=each)


def _looked_up(messages: Any, graphs: Sequence[Graph], index: jax.Array, axis_name: Any) -> tuple[Any, ...]:
    """`Mixer._send` where all messages lie in one array: each worker reads its peers' rows, with no branch a graph."""
    sources = jnp.asarray(np.stack([graph.sources() for graph in graphs]))[
        index, :, lax.axis_index(axis_name)
    ]

    def row(source: jax.Array, x: jax.Array) -> jax.Array:
        return jnp.where(source < 0, jnp.zeros_like(x), lax.all_gather(x, axis_name)[source])

    return tuple(jax.tree.map(functools.partial(row, source), messages) for source in sources)


def _on_cpu(graph: Graph, axis_name: str | None) -> Callable[[Any], tuple[Any, ...]]:
    """The function that sends a tree along the graph by gloo, JAX's collectives on CPUs, at the full speed of the links."""
    assert axis_name is not None
    pairs, matchings = graph.pairs(), graph.matchings()
    if pairs is not None:
        return lambda tree: (gloo.swap(tree, axis_name, pairs),)
    if matchings is not None:
        return lambda tree: gloo.swap_sequentially(tree, axis_name, *matchings)
    return lambda tree: gloo.permute_sequentially(tree, axis_name, graph.messages)
