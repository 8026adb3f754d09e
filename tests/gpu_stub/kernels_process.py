"""Launches every kernel of the given operations, and compares its results with those of plain JAX on the CPU."""

import functools
import sys

import jax

from scripts.gpu._calls import OPS
from scripts.gpu._tasks import judge

cpu, gpu = jax.devices("cpu")[0], jax.devices()[0]
on_cpu = functools.partial(jax.jit, compiler_options={"xla_backend_optimization_level": 0})
language, *names = sys.argv[1:]
for name in names:
    op = OPS[name]
    call = op.calls["odd_tail"]
    bind = functools.partial(functools.partial, op.function, **call.static)
    with jax.default_device(cpu):
        inputs = on_cpu(functools.partial(op.inputs, call))(jax.random.key(0))
        want = on_cpu(bind(implementation="xla"))(*inputs)
    got = jax.jit(bind(implementation=language))(*jax.device_put(inputs, gpu))
    verdict = judge(jax.device_put(got, cpu), jax.device_put(want, cpu), op.inexact)
    assert verdict["status"] == "equal", (name, language, verdict)
    print(name, language, "equal")
