"""Prints the CPU time that the verification of kernels adds to a first start of llama500m on four GPUs.

    STUB_DEVICES=4 python -m tests.gpu_stub.stub -m tests.gpu_stub.verification_cost compress

The other methods are scape and onebit, and an implementation may follow. The time includes ptxas and the stub's interpreter.
"""

import os
import sys

import jax
import optax

import scape_jax
from pallas_kernels import _verify
from scape_gasloc import models
from scape_gasloc.config.presets import llama500m

os.environ["XLA_FLAGS"] += " --xla_gpu_disable_gpuasm_optimizations=false"
find_fault, secs = _verify.find_fault, []


def timed(*arguments):
    before = sum(os.times()[:4])
    assert not (fault := find_fault(*arguments)), fault
    secs.append(sum(os.times()[:4]) - before)


_verify.find_fault = timed
method, implementation, *_ = *sys.argv[1:], None
options = {"axis_name": "data", "implementation": implementation}
tx = {
    "compress": lambda: optax.chain(scape_jax.compress(**options), optax.adamw(1e-3)),
    "scape": lambda: scape_jax.scape(1e-3, density=0.01, rule="paper", density_warmup_steps=1000, **options),
    "onebit": lambda: scape_jax.onebit(1e-3, **options),
}[method]()
params = models.abstract_params(llama500m().model.build())
mesh = jax.sharding.Mesh(jax.devices(), ("data",))
step = scape_jax.make_train_step(lambda params, batch: optax.tree.norm(params) * batch.mean(), tx, mesh)
step.lower(step.abstract_params(params), step.abstract_state(params), jax.ShapeDtypeStruct((8,), "float32"))
print(f"{method}: {len(secs)} kernels verified in {sum(secs):.1f} CPU-seconds")
