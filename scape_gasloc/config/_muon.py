"""Applies optax's Muon to the trainer's models after a dense all-reduce."""

import functools
import inspect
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
    """Builds an optimizer that uses Muon for the layers' matrices, and AdamW with `b1` and `b2` for the rest."""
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
