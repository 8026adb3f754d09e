"""Checks which rounds a swarm can run, and lists the settings on which its members must agree."""

import hashlib
import math
from typing import Any

import jax

from _scape_common.arrays.trees import named_leaves
from _scape_common.typing import PyTree
from gasloc_jax._gossip import modulo
from gasloc_jax._gossip.groups import GroupMixer
from gasloc_jax._gossip.spice import CHUNK, Sparse
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.worker_round import WorkerRound

PROTOCOL = "2"


def check_round_supported(worker: WorkerRound) -> None:
    """Raises ValueError unless members can run this round independently."""
    outer = worker.outer
    if not isinstance(outer, OuterOptimizer) or not outer.mixes_proposals:
        raise ValueError(
            "a swarm supports only gasloc, diloco, local_sgd and local_gossip as its outer optimizer, without an optax "
            "wrapper. To use your own optax chain, pass it to gasloc."
        )
    if isinstance(outer.mixer, GroupMixer):
        raise ValueError("groups must last, but a swarm's members come and go. Leave out group_size.")
    if modulo.for_parameters(outer.mixer.payload).of_drifts_only:
        raise ValueError(
            f"payload_dtype {outer.mixer.payload.dtype} does not work in a swarm: it carries pseudo-gradients, and a "
            "member that missed one would never catch up. Use int4, with fragments for still fewer bytes per round."
        )
    if outer.mixer.topology.name == "mixing_matrix":
        raise ValueError(
            "a mixing_matrix has a fixed size, but a swarm's members come and go. Use a topology such as random_pairs()."
        )
    if worker.delay:
        raise ValueError(
            f"delay must be 0 in a swarm, got {worker.delay}. Late proposals overlap the next steps already."
        )


def shared_settings(worker: WorkerRound, learned: tuple[Any, Any, Any], max_age: int) -> dict[str, str]:
    """Returns the settings that all members must share. `learned` has the shapes of parameters, anchor and outer state."""
    params, _, outer_state = learned
    mixer = worker.outer.mixer
    payload, pool = modulo.for_parameters(mixer.payload), mixer.topology.build(64)  # any fixed size
    values = payload.values if isinstance(payload, Sparse) else payload
    blocks = f" in blocks of {values.granularity}" if values.granularity > 1 else ""
    kept = f", {payload.keep} of {CHUNK}" if isinstance(payload, Sparse) else ""
    neighbours = "all" if pool.all_reduce else len(pool.graphs[0].messages)
    return {
        "protocol": PROTOCOL,
        "model": tree_fingerprint(params),
        "outer state": tree_fingerprint(outer_state),
        "payload": "int4" if isinstance(payload, modulo.Modulo) else f"{values.dtype}{blocks}{kept}",
        "topology": f"{pool.name} (peers {neighbours}, graphs {len(pool.graphs)}, seed {pool.seed})",
        "fragments": str(worker.fragments.count),
        "max_age": str(max_age),
    }


def tree_fingerprint(tree: PyTree) -> str:
    """Describes a pytree by its number of entries and a hash of its leaves' names and shapes."""
    shapes = repr([(name, tuple(x.shape)) for name, x in named_leaves(tree)])
    count = sum(math.prod(x.shape) for x in jax.tree.leaves(tree))
    return f"{count:,} numbers ({hashlib.sha256(shapes.encode()).hexdigest()[:8]})"
