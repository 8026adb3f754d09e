"""Implements GASLoC, in which workers take local steps and then average over a random graph (arXiv 2606.11081).

Start with `with_gossip`, which wraps your training step. To exchange in every step instead, use `scape_jax.compress`.
"""

from _scape_common.collectives.traffic import traffic
from _scape_common.hosts.join import join_hosts
from _scape_common.memory.heap import keep_heap
from _scape_common.mesh.shared_mesh import SharedMesh, shared_mesh
from _scape_common.pickles import Unpickler
from gasloc_jax._gossip.graphs import Graph, Pool
from gasloc_jax._gossip.payload import Payload, make_payload
from gasloc_jax._gossip.topology import (
    Topology,
    complete,
    exponential,
    mixing_matrix,
    random_pairs,
    random_ring,
    ring,
)
from gasloc_jax._make_round import make_round
from gasloc_jax._outer.base import STATIC_ARGS, OuterOptimizer
from gasloc_jax._outer.baselines import (
    NoLoCoState,
    dadam,
    diloco,
    local_dadam,
    local_gossip,
    local_sgd,
    noloco,
)
from gasloc_jax._outer.gasloc import GaslocState, NesterovGossipState, gasloc, nesterov_gossip
from gasloc_jax._round.adaptive_steps import AdaptiveLocalSteps
from gasloc_jax._round.fragments import layers_are_stacked
from gasloc_jax._round.inputs import make_mesh
from gasloc_jax._round.local_step import LocalStep, make_local_step
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import RoundState
from gasloc_jax._with_gossip.wrapper import with_gossip
from gasloc_jax.swarm._onlooker import Onlooker
from gasloc_jax.swarm._round import SwarmRound
from gasloc_jax.swarm._status import Status
from gasloc_jax.swarm._swarm import Swarm

__all__ = [
    "STATIC_ARGS",
    "AdaptiveLocalSteps",
    "GaslocState",
    "Graph",
    "LocalStep",
    "NesterovGossipState",
    "NoLoCoState",
    "Onlooker",
    "OuterOptimizer",
    "Payload",
    "Pool",
    "Round",
    "RoundState",
    "SharedMesh",
    "Status",
    "Swarm",
    "SwarmRound",
    "Topology",
    "Unpickler",
    "complete",
    "dadam",
    "diloco",
    "exponential",
    "gasloc",
    "join_hosts",
    "keep_heap",
    "layers_are_stacked",
    "local_dadam",
    "local_gossip",
    "local_sgd",
    "make_local_step",
    "make_mesh",
    "make_payload",
    "make_round",
    "mixing_matrix",
    "nesterov_gossip",
    "noloco",
    "random_pairs",
    "random_ring",
    "ring",
    "shared_mesh",
    "traffic",
    "with_gossip",
]
