"""Connects all groups of CPU devices that a run will use, at its start, when all processes are known to respond.

Gloo connects a replica group on first use, and fails if a process is 30 s late. Later collectives wait until the watchdog
fires. Gossip would meet new groups for hundreds of rounds, so each is used once here, where a restart loses nothing.
"""

import itertools
import math
import threading
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax
import numpy as np
from jax import lax
from jax.sharding import AxisType, Mesh, NamedSharding, PartitionSpec

from _scape_common.collectives.gloo import Pairs, tournament
from scape_gasloc.config import AXIS_NAME, WORKER_AXIS
from scape_gasloc.distributed._peer_errors import Missing, lost_peer
from scape_gasloc.distributed._peers import Peers, restart_count, supervised_members
from scape_gasloc.train._setup import Setup

# Groups of equal size into which the devices are divided, each by its place in a list.
Partition = tuple[tuple[int, ...], ...]
_MAX_STARTS = 5


def connect(setup: Setup, peers: Peers | None) -> None:
    """Exchanges 4 bytes in each group of devices that the run will use; does nothing on GPUs or in a single process.

    Every process calls it before anything is on a device.

    Raises:
      ValueError: the processes cannot reach one another.
    """
    if peers is None or jax.process_count() == 1 or jax.default_backend() != "cpu":
        return
    of_mesh = partitions(setup.mesh.shape, pairs_by_axis(setup))
    # jax.experimental.multihost_utils exchanges over one device of each process, and over all.
    of_processes = partitions({"process": jax.process_count(), "device": jax.local_device_count()}, {})
    programs = [_jit_warmup(list(setup.mesh.devices.flat), of_mesh), _jit_warmup(jax.devices(), of_processes)]
    peers.barrier()  # compiling took each process a different time
    try:
        for program, numbers in programs:
            jax.block_until_ready(program(numbers))
    except (ValueError, RuntimeError) as error:
        problem = lost_peer(error)
        if problem is None:
            raise
        _restart_all(peers, problem)
    peers.barrier()


def pairs_by_axis(setup: Setup) -> dict[str, set[Partition]]:
    """Returns, for each mesh axis, the ways in which the run's collectives divide it into smaller groups.

    Most are pairs: of gossip partners, or of an all-reduce that is built from pairwise exchanges
    (_scape_common/collectives/gloo.py). The others are the groups of `outer.group_size`.
    """
    config, shape = setup.config, setup.mesh.shape
    pairs: dict[str, set[Partition]] = {}
    # Only an all-reduce in a narrow dtype between an even number of devices is made of exchanges in pairs.
    if config.optimizer.payload_dtype == "bfloat16" and shape[AXIS_NAME] % 2 == 0:
        pairs[AXIS_NAME] = set(tournament(shape[AXIS_NAME]))
    if setup.in_rounds and shape[WORKER_AXIS] > 1:
        workers = shape[WORKER_AXIS]
        pool = setup.step.worker.outer.pool(workers)
        if pool.all_reduce:
            reduces_in_pairs = config.outer.payload_dtype != "float32" and workers % 2 == 0
            pairs[WORKER_AXIS] = set(tournament(workers)) if reduces_in_pairs else set()
        else:
            pairs[WORKER_AXIS] = set(itertools.chain.from_iterable(map(_graph_matchings, pool.graphs)))
        if pool.group_size > 1:
            pairs[WORKER_AXIS].add(tuple(map(tuple, pool.groups)))
    return pairs


def _graph_matchings(graph: Any) -> Iterable[Pairs]:
    """Returns the sets of disjoint pairs in which the graph exchanges, or none if it does not do so in pairs."""
    pairs, matchings = graph.pairs(), graph.matchings()
    if pairs is not None:
        return (pairs,)
    return () if matchings is None else matchings[0]  # The other entry assigns the messages to them.


def partitions(shape: Mapping[str, int], pairs: Mapping[str, Iterable[Partition]]) -> list[Partition]:
    """Returns the replica groups along every subset of a mesh's axes, and those of the given pairs.

    The empty set of axes makes each device a group of its own. XLA connects these through gloo too, which asks process 0.

    >>> partitions({"worker": 2, "data": 2}, {})
    [((0,), (1,), (2,), (3,)), ((0, 2), (1, 3)), ((0, 1), (2, 3)), ((0, 1, 2, 3),)]
    """
    names, sizes = list(shape), tuple(shape.values())
    device_ids = np.arange(math.prod(sizes)).reshape(sizes)
    wide_axes = [axis for axis, size in enumerate(sizes) if size > 1]
    unique: dict[Partition, None] = {}  # in order, without repetition
    for count in range(len(wide_axes) + 1):
        for chosen in itertools.combinations(wide_axes, count):
            size = math.prod(sizes[axis] for axis in chosen)
            # With the chosen axes last, each row is one group.
            rows = np.moveaxis(device_ids, chosen, range(-count, 0)).reshape(-1, size)
            unique[tuple(map(tuple, rows.tolist()))] = None
    for name, matchings in pairs.items():
        # A matching is repeated in each row of devices along its axis.
        rows = np.moveaxis(device_ids, names.index(name), -1).reshape(-1, shape[name])
        for matching in sorted(matchings):
            groups = [tuple(row[list(group)].tolist()) for row in rows for group in matching]
            unique[tuple(groups)] = None
    return list(unique)


def _jit_warmup(devices: Sequence[jax.Device], groups: Sequence[Partition]) -> tuple[Any, jax.Array]:
    """Compiles a program that exchanges a number in each group, one group after the other; returns it and its argument."""
    mesh = Mesh(np.array(devices), ("all",), axis_types=(AxisType.Auto,))
    spec = PartitionSpec("all")

    def exchange(number: jax.Array) -> jax.Array:
        for partition in groups:
            # Not linear, so that XLA cannot make one exchange of two.
            number = lax.psum(number % 7 + 1, "all", axis_index_groups=[list(group) for group in partition])
        return number

    indices = np.arange(len(devices), dtype=np.int32)
    numbers = jax.make_array_from_callback(indices.shape, NamedSharding(mesh, spec), lambda i: indices[i])
    mapped = jax.shard_map(exchange, mesh=mesh, in_specs=spec, out_specs=spec, check_vma=False)
    return jax.jit(mapped).lower(numbers).compile(), numbers


def _restart_all(peers: Peers, problem: str) -> None:
    """Makes all processes run their command again, up to _MAX_STARTS times; does not return."""
    is_supervised = bool(supervised_members())  # A supervisor restarts them itself, after a `Missing`.
    if is_supervised or restart_count() >= _MAX_STARTS:
        kind = Missing if is_supervised else ValueError
        raise kind(
            f"the processes cannot connect to one another for their exchanges: {problem}. Open all TCP ports between their "
            "hosts in the firewalls."
        )
    peers.restart_all()
    threading.Event().wait()  # until the thread that listens to the others replaces this process
