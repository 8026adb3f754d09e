"""Defines the trainer's dense Muon, for models whose layers' matrices are stacked along a first axis."""

import functools
from typing import Any

import jax
import optax
from jax.typing import DTypeLike

from _scape_common.typing import ParamMask, Params
from scape_jax._baselines.all_reduce import all_reduce_gradients
from scape_jax._core.chain import Optimizer, make_optimizer
from scape_jax._core.checks import check_hyperparameters
from scape_jax._core.method import Method
from scape_jax._core.wire import dense_bytes

# Updates get the size of AdamW's, so that one learning rate and one weight decay serve both (arXiv 2502.16982).
_UPDATE_RMS = 0.2


def muon(
    learning_rate: optax.ScalarOrSchedule,
    *,
    momentum: float = 0.95,
    b1: float = 0.9,
    b2: float = 0.95,
    eps: float = 1e-8,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    axis_name: str | None = None,
    payload_dtype: DTypeLike = "float32",
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> Optimizer:
    """Builds a dense all-reduce, then optax's Muon for the layers' matrices, and AdamW with `b1` and `b2` for the rest."""
    check_hyperparameters(b1, b2, eps)
    # At -1 it returns the bare direction. Its own weight decay for AdamW would take no mask.
    direction = optax.contrib.muon(
        -1.0,
        beta=momentum,
        nesterov=True,
        eps=eps,
        adam_b1=b1,
        adam_b2=b2,
        muon_weight_dimension_numbers=_dimension_numbers,
        consistent_rms=_UPDATE_RMS,
    )
    mean = all_reduce_gradients(axis_name, clip_norm, payload_dtype, skip_nonfinite, skip_spike)
    tx = make_optimizer(optax.chain(mean, direction), learning_rate, weight_decay, weight_decay_mask)
    return tx.with_fields(wire=functools.partial(dense_bytes, payload_dtype=payload_dtype))


def _dimension_numbers(params: Params) -> Any:
    """Selects the stacked layer matrices for Muon. They are the only leaves with three axes: (layer, input, output)."""
    of_layers = optax.contrib.MuonDimensionNumbers(reduction_axis=1, output_axis=2)
    return jax.tree.map(lambda x: of_layers if x.ndim == 3 else None, params)


MUON = Method(
    summary="dense Muon",
    build=muon,
    settings=("b1", "b2", "eps", "payload_dtype"),
    sent_bytes=dense_bytes,
    state_bytes=4.5,
    replicated_bytes=4.5,
    update_bytes=20,
    compresses=False,
    needs_whole_matrices=True,
)
