"""Compiles the kernels of onebit on their named shapes, and its whole update, for H100s; one line of JSON for each.

    python -m tests.gpu_compile.compile_onebit

prints the table of what the update reads and writes. The floor includes that it reads the gradient twice.
"""

import functools
import json
import math
from collections.abc import Iterator
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import scape_jax
from _scape_common.mesh.shared_mesh import shared_mesh
from pallas_kernels.one_bit import arg_specs, gpu
from tests.gpu_compile import compile_kernels, compile_scape, deviceless
from tests.gpu_compile.hlo import Operation, entry_operations, shape_bytes

# Kernel -> what is called, with what, and which arguments it replaces.
CALLS: dict[str, Any] = {
    "survey_bits": (gpu.survey, arg_specs.SURVEY, ()),
    "encode_bits": (gpu.encode, arg_specs.ENCODE, (0,)),
    "combine_bits": (gpu.combine, arg_specs.COMBINE, (0,)),
    "decode_bits": (gpu.decode, arg_specs.DECODE, ()),
}
# Name -> settings of onebit; and workers, their devices and the dtype of the gradients, unless 8, 8 and float32.
UPDATES: dict[str, dict[str, Any]] = {
    "d=1": {},
    "d=.25": {"density": 0.25},
    "d=.25, linger": {"density": 0.25, "linger": 3},
    "d=1, Triton": {"implementation": "triton"},
    "d=1, nothing skipped": {"skip_nonfinite": False},
    "d=1, bfloat16 gradients": {"dtype": jnp.bfloat16},
    "d=1, one worker": {"workers": 1, "devices": 1},
    "d=1, 8 share a GPU": {"devices": 1},
    "d=1, 8 share a GPU, Triton": {"devices": 1, "implementation": "triton"},
    "d=1, plain XLA": {"implementation": "xla"},
    "d=.25, plain XLA": {"density": 0.25, "implementation": "xla"},
}
ENTRIES = sum(math.prod(shape) for name, shape in compile_scape.SHAPES.items() if name != "norm")
# Not counted, as for SCAPE. An all-to-all is wrapped in "async-start" and "async-done".
COLLECTIVES = ("all-", "async-")


def floor(density: float, workers: int, devices: int, gradient_bytes: int) -> float:
    """Bytes for each parameter that one device cannot do without.

    A worker reads g twice, since its norm scales what is added to the residual; reads and writes the residual, and the sent
    part of its momentum; writes its bits, reads as many as an owner, and writes those of its rows. A device reads all
    owners' bits, and reads and writes the parameters.
    """
    bits = density / 8
    of_worker = 2 * gradient_bytes + 8 + 8 * density / workers + 2 * bits + bits / workers
    return workers // devices * of_worker + bits + 8


def moved(op: Operation, density: float) -> float:
    """All operands and results, but of the momentum only the part that is sent."""
    if op.name != "combine_bits":
        return op.bytes
    return op.bytes - 2 * (1 - density) * shape_bytes(compile_scape.re_types(op.result)[0])


def update_report(name: str) -> dict[str, Any]:
    settings = {"density": 1.0, "workers": 8, "devices": 8, "dtype": jnp.float32} | UPDATES[name]
    workers, devices, dtype = (settings.pop(key) for key in ("workers", "devices", "dtype"))
    gpus, density = deviceless.devices(devices), settings["density"]
    mesh = Mesh(np.array(gpus), ("data",)) if workers == devices else shared_mesh({"data": workers}, gpus)
    tx = scape_jax.onebit(1e-3, weight_decay=0.1, axis_name="data", **settings)
    compiled = compile_scape.update_program(mesh, tx, dtype)
    local = [op for op in entry_operations(compiled.as_text()) if not op.name.startswith(COLLECTIVES)]
    return {
        "program": name,
        "floor": floor(density, workers, devices, jnp.dtype(dtype).itemsize),
        "moved": sum(moved(op, density) for op in local) / ENTRIES,
        "temp": compiled.memory_analysis().temp_size_in_bytes / ENTRIES,
        "operations": [op.name for op in local],
    }


def kernels(language: str) -> None:
    one = Mesh(np.array(deviceless.devices(1)), ("one",))
    for kernel, (function, specs, donated) in CALLS.items():
        for name, call in specs.items():
            bound = functools.partial(function, **call.static, implementation=language)
            arrays = deviceless.replicated(one, call.arrays)
            jitted = jax.jit(bound, donate_argnums=donated)
            compile_kernels.report(kernel, name, one, jitted, *arrays, donated=donated)


def _checked_types(implementation: str | None) -> Any:
    tx = scape_jax.onebit(1e-3, axis_name="data", implementation=implementation)
    return compile_scape.update_program(Mesh(np.array(deviceless.devices(2)), ("data",)), tx, check_vma=True)


def _warm_up(workers: int, devices: int, **options: Any) -> Any:
    """The program that chooses among the densities."""
    gpus, tx = deviceless.devices(devices), scape_jax.onebit(1e-3, 0.5, axis_name="data", **options)
    mesh = Mesh(np.array(gpus), ("data",)) if workers == devices else shared_mesh({"data": workers}, gpus)
    with mock.patch.object(tx, "final_level", None):
        return compile_scape.update_program(mesh, tx)


def _plain_jit(devices: int) -> Any:
    """Without a mesh, only the lowering knows how many devices there are."""
    tx, mesh = scape_jax.onebit(1e-3), Mesh(np.array(deviceless.devices(devices)), ("data",))
    params = jax.ShapeDtypeStruct((64, 512), jnp.float32, sharding=NamedSharding(mesh, PartitionSpec("data")))
    # In place of a default device that is a GPU.
    no_axes = jax.sharding.AbstractMesh((), (), abstract_device=mesh.abstract_mesh.abstract_device)
    with jax.sharding.use_abstract_mesh(no_axes):
        return jax.jit(lambda x: tx.update(x, tx.init(x), x)).lower(params).compile()


# Name -> makes the compiled program, the kernels that it must have.
PLACES: dict[str, Any] = {
    "check_vma": (lambda: _checked_types(None), list(CALLS)),
    "check_vma, Triton": (lambda: _checked_types("triton"), list(CALLS)),
    "warm-up": (lambda: _warm_up(2, 2), list(CALLS)),
    "warm-up, Triton": (lambda: _warm_up(2, 2, implementation="triton"), list(CALLS)),
    "warm-up, 4 share a GPU": (lambda: _warm_up(4, 1), list(CALLS)),
    "4 share 2 GPUs": (lambda: _warm_up(4, 2), list(CALLS)[:3]),
    "jit on a GPU": (lambda: _plain_jit(1), list(CALLS)),
    "jit over 2 GPUs": (lambda: _plain_jit(2), []),
}


def place_report(name: str) -> dict[str, Any]:
    compiled = PLACES[name][0]()
    calls = [line for line in compiled.as_text().splitlines() if "custom_call_target" in line]
    return {
        "kernels": [kernel for kernel in CALLS if any(kernel in line for line in calls)],
        "temp": compiled.memory_analysis().temp_size_in_bytes / ENTRIES,
    }


def main(*names: str) -> None:
    """names: of updates, of places, or of a language for its single kernels."""
    deviceless.record_jax_triton()
    for name in names:
        if name == "triton":
            kernels(name)
        else:
            print(json.dumps(place_report(name) if name in PLACES else update_report(name)), flush=True)


def table(reports: list[dict[str, Any]]) -> Iterator[str]:
    yield f"{'bytes per entry':28} {'floor':>7} {'moved':>7} {'ratio':>6} {'kernels':>8} {'temp':>6}"
    for r in reports:
        yield (
            f"{r['program']:28} {r['floor']:7.2f} {r['moved']:7.2f} {r['moved'] / r['floor']:6.2f} "
            f"{r.get('launches', len(r['operations'])):8} {r['temp']:6.2f}"
        )


if __name__ == "__main__":
    print("\n".join(table(deviceless.run("tests.gpu_compile.compile_onebit", *UPDATES))))
