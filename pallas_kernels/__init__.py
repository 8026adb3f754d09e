"""Implements the hot loops of the optimizers as kernels, with one folder for each operation.

    folder        serves                      kernels for    does
    moment_pass   SCAPE                       GPU            before the exchange: the payload, and the next mask
    apply_pass    SCAPE                       GPU            after the exchange: moment, residual and parameters
    select        SCAPE, top-k, SPICE         GPU            the top k of each row, as a mask
    compact       SCAPE, top-k, SPICE         GPU            masks to positions and back
    bits          SCAPE, top-k                GPU            packs and unpacks masks
    masked        SPICE                       CPU            the top k of each row, as a mask and as positions
    one_bit       onebit                      GPU, CPU       rotates, encodes, sums and decodes
    _compress     compress                    GPU            projects, quantizes, decodes and updates the residual
    dense_pass    AdamW, AdamS                CPU            the update
    _gram         whitening                   CPU            a matrix times its transpose
    _whiten       whitening                   CPU            the whole step of a small matrix

`touched.py` and `few_bits.py` are plain JAX for messages of few bits: which rows have a gradient, and codes of 1 to 4 bits.

An operation's `reference.py` is its plain-JAX version: it runs on every device, and kernels are tested against it.
`triton.py` has its GPU kernels, which jax-triton calls (the extra `cuda`). A `mosaic.py` has Pallas kernels for Mosaic GPU,
which pack and compact masks on Hopper cards. SCAPE's passes can run their reference around these. `native.c` holds kernels
for CPUs.

Operations with a kernel take `implementation`. In a program that is lowered for CUDA, None prefers Triton to Mosaic GPU,
and takes the reference if neither supports the call. "triton", "pallas" (Mosaic GPU) and "xla" (the reference) name one,
which then runs or raises NotImplementedError. Under `jax.shard_map` kernels see a worker's local arrays; XLA cannot
partition one by itself.

Before its first use on a card, `_verify.py` compares a kernel with its reference on a call from `_samples.py`. If that
fails, None takes the reference in all processes (`_admission.py`), and a named kernel raises RuntimeError.
"""

from pallas_kernels._dispatch import IMPLEMENTATIONS, partitioning_obstacle
from pallas_kernels._rows import MAX_KERNEL_BLOCK

__all__ = ["IMPLEMENTATIONS", "MAX_KERNEL_BLOCK", "partitioning_obstacle"]
