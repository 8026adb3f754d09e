"""Predicts the sparse step times of SCAPE's paper (arXiv 2607.01678) from its dense ones, by the simulation of `plan`.

    python scripts/bench/paper_step_times.py

The paper has three dense results: two step times at 64 GPUs, and how well 4 to 64 GPUs scale. Three unknowns explain them:

    secs = compute of a GPU's shard  +  a time that no number of workers shortens  +  bytes of the ring / bandwidth

This assumes that compute is proportional to a GPU's operations, that all GPUs have the same link rate, and that both models
have the same fixed time. The sparse steps send float32 values, gather bitmap masks during the compute, and select entries
in no time.
"""

import argparse
import functools
from collections.abc import Iterator

import numpy as np

import scape_jax
from scape_gasloc import models
from scape_gasloc.config import preset
from scape_gasloc.network._links import Machine, Network
from scape_gasloc.simulate._methods import METHODS, scape_method
from scape_gasloc.simulate._simulate import predict
from scape_gasloc.train._hardware import flops_per_token
from scripts.bench._lib.tables import Row, markdown

# (configuration, GPUs) -> seconds. The time on 4 GPUs follows from the published scaling efficiency of 0.176.
DENSE_SECS = {("llama500m", 64): 1.754, ("llama1p8b", 64): 4.804, ("llama1p8b", 4): 0.176 * 16 * 4.804}
# (configuration, density) -> seconds on 64 GPUs.
SPARSE_SECS = {
    ("llama500m", 0.1): 1.077,
    ("llama500m", 0.01): 0.908,
    ("llama1p8b", 0.1): 1.983,
    ("llama1p8b", 0.01): 1.473,
}


def _petaflops_per_gpu(name: str, workers: int) -> float:
    config = preset(name)
    return config.tokens_per_step * flops_per_token(config.model.build(), config.data.length) / workers / 1e15


@functools.cache
def _fit_dense_steps() -> np.ndarray:
    """Returns the seconds per petaflop, per step and per bit that explain the dense results."""
    rows = []
    for name, workers in DENSE_SECS:
        params = models.abstract_params(models.preset(name))
        sent = scape_jax.wire_bytes(params, num_workers=workers, method="all_reduce").total_bytes
        rows.append([_petaflops_per_gpu(name, workers), 1.0, 8.0 * sent])
    return np.linalg.solve(rows, list(DENSE_SECS.values()))


def step_secs(name: str, workers: int, density: float | None) -> float:
    """Predicts a step, which is dense without a density."""
    secs_per_petaflop, fixed_secs, secs_per_bit = _fit_dense_steps().tolist()
    compute = secs_per_petaflop * _petaflops_per_gpu(name, workers)
    method = scape_method("paper", density, selection="leaf", codec="bitmap") if density else METHODS["adams"]
    machine = Machine(forward_secs=compute / 3, backward_secs=compute * 2 / 3, update_secs=fixed_secs)
    params = models.abstract_params(models.preset(name))
    return predict(method, params, workers, Network(upload_bits=1 / secs_per_bit), machine).step_secs


def table() -> Iterator[Row]:
    for (name, density), published in SPARSE_SECS.items():
        predicted = step_secs(name, 64, density)
        yield {
            "run on 64 GPUs": f"{name}, d = {density}",
            "published (s)": published,
            "predicted (s)": f"{predicted:.3f}",
            "error": f"{predicted / published - 1:+.0%}",
        }


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter).parse_args()
    print(markdown(list(table())))
