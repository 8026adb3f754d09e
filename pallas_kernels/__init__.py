"""Hot loops of the optimizers, one folder for each operation (SCAPE, arXiv 2607.01678, section 4).

An operation's `reference.py` is its plain-JAX form: it runs on every device, and kernels are tested against it.
`pallas.py` is a GPU kernel, written in Pallas for its Triton backend. Operations in the middle of a step also have
`triton.py`, the same kernel in Triton itself, called through jax-triton (the extra `cuda`): JAX is to lose the Triton
backend of Pallas. `native.c` holds kernels for CPUs (docs/cpu.md).

Operations with a kernel take `implementation`. None runs Pallas' kernel in a program that is lowered for CUDA, if it
supports the shape and dtype, and the reference elsewhere; "xla", "pallas" and "triton" name one, which then runs or raises
NotImplementedError. Under `jax.shard_map` kernels see a worker's own arrays; XLA cannot divide one over devices by itself.
"""

import importlib
import sys

from pallas_kernels._dispatch import IMPLEMENTATIONS, divided_by_xla
from pallas_kernels._rows import MAX_KERNEL_BLOCK

__all__ = ["IMPLEMENTATIONS", "MAX_KERNEL_BLOCK", "divided_by_xla"]

# Programs import these by their earlier paths, too: pallas_kernels.gloo is pallas_kernels.workers.gloo.
for _name in ("digest", "gloo", "host_memory", "replica", "resized", "start", "trees", "weights"):
    _module = importlib.import_module(f"pallas_kernels.workers.{_name}")
    sys.modules[f"{__name__}.{_name}"] = globals()[_name] = _module
