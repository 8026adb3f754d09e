"""Predicts the sparse step times of SCAPE's paper (arXiv 2607.01678) from its dense ones alone.

The paper has three dense results: two step times at 64 GPUs, and how well 4 to 64 GPUs scale. Three unknowns explain them:

    secs = compute of a GPU's shard  +  a time that no number of workers shortens  +  bytes of the ring / bandwidth

Assumptions: compute is divided evenly over the GPUs, and differs between the two models like their operations; all GPUs have
the same link rate inside and between machines; the fixed time is the same for both models; only the masks overlap with the
compute. The sparse steps are then simulated with these three numbers: fp32 values, bitmap masks gathered during the compute,
no time for selecting entries.
"""

import dataclasses
import functools

import numpy as np

import scape_jax
from scape_gasloc import models
from scape_gasloc.config import preset
from scape_gasloc.network._links import Machine, Network
from scape_gasloc.simulate._methods import METHODS, scape_method
from scape_gasloc.simulate._simulate import predict
from scape_gasloc.train._hardware import flops_per_token

FEW, MANY = 4, 64
_LARGER = "llama1p8b"
DENSE_SECS = {"llama500m": 1.754, "llama1p8b": 4.804}  # at 64 GPUs
DENSE_SCALING = 0.176  # of the larger model from 4 to 64 GPUs: secs(4) / (16 secs(64))
PUBLISHED = {
    ("llama500m", 0.1): 1.077, ("llama500m", 0.01): 0.908, ("llama1p8b", 0.1): 1.983, ("llama1p8b", 0.01): 1.473,
}  # fmt: skip
PUBLISHED_SCALING = {0.1: 0.372, 0.01: 0.478}


@dataclasses.dataclass(frozen=True)
class Fit:
    """Holds the fit: the larger model's compute time on 64 GPUs, the fixed time per step, and a link's payload bit/s."""

    compute_secs: float
    fixed_secs: float
    bits: float


@dataclasses.dataclass(frozen=True)
class Result:
    """Pairs a published step time or scaling efficiency with its prediction."""

    name: str
    published: float
    predicted: float

    @property
    def error(self) -> float:
        return self.predicted / self.published - 1.0


@functools.cache
def fit() -> Fit:
    """Fits compute time, fixed overhead and bandwidth to the paper's three dense results."""
    measured = [
        ("llama500m", MANY, DENSE_SECS["llama500m"]),
        (_LARGER, MANY, DENSE_SECS[_LARGER]),
        (_LARGER, FEW, DENSE_SCALING * DENSE_SECS[_LARGER] * MANY / FEW),
    ]
    rows = []
    for name, workers, _ in measured:
        params = models.abstract_params(models.preset(name))
        sent = scape_jax.wire_bytes(params, num_workers=workers, method="all_reduce").total_bytes
        rows.append([_relative_compute(name, workers), 1.0, 8.0 * sent])
    compute, fixed, inverse_bits = np.linalg.solve(np.array(rows), [secs for *_, secs in measured])
    return Fit(float(compute), float(fixed), 1.0 / float(inverse_bits))


def _relative_compute(name: str, workers: int) -> float:
    """Returns the FLOPs per GPU and step, relative to the larger model on 64 GPUs."""
    return _step_flops(name) / _step_flops(_LARGER) * MANY / workers


def _step_flops(name: str) -> float:
    recipe = preset(name)
    return recipe.tokens_per_step * flops_per_token(recipe.model.build(), recipe.data.length)


def step_secs(name: str, workers: int, density: float | None) -> float:
    """Predicts a step with the fitted values; without a density it is dense."""
    fitted = fit()
    compute = fitted.compute_secs * _relative_compute(name, workers)
    method = METHODS["adams"]
    if density is not None:
        method = scape_method("paper", density, selection="leaf", codec="bitmap")
    machine = Machine(forward_secs=compute / 3, backward_secs=compute * 2 / 3, update_secs=fitted.fixed_secs)
    params = models.abstract_params(models.preset(name))
    return predict(method, params, workers, Network(upload_bits=fitted.bits), machine).step_secs


def results() -> list[Result]:
    """Predicts the paper's sparse results: step times on 64 GPUs, and strong scaling of the larger model."""
    times = [
        Result(f"{name}, d={density:g}, {MANY} GPUs, secs", published, step_secs(name, MANY, density))
        for (name, density), published in PUBLISHED.items()
    ]
    scaling = []
    for density, published in PUBLISHED_SCALING.items():
        predicted = step_secs(_LARGER, FEW, density) / (step_secs(_LARGER, MANY, density) * MANY / FEW)
        scaling.append(Result(f"{_LARGER}, d={density:g}, scaling {FEW} to {MANY}", published, predicted))
    return times + scaling


def explanation() -> str:
    """Describes assumptions, fitted values, and where the predictions are wrong."""
    fitted = fit()
    missing = ", ".join(
        f"{name} d={density:g} {(secs - step_secs(name, MANY, density)) * 1e3:.0f} ms"
        for (name, density), secs in PUBLISHED.items()
    )
    rate = _step_flops(_LARGER) / MANY / fitted.compute_secs
    return (
        f"Fitted to the three dense figures alone: {fitted.compute_secs * 1e3:.0f} ms of compute for {_LARGER} at {MANY} "
        f"GPUs, {fitted.fixed_secs * 1e3:.0f} ms of every step that more GPUs do not shorten, and {fitted.bits / 1e9:.1f} "
        "Gbit/s of payload at each GPU's link. Assumed: compute is divided evenly over the GPUs and proportional to the "
        "models' operations, 4 and 64 GPUs have the same link rate, both models have the same fixed time, masks are "
        "gathered during the compute, and choosing entries takes no time. With the paper's batches this compute is "
        f"{rate / 1e12:.0f} TFLOP/s a GPU.\n\n"
        f"The order and most of the gain are right. Every sparse step is predicted too fast, by {missing}. This time "
        "grows with the kept entries and the model, and no dense step contains it. Choosing, packing and unpacking "
        "entries are such costs; the paper does not say how long they take in its code, so nothing was fitted to them. "
        "Scaling is predicted too well for the same reason."
    )
