"""Compresses the gradient exchange of data-parallel training, as optax transformations.

`scape` (arXiv 2607.01678) is AdamS that exchanges a tenth of its entries or fewer, and takes dense AdamS's settings.
`value_and_grad` gives it per-worker gradients:

    tx = scape_jax.scape(1e-3, axis_name="data")
    grad_fn = scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=(tx, opt_state))

To keep your own optimizer, put `compress`, a 2-bit all-reduce, before it:

    tx = optax.chain(scape_jax.compress(axis_name="data"), optax.adamw(1e-3))
"""

from _scape_common.collectives.traffic import traffic
from _scape_common.hosts.join import join_hosts
from _scape_common.memory.heap import keep_heap
from _scape_common.mesh.replica import make_replica
from _scape_common.mesh.shared_mesh import SharedMesh, shared_mesh
from _scape_common.pickles import Unpickler
from scape_jax._baselines.all_reduce import AllReduceState, adams, adamw, all_reduce_gradients
from scape_jax._baselines.demo import DemoState, demo
from scape_jax._baselines.distributed_lion import DistributedLionState, distributed_lion
from scape_jax._baselines.sparseloco import SparseLoCoState, sparseloco
from scape_jax._baselines.topk import TopKState, topk, topk_gradients
from scape_jax._compress.transformation import CompressState, compress
from scape_jax._core.adams import ScaleByAdamSState, adams_rule, scale_by_adams
from scape_jax._core.chain import Optimizer
from scape_jax._core.exchange import StepStats, step_stats
from scape_jax._core.resize import resize_workers
from scape_jax._core.wire import WireBytes
from scape_jax._grad.value_and_grad import value_and_grad
from scape_jax._onebit.optimizer import onebit, scale_by_onebit
from scape_jax._onebit.state import LingeringOneBitState, OneBitState
from scape_jax._optax.make_method import make_method
from scape_jax._optax.preflight import check_equal_on_workers
from scape_jax._scape.migration import migrate_state
from scape_jax._scape.optimizer import scale_by_scape, scape
from scape_jax._scape.options import STATIC_ARGS
from scape_jax._scape.state import CompensatedState, ScaleByScapeState, ShardedScapeState
from scape_jax._scape.telemetry import telemetry
from scape_jax._train_step.bytes_sent import collective_operand_bytes
from scape_jax._train_step.layout import state_specs
from scape_jax._train_step.make_train_step import make_train_step
from scape_jax._train_step.per_shard import on_parts
from scape_jax._train_step.train_step import TrainStep
from scape_jax._train_step.worker_step import loss_and_grads
from scape_jax._whiten.transformation import WhitenState, whiten
from scape_jax.methods import wire_bytes

__all__ = [
    "STATIC_ARGS",
    "AllReduceState",
    "CompensatedState",
    "CompressState",
    "DemoState",
    "DistributedLionState",
    "LingeringOneBitState",
    "OneBitState",
    "Optimizer",
    "ScaleByAdamSState",
    "ScaleByScapeState",
    "ShardedScapeState",
    "SharedMesh",
    "SparseLoCoState",
    "StepStats",
    "TopKState",
    "TrainStep",
    "Unpickler",
    "WhitenState",
    "WireBytes",
    "adams",
    "adams_rule",
    "adamw",
    "all_reduce_gradients",
    "check_equal_on_workers",
    "collective_operand_bytes",
    "compress",
    "demo",
    "distributed_lion",
    "join_hosts",
    "keep_heap",
    "loss_and_grads",
    "make_method",
    "make_replica",
    "make_train_step",
    "migrate_state",
    "on_parts",
    "onebit",
    "resize_workers",
    "scale_by_adams",
    "scale_by_onebit",
    "scale_by_scape",
    "scape",
    "shared_mesh",
    "sparseloco",
    "state_specs",
    "step_stats",
    "telemetry",
    "topk",
    "topk_gradients",
    "traffic",
    "value_and_grad",
    "whiten",
    "wire_bytes",
]
