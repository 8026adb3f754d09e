"""Implements the hot loops of the optimizers as GPU kernels, with one folder for each operation.

    folder        serves                  does
    moment_pass   SCAPE                   before the exchange: the payload, and the next mask
    apply_pass    SCAPE                   after the exchange: moment, residual and parameters
    select        SCAPE, top-k, SPICE     the top k of each row, as a mask
    compact       SCAPE, top-k, SPICE     masks to positions and back
    one_bit       onebit                  rotates, encodes, sums and decodes
    _compress     compress                projects, quantizes, decodes and updates the residual

SCAPE is the published rule here. Our compensated rule has no kernels.

An operation's `reference.py` is its plain-JAX version: it runs on every device, and kernels are tested against it.
`triton.py` has its GPU kernels, which jax-triton calls (the extra `cuda`). `compact/mosaic.py` and `_mosaic_bits.py` have
Pallas kernels for Mosaic GPU, which compact and pack masks on Hopper cards. SCAPE's passes can run their reference
around these.

Operations with a kernel take `implementation`. In a program that is lowered for CUDA, None prefers Triton to Mosaic GPU,
and takes the reference if neither supports the call. "triton", "pallas" (Mosaic GPU) and "xla" (the reference) name one,
which then runs or raises NotImplementedError. Under `jax.shard_map` kernels see a worker's local arrays; XLA cannot
partition one by itself.

Before its first use on a card, `_verify.py` compares a kernel with its reference on a call from `_samples.py`. If that
fails, None takes the reference in all processes (`_admission.py`), and a named kernel raises RuntimeError.
"""

from pallas_kernels._dispatch import (
    IMPLEMENTATIONS,
    MIN_CAPABILITY,
    MOSAIC_CAPABILITY,
    capability,
    old_gpu_reason,
    partitioning_obstacle,
    unavailable_reason,
)
from pallas_kernels._rows import MAX_KERNEL_BLOCK

__all__ = [
    "IMPLEMENTATIONS",
    "MAX_KERNEL_BLOCK",
    "MIN_CAPABILITY",
    "MOSAIC_CAPABILITY",
    "capability",
    "old_gpu_reason",
    "partitioning_obstacle",
    "unavailable_reason",
]
