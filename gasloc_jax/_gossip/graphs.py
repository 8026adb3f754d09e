"""Defines static communication graphs, and the pool from which each round takes one (arXiv 2606.11081).

`lax.ppermute` takes static pairs. So that each round can have another random graph without another compile, there is a fixed
pool, and an index that depends on the seed and the round only: all processes compute the same one without communication, and
so does a resumed run.
"""

import dataclasses
import functools
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.typing import Scalar
from gasloc_jax._gossip.consensus import (
    cyclic_growth,
    cyclic_spectral_gap,
    distances_until_consensus,
    laplacian_moments,
    random_growth,
    random_spectral_gap,
)
from gasloc_jax._gossip.payload import Payload

_MASK = 0xFFFFFFFF


def hash32(x: Any) -> Any:
    """Hashes a Python int or a uint32 array to 32 bits. It must never change, since all versions must draw alike."""
    constant = int if isinstance(x, int) else np.uint32
    for shift, factor in ((16, 0x7FEB352D), (15, 0x846CA68B)):
        x = ((x ^ (x >> shift)) * constant(factor)) & constant(_MASK)
    return x ^ (x >> 16)


def seeded_permutation(seed: int, number: int, size: int) -> np.ndarray:
    """Returns the `number`-th pseudo-random permutation of 0..size-1 for this seed."""
    start = hash32(hash32(seed & _MASK) ^ (number + 1))
    return np.argsort([hash32(start ^ hash32(i + 1)) for i in range(size)], kind="stable")


@dataclasses.dataclass(frozen=True, eq=False)
class Graph:
    """Describes the messages of one gossip round, and their weights at the receivers.

    Attributes:
      messages: K tuples of (source, destination) pairs; in each a worker sends at most once and receives at most once.
      receive_weights: float64 (K, W), the weight of message k at each receiver, 0 where there is none.
      self_weights: float64 (W,), the weight of a worker's own value.
    """

    messages: tuple[tuple[tuple[int, int], ...], ...]
    receive_weights: np.ndarray
    self_weights: np.ndarray

    def matrix(self) -> np.ndarray:
        """Returns the mixing matrix, float64 (W, W), such that z_i = sum_j matrix[i, j] y_j."""
        matrix = np.diag(self.self_weights)
        for pairs, weights in zip(self.messages, self.receive_weights, strict=True):
            for source, destination in pairs:
                matrix[destination, source] += weights[destination]
        return matrix

    def pairs(self) -> tuple[tuple[int, int], ...] | None:
        """Returns the pairs of a graph that is a perfect matching, or None for any other graph."""
        peer = dict(self.messages[0]) if len(self.messages) == 1 else {}
        if len(peer) < self.self_weights.size or any(peer[peer[i]] != i for i in peer):
            return None
        return tuple((i, j) for i, j in sorted(peer.items()) if i < j)

    def matchings(self) -> tuple[tuple[tuple[tuple[int, int], ...], ...], np.ndarray] | None:
        """Decomposes a graph of even-length rings into two perfect matchings, or returns None for any other graph.

        Going around a ring, its edges belong to the two matchings in turn, so each worker has one partner in each.

        Returns:
          (the two matchings as tuples of pairs; int (2, W), which matching brings each worker its first and second message).
        """
        size = self.self_weights.size
        sources = [{to: source for source, to in pairs} for pairs in self.messages]
        neighbours = [{source_of[i] for source_of in sources if i in source_of} for i in range(size)]
        is_undirected = all(i in neighbours[j] for i in range(size) for j in neighbours[i])
        if len(sources) != 2 or not is_undirected or any(len(x) != 2 for x in neighbours):
            return None
        rings = _rings(neighbours)
        if any(len(ring) % 2 for ring in rings):
            return None
        matchings: tuple[list[tuple[int, int]], list[tuple[int, int]]] = ([], [])
        for ring in rings:
            for position, edge in enumerate(itertools.pairwise([*ring, ring[0]])):
                matchings[position % 2].append((min(edge), max(edge)))
        second_partner = dict(matchings[1]) | {j: i for i, j in matchings[1]}
        is_in_second = [[source_of[i] == second_partner[i] for i in range(size)] for source_of in sources]
        return tuple(tuple(sorted(pairs)) for pairs in matchings), np.array(is_in_second, np.int32)

    def sources(self) -> np.ndarray:
        """Returns the sender of each worker's message k as int32 (K, W), with -1 where there is none."""
        sources = np.full((len(self.messages), self.self_weights.size), -1, np.int32)
        for row, pairs in zip(sources, self.messages, strict=True):
            for source, destination in pairs:
                row[destination] = source
        return sources

    def sends(self) -> np.ndarray:
        """Returns the number of messages that each worker sends."""
        sources = [source for pairs in self.messages for source, _ in pairs]
        return np.bincount(np.array(sources, np.int64), minlength=self.self_weights.size)


def graph_from_matrix(matrix: np.ndarray) -> Graph:
    """Builds the graph of a mixing matrix, with a message for each nonzero off-diagonal weight.

    Weights at the same cyclic offset form one permutation; those of several offsets are joined into one where no worker
    would send or receive twice.
    """
    size = matrix.shape[0]
    messages: list[dict[int, int]] = []  # source -> destination
    for offset in range(1, size):
        pairs = {(i - offset) % size: i for i in range(size) if matrix[i, (i - offset) % size]}
        if not pairs:
            continue
        for message in messages:
            has_other_senders = message.keys().isdisjoint(pairs)
            if has_other_senders and set(message.values()).isdisjoint(pairs.values()):
                message.update(pairs)
                break
        else:
            messages.append(pairs)
    weights = np.zeros((len(messages), size))
    for row, message in zip(weights, messages, strict=True):
        for source, destination in message.items():
            row[destination] = matrix[destination, source]
    return Graph(tuple(tuple(sorted(m.items())) for m in messages), weights, np.diag(matrix).copy())


def both_directions(pairs: Sequence[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    """Returns the message in which the workers of each pair send to each other."""
    return tuple(sorted([*pairs, *((b, a) for a, b in pairs)]))


def as_matchings(graph: Graph) -> Graph:
    """Returns a graph of even-length rings with a perfect matching as each message, and any other graph as it is."""
    if (decomposed := graph.matchings()) is None:
        return graph
    matchings, matching_of = decomposed
    messages = tuple(map(both_directions, matchings))
    return Graph(messages, np.take_along_axis(graph.receive_weights, matching_of, 0), graph.self_weights)


def reversed_graph(graph: Graph) -> Graph:
    """Returns the graph whose messages go the other way, for requests. Its weights have no meaning."""
    messages = tuple(tuple(sorted((b, a) for a, b in pairs)) for pairs in graph.messages)
    return dataclasses.replace(graph, messages=messages)


def single_message(graph: Graph, k: int) -> Graph:
    """Returns the part of a graph that carries message k."""
    return Graph(graph.messages[k : k + 1], graph.receive_weights[k : k + 1], graph.self_weights)


class LazyGraphs(Sequence[Graph]):
    """Builds graphs on first use, since a simulation of 4096 workers needs few of their 4095 matchings."""

    def __init__(self, count: int, make: Callable[[int], Graph]):
        self._count, self._make = count, functools.cache(make)

    def __len__(self) -> int:
        return self._count

    def __getitem__(self, number: Any) -> Any:
        if isinstance(number, slice):
            return tuple(self._make(n) for n in range(*number.indices(self._count)))
        return self._make(range(self._count)[number])


@dataclasses.dataclass(frozen=True, eq=False)
class Pool:
    """Holds the graphs of a topology for W workers. `Topology.build` creates it.

    Attributes:
      name: name of the topology.
      num_workers: W.
      graphs: all with the same number of messages, in total and for the busiest worker.
      seed: seed of the uniform draw of a graph in each round; None: graphs are used cyclically.
      all_reduce: whether the only graph is the complete one, for which an all-reduce is cheaper than W - 1 messages.
      group_size: so many consecutive workers average with each other in every round, besides the graph's messages.
    """

    name: str
    num_workers: int
    graphs: Sequence[Graph]
    seed: int | None = None
    all_reduce: bool = False
    group_size: int = dataclasses.field(default=1, kw_only=True)
    # The squared error of a received difference over its square, which `growth` includes for random graphs.
    _noise: float = dataclasses.field(default=0.0, repr=False)

    def index(self, round: Scalar) -> Any:
        """Returns the index of a round's graph, as an int or, for a traced round, an int32 scalar."""
        is_static = isinstance(round, int)
        if len(self.graphs) == 1:
            return 0 if is_static else jnp.zeros((), jnp.int32)
        number: Any = round if is_static else jnp.asarray(round).astype(jnp.uint32)
        # With a seed, the draw is pseudo-random, and every process repeats it. Otherwise the graphs take turns.
        if self.seed is not None:
            start = hash32(self.seed & _MASK)
            number = hash32(number ^ (start if is_static else np.uint32(start)))
        index = number % len(self.graphs)
        return index if is_static else index.astype(jnp.int32)

    def graph(self, round: int) -> Graph:
        """Returns the graph of a round."""
        return self.graphs[self.index(int(round))]

    def matrix(self, round: int) -> np.ndarray:
        """Returns the mixing matrix of a round, float64 (W, W)."""
        return self.graph(round).matrix()

    @property
    def groups(self) -> list[list[int]]:
        """Returns the workers of each group."""
        return np.arange(self.num_workers).reshape(-1, self.group_size).tolist()

    @property
    def in_turn(self) -> bool:
        """Returns whether rounds cycle through the graphs in a fixed order, rather than drawing them at random."""
        return self.seed is None or len(self.graphs) == 1

    def expected_gap(self) -> float:
        """Returns the spectral gap, the fraction of the squared consensus distance that one round of mixing removes.

        For graphs drawn at random the expectation, 1 - lambda_2(E[W^T W]). For one graph, or several in turn, the geometric
        mean over a cycle in the long run; 1 where a cycle leaves no disagreement.

        Computed from this pool. In closed form, for n workers: random pairs n / (2 (n - 1)) for even n and 1/2 for odd;
        a uniformly random ring 2/3 + 2 / (3 (n - 1)); the complete graph 1, and so the exponential one where n is a power
        of 2. That of the fixed ring falls as 1/n^2.
        """
        return self._spectral_gap

    def growth(self, carried: Any, mixed: Any) -> float:
        """Returns the asymptotic per-round factor of the squared consensus distance. Above 1 the workers diverge.

        It applies to rules that are linear without local steps: each worker holds n values per parameter, including the
        parameter, and s <- carried s + mixed (s - mix(s)), where at least one column of `mixed` is not 0. It is exact for
        cyclic graphs and random pairs, and an estimate for a small pool of rings; `consensus.py` derives it.

        Args:
          carried, mixed: float (n, n).

        Returns:
          0 for one worker, which has nobody to disagree with.

        Example:
          >>> import gasloc_jax
          >>> pool = gasloc_jax.random_pairs().build(8)
          >>> round(pool.growth([[1]], [[-1]]), 4), round(1 - pool.expected_gap(), 4)  # theta <- mix(theta)
          (0.4286, 0.4286)
        """
        if self.num_workers == 1:
            return 0.0
        carried, mixed = np.asarray(carried, np.float64), np.asarray(mixed, np.float64)
        if self.in_turn:
            return cyclic_growth([graph.matrix() for graph in self.graphs], carried, mixed)
        return random_growth(self._laplacian_moments, carried, mixed)

    def rounds_to_agree(self) -> int | None:
        """Returns the number of rounds after which mixing alone reaches exact consensus, or None if it never does."""
        return len(self._consensus_distances) or None

    def rounds_to_halve(self) -> float:
        """Returns the number of rounds in which mixing alone halves the consensus distance, which is at least 1.

        From `expected_gap`, so a mean over rounds of unequal effect. Where `rounds_to_agree` is a number the gap is 1 and
        says nothing; this is then counted from round 0.
        """
        if self._consensus_distances:
            return 1.0 + next(n for n, remaining in enumerate(self._consensus_distances) if remaining <= 0.5)
        remaining = 1.0 - self._spectral_gap
        if remaining <= 0.0:
            return 1.0
        # The squared distance shrinks by `remaining` a round, so the distance halves when remaining^n = 1/4.
        return math.inf if remaining >= 1.0 - 1e-12 else max(1.0, 2.0 * math.log(2.0) / -math.log(remaining))

    @functools.cached_property
    def _laplacian_moments(self) -> np.ndarray:
        """Returns the moments l1 and l2 of the Laplacians L = I - W (consensus.py), with the codec's noise added to l2."""
        columns = [np.vstack([np.arange(self.num_workers), x.sources()]) for x in self.graphs]
        values = [np.vstack([1 - x.self_weights, -x.receive_weights]) for x in self.graphs]
        l1, l2 = laplacian_moments(list(zip(columns, values, strict=True)))
        # With equal weights w, the noise has the energy sum_ij w^2 (x_j - x_i)^2 = 2 w x' L x.
        return np.array([l1, l2 + self._noise * 2 * self.graphs[0].receive_weights.max(initial=0) * l1])

    @functools.cached_property
    def _spectral_gap(self) -> float:
        if self.num_workers == 1:
            return 1.0
        if self.in_turn:
            return cyclic_spectral_gap([graph.matrix() for graph in self.graphs])
        return random_spectral_gap(graph.matrix() for graph in self.graphs)

    @functools.cached_property
    def _consensus_distances(self) -> list[float]:
        """Returns the consensus distance after each round, or [] if consensus is never exact."""
        if not self.in_turn or self._spectral_gap < 1.0 - 1e-6:
            return []
        return distances_until_consensus([graph.matrix() for graph in self.graphs])

    def bytes_per_round(self, num_entries: int, payload: Payload, averaged: bool = True) -> int:
        """Returns the bytes that the busiest worker sends in a round of `num_entries` parameters.

        `averaged` says whether the complete graph averages pseudo-gradients. Otherwise it mixes parameters, which with a
        lossy payload takes a message to each worker.
        """
        if self.num_workers == 1:
            return 0
        if self.all_reduce and (averaged or payload.lossless):
            return payload.all_reduce_bytes(num_entries, self.num_workers)
        return int(self.graphs[0].sends().max(initial=0)) * payload.message_bytes(num_entries)

    # Tables for the device, looked up by graph and worker, so that the branches of a switch hold messages only.

    @property
    def receive_table(self) -> jax.Array:
        """Returns the `receive_weights` of all graphs, float32 (G, K, W)."""
        return jnp.asarray(np.stack([graph.receive_weights for graph in self.graphs]), jnp.float32)

    @property
    def self_table(self) -> jax.Array:
        """Returns the `self_weights` of all graphs, float32 (G, W)."""
        return jnp.asarray(np.stack([graph.self_weights for graph in self.graphs]), jnp.float32)

    @property
    def sends_table(self) -> jax.Array:
        """Returns for each graph and worker whether it sends anything, bool (G, W)."""
        return jnp.asarray(np.stack([graph.sends() > 0 for graph in self.graphs]))


def _rings(neighbours: list[set[int]]) -> list[list[int]]:
    """Returns the workers of each ring in their order, given the two neighbours of every worker."""
    rings, remaining = [], set(range(len(neighbours)))
    while remaining:
        start = min(remaining)
        ring = [start, min(neighbours[start])]
        while (following := min(neighbours[ring[-1]] - {ring[-2]})) != start:
            ring.append(following)
        rings.append(ring)
        remaining -= set(ring)
    return rings
