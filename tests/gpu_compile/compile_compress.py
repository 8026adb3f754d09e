"""Compiles the exchange of `compress` for llama500m on 16 H100s; one line of JSON for each program.

    python -m tests.gpu_compile.compile_compress

prints the table of what it reads and writes in an average step, with all iterations of its loops. It reads each matrix four
times: to project it, to find the scales, to quantize it and to update the residual.
"""

import json
import math
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import scape_jax
from _scape_common.arrays.trees import named_leaves
from scape_gasloc import models
from scape_gasloc.config.presets import preset
from scape_jax._compress.subspace import REFRESH_EVERY
from tests.gpu_compile import deviceless
from tests.gpu_compile.hlo import entry_operations, executed_operations

WORKERS = 16
SHAPES = {
    name: x.shape for name, x in named_leaves(models.abstract_params(preset("llama500m").model.build()))
}
ENTRIES = sum(map(math.prod, SHAPES.values()))
# Name -> bits, implementation.
PROGRAMS = {"bits=2": (2, None), "bits=2, plain XLA": (2, "xla")}


def floor(bits: int) -> float:
    """Bytes for each parameter that a worker cannot do without.

    It reads gradient and residual twice, since a code depends on the whole row and column, and writes the residual and the
    mean. It writes its codes, reads as many as an owner, and reads the answers.
    """
    return 24 + 3 * bits / 8


def program(
    mesh: Mesh, bits: int, implementation: Any = None, shapes: Any = SHAPES, check_vma: bool = False
) -> Any:
    """The compiled exchange, with the state in place."""
    tx, everywhere, own = (
        scape_jax.compress("data", bits, implementation=implementation),
        PartitionSpec(),
        PartitionSpec("data"),
    )
    params = {name: jax.ShapeDtypeStruct(shape, jnp.float32) for name, shape in shapes.items()}

    def mapped(f: Any, in_specs: Any, out_specs: Any, check_vma: bool = check_vma) -> Any:
        return jax.shard_map(f, mesh=mesh, in_specs=in_specs, out_specs=out_specs, check_vma=check_vma)

    state = jax.eval_shape(mapped(tx.init, everywhere, everywhere, False), params)
    specs = scape_jax.state_specs(state, "data")
    placed = lambda x, spec: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=NamedSharding(mesh, spec))  # noqa: E731
    state = jax.tree.map(placed, jax.eval_shape(mapped(tx.init, everywhere, specs), params), specs)
    grads = {k: placed(jax.ShapeDtypeStruct((mesh.size, *x.shape), x.dtype), own) for k, x in params.items()}
    update = lambda state, grads: tx.update(jax.tree.map(lambda g: g[0], grads), state)[::-1]  # noqa: E731
    jitted = jax.jit(mapped(update, (specs, own), (specs, everywhere)), donate_argnums=0)
    return deviceless.compile_on(mesh, jitted, state, grads, spills=True)


def report(name: str) -> dict[str, Any]:
    bits, implementation = PROGRAMS[name]
    compiled = program(Mesh(np.array(deviceless.devices(WORKERS)), ("data",)), bits, implementation)
    executed = executed_operations(compiled.as_text(), 1 / REFRESH_EVERY)
    local = [(times, op) for times, op in executed if not op.name.startswith(("all-", "async-"))]
    return {
        "program": name,
        "floor": floor(bits),
        "moved": sum(times * op.bytes for times, op in local) / ENTRIES,
        "launches": round(sum(times for times, _ in local)),
        "temp": compiled.memory_analysis().temp_size_in_bytes / ENTRIES,
        "operations": [op.name for _, op in local],
        "kernels": deviceless.ptxas_reports(),
    }


def checked_types() -> dict[str, Any]:
    """Under check_vma, with sides that no tile divides."""
    compiled = program(Mesh(np.array(deviceless.devices(2)), ("data",)), 4, None, {"w": (3, 67, 101)}, True)
    return {"program": "check_vma", "operations": [op.name for op in entry_operations(compiled.as_text())]}


def main(*names: str) -> None:
    deviceless.record_jax_triton()
    for name in names:
        print(json.dumps(report(name) if name in PROGRAMS else checked_types()), flush=True)


if __name__ == "__main__":
    from tests.gpu_compile.compile_onebit import table

    print("\n".join(table(deviceless.run("tests.gpu_compile.compile_compress", *PROGRAMS))))
