"""Calls the kernel `eliminate_rows` of `compress` on all devices, after planting a fault in it."""

import argparse
import functools
import os
import time

import jax
import numpy as np
import triton
import triton.language as tl

from pallas_kernels import _admission, _compress, _triton
from pallas_kernels._compress import triton as kernels


@triton.jit
def wrong(gram_ptr, inverse_ptr, size: tl.constexpr, padded: tl.constexpr):
    tl.store(inverse_ptr, tl.load(gram_ptr))


@triton.jit
def uncompilable(gram_ptr, inverse_ptr, size: tl.constexpr, padded: tl.constexpr):
    tl.store(inverse_ptr + tl.arange(0, 3), 0.0)


@triton.jit
def illegal(gram_ptr, inverse_ptr, size: tl.constexpr, padded: tl.constexpr):
    tl.store(inverse_ptr + (1 << 36), 0.0)


parser = argparse.ArgumentParser()
parser.add_argument("fault", choices=["none", "wrong", "uncompilable", "illegal", "uninstalled"])
parser.add_argument("--implementation")
parser.add_argument("--coordinator")
parser.add_argument("--rank", type=int)
parser.add_argument("--late", action="store_true", help="rank 1 traces after rank 0 has given up waiting")
options = parser.parse_args()

if options.fault == "uninstalled":
    _triton.unavailable_reason = lambda: "jax-triton is missing"
elif options.fault != "none":
    kernels.eliminate_rows = globals()[options.fault]
if options.coordinator:
    address = options.coordinator
    jax.distributed.initialize(
        address, 2, options.rank, coordinator_bind_address=address, cluster_detection_method="deactivate"
    )
    os.environ["XDG_CACHE_HOME"] += str(options.rank)

mesh = jax.sharding.Mesh(np.array(jax.devices()), ("data",))
invert = functools.partial(_compress.inverse_cholesky, implementation=options.implementation)
step = jax.jit(jax.shard_map(invert, mesh=mesh, in_specs=jax.P(), out_specs=jax.P(), check_vma=False))
gram = jax.make_array_from_process_local_data(
    jax.NamedSharding(mesh, jax.P()), 4 * np.eye(4, dtype="f")[None]
)
if options.late:
    _admission.this_process = _admission.Admission(patience_secs=0.5)
    while options.rank and not os.path.exists("traced"):
        time.sleep(0.1)
    step.trace(gram)
    os.mkdir("traced")
else:
    np.testing.assert_allclose(step(gram), np.eye(4)[None] / 2, atol=1e-4)
