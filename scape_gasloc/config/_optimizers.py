"""Lists the optimizers, with what the trainer, the memory estimate and `plan` need to know about each."""

import dataclasses
import functools
import inspect
from collections.abc import Callable
from typing import Any

import jax
import optax
from jax.typing import DTypeLike

import scape_jax
from _scape_common.typing import Params
from scape_jax._core.chain import make_optimizer
from scape_jax._core.checks import check_hyperparameters

# Updates get the size of AdamW's, so that one learning rate and one weight decay serve both (arXiv 2502.16982).
_UPDATE_RMS = 0.2
_signature = functools.cache(inspect.signature)


def make_muon(
    momentum: Any,
    nesterov: bool,
    learning_rate: optax.ScalarOrSchedule,
    *,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: Any = None,
    clip_norm: float | None = 1.0,
    axis_name: str | None = None,
    payload_dtype: DTypeLike = "float32",
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> scape_jax.Optimizer:
    """Builds a dense all-reduce, then optax's Muon for the layers' matrices, and AdamW with `b1` and `b2` for the rest."""
    check_hyperparameters(b1, b2, eps)
    if "consistent_rms" not in inspect.signature(optax.contrib.muon).parameters:
        raise ValueError(f"name muon needs a newer optax than {optax.__version__}. Run pip install -U optax.")
    # At -1 it returns the bare direction. Its own weight decay for AdamW would take no mask.
    direction = optax.contrib.muon(
        -1.0,
        beta=momentum,
        nesterov=nesterov,
        eps=eps,
        adam_b1=b1,
        adam_b2=b2,
        muon_weight_dimension_numbers=_muon_dimension_numbers,
        consistent_rms=_UPDATE_RMS,
    )
    mean = scape_jax.all_reduce_gradients(axis_name, clip_norm, payload_dtype, skip_nonfinite, skip_spike)
    tx, rates = optax.chain(mean, direction), (learning_rate, weight_decay, weight_decay_mask)
    return make_optimizer(tx, *rates, method="all_reduce", payload_dtype=payload_dtype)


muon = functools.partial(make_muon, 0.95, True)


def _muon_dimension_numbers(params: Params) -> Any:
    """Selects the stacked layer matrices for Muon. They are the only leaves with three axes: (layer, input, output)."""
    of_layers = optax.contrib.MuonDimensionNumbers(reduction_axis=1, output_axis=2)
    return jax.tree.map(lambda x: of_layers if x.ndim == 3 else None, params)


@dataclasses.dataclass(frozen=True)
class Spec:
    """Describes one of the trainer's optimizers. All sizes are in bytes per parameter.

    Attributes:
      build: (learning rate, **arguments) -> a scape_jax.Optimizer. It gets the settings that its signature names.
      summary: for --help.
      state_bytes: its state on a worker.
      update_bytes: what an update in float32 reads and writes at least. For SCAPE at density 0.1 and onebit, what their
        compiled programs move.
      common_bytes: the part of `state_bytes` that is replicated.
      owned_bytes: further state that is sharded over the workers.
      compresses: whether it sends less than a dense all-reduce.
      has_rows: whether its state is laid out in rows of the local shard, and so is tied to one sharding.
      needs_whole_matrices: whether its update cannot be computed shard by shard.
    """

    build: Callable[..., Any]
    summary: str
    state_bytes: float
    update_bytes: float
    common_bytes: float = 0
    owned_bytes: float = 0
    compresses: bool = True
    has_rows: bool = False
    needs_whole_matrices: bool = False

    def takes(self, argument: str) -> bool:
        return argument in _signature(self.build).parameters


_topk_adamw = functools.partial(scape_jax.topk, optimizer="adamw")
_topk_adams = functools.partial(scape_jax.topk, optimizer="adams")

OPTIMIZERS = {
    "scape": Spec(scape_jax.scape, "SCAPE", 4.25, 27.6, common_bytes=0.25, has_rows=True),
    "onebit": Spec(scape_jax.onebit, "one bit per parameter", 4, 27, owned_bytes=4, has_rows=True),
    "adamw": Spec(scape_jax.adamw, "dense AdamW", 8, 28, common_bytes=8, compresses=False),
    "adams": Spec(scape_jax.adams, "dense AdamS", 4, 20, common_bytes=4, compresses=False),
    "muon": Spec(muon, "dense Muon", 4.5, 20, common_bytes=4.5, compresses=False, needs_whole_matrices=True),
    "topk_adamw": Spec(_topk_adamw, "AdamW on top-k gradients with error feedback", 12, 28, common_bytes=8),
    "topk_adams": Spec(_topk_adams, "the same with AdamS", 8, 20, common_bytes=4),
    "demo": Spec(scape_jax.demo, "DeMo", 4, 36),
    "sparseloco": Spec(scape_jax.sparseloco, "SparseLoCo with one local step", 12, 44),
    "distributed_lion": Spec(scape_jax.distributed_lion, "a majority vote on the signs of Lion", 4, 28),
}


def names_taking(argument: str) -> str:
    """Lists the optimizers that accept a setting, for error messages."""
    return " or ".join(name for name, kind in OPTIMIZERS.items() if kind.takes(argument))
