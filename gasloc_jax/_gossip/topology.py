"""Defines the gossip topologies: random pairs and rings, a fixed ring, exponential, complete and custom graphs.

Source: GASLoC (arXiv 2606.11081), 1-peer and 2-peer random graphs. Every mixing matrix is doubly stochastic, so that
mixing keeps the mean over the workers.
"""

import dataclasses
import inspect
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from _scape_common.checks import check_integer
from gasloc_jax._gossip.graphs import (
    Graph,
    LazyGraphs,
    Pool,
    both_directions,
    graph_from_matrix,
    seeded_permutation,
)


@dataclasses.dataclass(frozen=True)
class Topology:
    """Builds the graphs for any number of workers. See `random_pairs`, `random_ring` and the others."""

    name: str
    make: Callable[[int], Pool] = dataclasses.field(repr=False)

    def build(self, num_workers: int) -> Pool:
        """Returns the static pool of graphs for W workers.

        Raises:
          ValueError: num_workers is below 1, or not the size of a given matrix; or a graph would move the workers' mean.
        """
        check_integer("num_workers", num_workers, 1, "One worker is an axis of size 1.")
        pool = self.make(int(num_workers))
        if not isinstance(pool.graphs, LazyGraphs):  # which are ours, and may be thousands
            _check_graphs(pool.graphs, num_workers)
        return pool


def _check_graphs(graphs: Sequence[Graph], size: int) -> None:
    """Raises ValueError unless all graphs have weights for `size` workers that keep their mean."""
    for number, graph in enumerate(graphs):
        shapes = np.shape(graph.receive_weights), np.shape(graph.self_weights)
        if shapes != (wanted := ((len(graph.messages), size), (size,))):
            raise ValueError(f"the weights of graph {number} must have the shapes {wanted}, got {shapes}.")
        if len(graph.messages) != len(graphs[0].messages):
            raise ValueError(
                f"all graphs of a pool must have equally many messages, got {len(graphs[0].messages)} in the first and "
                f"{len(graph.messages)} in graph {number}. Repeat a message with weights of 0."
            )
        sources = graph.sources()
        if np.any(graph.receive_weights[sources < 0]):
            raise ValueError(
                f"graph {number} has a weight for a message that a worker does not receive. Set it to 0."
            )
        sent = np.bincount(sources[sources >= 0], graph.receive_weights[sources >= 0], size)
        _check_sums(
            f"the weights of graph {number}",
            graph.self_weights + graph.receive_weights.sum(0),
            graph.self_weights + sent,
        )


def _check_sums(what: str, rows: np.ndarray, columns: np.ndarray) -> None:
    for kind, sums in (("row", rows), ("column", columns)):
        worst = int(np.argmax(np.abs(sums - 1)))
        if not abs(sums[worst] - 1) <= 1e-6:
            raise ValueError(
                f"{what} must be doubly stochastic, but {kind} {worst} sums to {sums[worst]:.6g}. Rows and columns must "
                "each sum to 1, or the mean over the workers would move."
            )


def check_topology(value: object) -> None:
    """Raises TypeError unless `value` is a Topology. Suggests the call for a name, an uncalled function, or a matrix."""
    if isinstance(value, Topology):
        return
    call = "random_pairs()"
    name = value if isinstance(value, str) else getattr(value, "__name__", "")
    if name in ("random_pairs", "random_ring", "ring", "exponential", "complete"):
        call = f"{name}()"
    elif name == "mixing_matrix" or isinstance(value, list | tuple) or hasattr(value, "shape"):
        call = "mixing_matrix(your matrix)"
    given = f"the function {name}" if inspect.isroutine(value) else repr(value)
    raise TypeError(f"topology must be a gasloc_jax.Topology, got {given}. Write topology=gasloc_jax.{call}.")


def _to_float64_matrix(matrix: Any) -> np.ndarray:
    """Converts a user's mixing matrix to float64, and raises ValueError if it is ragged or not real."""
    try:
        array = np.asarray(matrix)
        if array.dtype.kind in "cSUMm":
            raise TypeError(f"dtype {array.dtype}")
        return array.astype(np.float64)
    except (TypeError, ValueError) as error:
        raise ValueError(
            f"a mixing matrix must hold real numbers in rows of equal length, got {matrix!r}. Give one row for each "
            "worker, with a weight for each worker."
        ) from error


def _single_worker_pool(name: str) -> Pool:
    return Pool(name, 1, (graph_from_matrix(np.ones((1, 1))),))


def _check_seed(seed: object) -> None:
    check_integer("seed", seed, 0, "All processes must use the same one.")


def _matching_graph(pairs: list[tuple[int, int]], num_workers: int) -> Graph:
    """Builds the graph in which the given pairs average, and an unpaired worker keeps its value."""
    both = both_directions(pairs)
    receive = np.zeros((1, num_workers))
    receive[0, [destination for _, destination in both]] = 0.5
    return Graph((both,), receive, 1.0 - receive[0])


def random_pairs(seed: int = 0) -> Topology:
    """Returns the topology in which workers average in random pairs. With an odd W, one has no partner.

    The pool is the W - 1 (even W) or W (odd W) matchings of a round-robin tournament, with workers relabelled by the seed.
    They are drawn uniformly, so that every pair is equally likely. A worker sends one message a round.

    Args:
      seed: of the relabelling and the draws; the same on all processes.

    Raises:
      ValueError: seed is not a whole number >= 0.

    Example:
      >>> import gasloc_jax
      >>> pool = gasloc_jax.random_pairs(seed=1).build(8)
      >>> len(pool.graphs), round(pool.expected_gap(), 3)
      (7, 0.571)
    """
    _check_seed(seed)

    def make(size: int) -> Pool:
        if size == 1:
            return _single_worker_pool("random_pairs")
        label = seeded_permutation(seed, 0, size)
        # The circle method: workers stand in a circle and are paired across it, which turns by one place for each matching.
        # For an even W the last worker stands in the middle, and is paired with the one that is left over.
        wheel = size - 1 if size % 2 == 0 else size

        def matching(turn: int) -> Graph:
            pairs = [((turn + i) % wheel, (turn - i) % wheel) for i in range(1, (wheel + 1) // 2)]
            if size % 2 == 0:
                pairs.append((turn, size - 1))
            return _matching_graph([(int(label[a]), int(label[b])) for a, b in pairs], size)

        return Pool("random_pairs", size, LazyGraphs(wheel, matching), seed)

    return Topology("random_pairs", make)


def _ring_graph(order: Any, peers: int = 2) -> Graph:
    """Builds the graph in which each worker averages with its nearest neighbours in a ring, with equal weights."""
    size = len(order)
    peers = min(peers, size - 1)
    offsets = [side * distance for distance in range(1, size) for side in (1, -1)][:peers]  # 1, -1, 2, ...
    messages = []
    for offset in offsets:
        pairs = [(int(order[i]), int(order[(i + offset) % size])) for i in range(size)]
        messages.append(tuple(sorted(pairs)))
    weight = 1 / (peers + 1)
    return Graph(tuple(messages), np.full((peers, size), weight), np.full(size, weight))


def random_ring(seed: int = 0, pool: int = 64, *, peers: int = 2) -> Topology:
    """Returns the topology in which each worker averages with its nearest neighbours in a new random ring each round.

    A worker sends a message to each peer, and all weights are 1 / (peers + 1).

    Args:
      seed: of the rings and the draws; the same on all processes.
      pool: number of different rings to draw from, at most all (W-1)!/2. A small pool has a smaller spectral gap than
        uniformly random rings: see `Pool.expected_gap`.
      peers: half of them on each side; all other workers if there are no more.

    Raises:
      ValueError: seed is not a whole number >= 0, pool not one >= 1, or peers no even one >= 2.

    Example:
      >>> import gasloc_jax
      >>> len(gasloc_jax.random_ring().build(5).graphs)
      12
    """
    _check_seed(seed)
    check_integer("pool", pool, 1, "Typical: 64.")
    check_integer("peers", peers, 2, "random_pairs has one.")
    if peers % 2:
        raise ValueError(f"peers must be even, half of them on each side, got {peers}. Use {peers + 1}.")

    def make(size: int) -> Pool:
        if size == 1:
            return _single_worker_pool("random_ring")
        # There are (W-1)!/2 different rings, which from 12 workers on is more than any practical pool.
        num_rings = min(pool, max(1, math.factorial(size - 1) // 2)) if size < 12 else pool
        rings: dict[tuple[int, ...], None] = {}
        for number in itertools.count():
            if len(rings) >= num_rings:
                break
            # Each ring has one canonical order: from worker 0 on, towards its smaller neighbour.
            order = seeded_permutation(seed, number, size)
            order = np.roll(order, -int(np.argmin(order)))
            if size > 2 and order[1] > order[-1]:
                order = np.roll(order[::-1], 1)
            rings[tuple(order.tolist())] = None
        return Pool("random_ring", size, tuple(_ring_graph(order, peers) for order in rings), seed)

    return Topology("random_ring", make)


def ring() -> Topology:
    """Returns the fixed ring 0, 1, .., W-1 with weights 1/3. It has two messages per round and a gap of order 1/W^2."""

    def make(size: int) -> Pool:
        return _single_worker_pool("ring") if size == 1 else Pool("ring", size, (_ring_graph(range(size)),))

    return Topology("ring", make)


def exponential() -> Topology:
    """Returns the topology in which, in round t, each worker averages with the one 2^(t mod ceil(log2 W)) before it.

    One message a round. By mixing alone all workers agree after log2 W rounds if W is a power of 2. Momentum works against
    that: with Nesterov's, rate 0.7 and momentum 0.9, the squared disagreement changes in a round by a factor of 0.61 with 8
    workers, 1.008 with 16 and 1.20 with 32; see `Pool.growth`.

    With int4 messages and W a power of 2, worker i averages with i xor 2^t instead, because only pairs preserve the mean
    exactly in that codec. For other W it is preserved in expectation.
    """

    def make(size: int) -> Pool:
        if size == 1:
            return _single_worker_pool("exponential")
        graphs = []
        for power in range(math.ceil(math.log2(size))):
            pairs = tuple((i, (i + 2**power) % size) for i in range(size))
            graphs.append(Graph((pairs,), np.full((1, size), 0.5), np.full(size, 0.5)))
        return Pool("exponential", size, tuple(graphs))

    return Topology("exponential", make)


def with_noisy_messages(topology: Topology, noise: float) -> Topology:
    """Adapts a topology to a codec whose errors cancel only within pairs. See `Pool` for `noise`.

    If W is a power of two, the pairs of a hypercube replace the directed exponential graph, and mix as fast.
    """

    def make(size: int) -> Pool:
        pool = dataclasses.replace(topology.make(size), _noise=noise)
        if topology.name != "exponential" or size == 1 or size & (size - 1):  # not a power of 2
            return pool
        bits = [1 << power for power in range(size.bit_length() - 1)]
        matchings = ([(i, i | bit) for i in range(size) if not i & bit] for bit in bits)
        return dataclasses.replace(pool, graphs=tuple(_matching_graph(pairs, size) for pairs in matchings))

    return Topology(topology.name, make)


def complete() -> Topology:
    """Returns the complete graph, in which all workers average by one all-reduce in every round, as in DiLoCo."""

    def make(size: int) -> Pool:
        everybody = LazyGraphs(1, lambda _: graph_from_matrix(np.full((size, size), 1 / size)))
        return Pool("complete", size, everybody, all_reduce=True)

    return Topology("complete", make)


def mixing_matrix(matrix: Any) -> Topology:
    """Returns a fixed topology from its mixing matrix, z_i = sum_j matrix[i, j] y_j.

    A message is sent for each non-zero weight off the diagonal.

    Args:
      matrix: (W, W), not negative, rows and columns summing to 1 within 1e-6.

    Raises:
      ValueError: it is not doubly stochastic, so that the mean over the workers would move; not square; or not of real
        numbers. `make_round` raises it for another number of workers.

    Example:
      >>> import gasloc_jax
      >>> gasloc_jax.mixing_matrix([[0.75, 0.25], [0.25, 0.75]]).build(2).expected_gap()
      0.75
    """
    weights = _to_float64_matrix(matrix)
    if weights.ndim != 2 or weights.shape[0] != weights.shape[1] or weights.size == 0:
        raise ValueError(
            f"a mixing matrix must be square, got shape {weights.shape}. Give one row for each worker."
        )
    if not np.isfinite(weights).all() or (weights < 0).any():
        raise ValueError(
            f"a mixing matrix must hold finite weights >= 0, got {weights.min()} as its least. Use 0 for no message."
        )
    _check_sums("a mixing matrix", weights.sum(axis=1), weights.sum(axis=0))

    def make(size: int) -> Pool:
        if size != weights.shape[0]:
            raise ValueError(
                f"the mixing matrix must have a row for each worker, got {weights.shape[0]} rows for {size} workers. "
                "Give a matrix of that size, or use random_pairs(), which fits any number."
            )
        return Pool("mixing_matrix", size, (graph_from_matrix(weights),))

    return Topology("mixing_matrix", make)
