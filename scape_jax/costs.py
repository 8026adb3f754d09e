"""Estimates from shapes alone what the methods cost in memory, operations and bytes, as the trainer does before a run."""

from scape_jax._compress.layout import leaf_stacks as compress_stacks
from scape_jax._compress.layout import sent_bytes as compress_bytes
from scape_jax._compress.layout import state_entries as compress_state_entries
from scape_jax._optax.node_traffic import flat_mesh_factor, node_bytes
from scape_jax._scape.compensated.windows import warmup_ends
from scape_jax._whiten.cost import Cost, whitening_cost

__all__ = [
    "Cost",
    "compress_bytes",
    "compress_stacks",
    "compress_state_entries",
    "flat_mesh_factor",
    "node_bytes",
    "warmup_ends",
    "whitening_cost",
]
