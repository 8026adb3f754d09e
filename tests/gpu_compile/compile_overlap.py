"""Shows which collectives of `llama500m` XLA schedules beside the model's passes, and the memory that it plans.

python -m tests.gpu_compile.compile_overlap 8.0 8.9 9.0
"""

import json
import sys
from unittest import mock

import jax

from pallas_kernels import _compat, _dispatch
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.simulate import compiled_memory, gpu_compiler
from tests.gpu_compile import deviceless, hlo
from tests.gpu_compile.compile_cards import target_of

_DENSE = {"optimizer.name": "adamw", "optimizer.density": 1.0}
_OVERLAP = _DENSE | {"optimizer.bits": 2, "optimizer.overlap": True}
_DELAY = _DENSE | {"mesh.worker": 8, "mesh.data": 1, "outer.local_steps": 10, "outer.delay": 5}
RUNS = {
    "compress": _DENSE | {"optimizer.bits": 2},
    "overlap": _OVERLAP,
    "overlap, one micro-batch": _OVERLAP | {"data.accumulate": 1, "data.global_batch": 32},
    "compress, nodes": _DENSE | {"optimizer.bits": 2, "mesh.data": 2, "mesh.replicas": 4},
    "overlap, nodes": _OVERLAP | {"mesh.data": 2, "mesh.replicas": 4},
    "overlap, FSDP": _OVERLAP | {"mesh.data": 2, "mesh.fsdp": 4},
    "overlap, bfloat16": _DENSE | {"optimizer.overlap": True, "optimizer.payload_dtype": "bfloat16"},
    "overlap, float32": _DENSE | {"optimizer.overlap": True},
    "SCAPE": {},
    "delay": _DELAY | {"outer.name": "diloco"},
    "delay, int4": _DELAY | {"outer.name": "diloco", "outer.payload_dtype": "int4"},
    "delay, ring": _DELAY | {"outer.name": "gasloc", "outer.topology": "ring", "outer.payload_dtype": "int8"},
    "delay, pair in int4": _DELAY | {"mesh.worker": 2, "outer.name": "gasloc", "outer.payload_dtype": "int4"},
}


def config_of(name):
    return settings.update(settings.preset("llama500m"), {"mesh.data": 8} | RUNS[name])


def collectives_of(text):
    """Lists [name in JAX, operand bytes, the model's loops and products beside it] for collectives outside loops."""
    found, in_flight = [], {}
    for op in hlo.entry_operations(text):
        # XLA makes a permute synchronous if nothing runs beside it.
        if (starts := op.name.endswith("-start")) or op.name == "collective-permute":
            found.append([op.source.rpartition("/")[2], sum(map(hlo.shape_bytes, op.operands)), 0])
            if starts:
                in_flight[op.label] = found[-1]
        elif op.name.endswith("-done"):
            del in_flight[op.uses[0]]
        elif (op.name == "while" and op.bytes > 1e9) or ("cublas" in op.name and "jvp(" in op.source):
            for collective in in_flight.values():
                collective[2] += 1
    return found


def main(capability, name):
    mock.patch.object(_dispatch, "capability", return_value=float(capability)).start()
    mock.patch.object(_compat, "assumed_capability", return_value=round(10 * float(capability))).start()
    gpu_compiler.allow_cudnn()
    config = settings.update(config_of(name), {"model.attention": "cudnn"})
    step = compiled_memory._build_step(config, deviceless.devices(config.mesh.devices, target_of(capability)))
    with jax.sharding.use_abstract_mesh(step.mesh.abstract_mesh):
        compiled = compiled_memory._lower_step(config, step, step.mesh).compile()
    stats, parameters = compiled.memory_analysis(), models.num_params(config.model.build())
    memory = (stats.argument_size_in_bytes + stats.temp_size_in_bytes) / parameters
    print(
        json.dumps(
            {"bytes_per_parameter": round(memory, 2), "collectives": collectives_of(compiled.as_text())}
        )
    )


def report(capability, name):
    return deviceless.run("tests.gpu_compile.compile_overlap", capability, name, with_code=False)[0]


if __name__ == "__main__":
    for capability in sys.argv[1:]:
        for name in RUNS:
            print(capability, name, report(capability, name), flush=True)
