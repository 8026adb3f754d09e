"""Compiles every kernel for the cards that people have; one line of JSON for each.

python -m tests.gpu_compile.compile_cards
"""

import functools
import json
from typing import Any
from unittest import mock

import jax
import numpy as np
from jax.sharding import Mesh

from pallas_kernels import _compat, _dispatch
from scripts.gpu._calls import OPS
from tests.gpu_compile import deviceless
from tests.gpu_compile.hlo import entry_operations

# Compute capability -> a card, and the shared memory that one of its programs can have.
CARDS = {
    "8.0": ("NVIDIA A100-SXM4-80GB", 163 << 10),
    "8.6": ("NVIDIA A10", 99 << 10),
    "8.9": ("NVIDIA GeForce RTX 4090", 99 << 10),
    "9.0": ("NVIDIA GH200 120GB", 227 << 10),
    "12.0": ("NVIDIA RTX PRO 6000", 99 << 10),
}
# The first of these shapes that an operation has: the longest rows need the most shared memory.
SHAPES = ("long_rows", "mlp", "mlp_10")


def h100_with(capability: str) -> str:
    major, minor = capability.split(".")
    target = deviceless.gpu_compiler.H100
    return target.replace("capability { major: 9 }", f"capability {{ major: {major} minor: {minor} }}")


def target_of(capability: str) -> str:
    (kind, shared_bytes), target = CARDS[capability], h100_with(capability)
    return target.replace("NVIDIA H100 80GB HBM3", kind).replace("optin: 232448", f"optin: {shared_bytes}")


def compiled(op: Any, mesh: Mesh) -> list[str]:
    call = op.calls[next(name for name in SHAPES if name in op.calls)]
    arrays = deviceless.replicated(mesh, call.arrays)
    jitted = jax.jit(functools.partial(op.function, **call.static, implementation=None))
    return [
        x.name for x in entry_operations(deviceless.compile_on(mesh, jitted, *arrays, spills=True).as_text())
    ]


def main(capability: str, *names: str) -> None:
    shared = deviceless.record_jax_triton() if deviceless.has_own_plugin() else {}
    mesh = Mesh(np.array(deviceless.devices(1, target_of(capability))), ("one",))
    # What would be found on that card.
    mock.patch.object(_dispatch, "capability", return_value=float(capability)).start()
    mock.patch.object(_compat, "assumed_capability", return_value=round(10 * float(capability))).start()
    for name in names or OPS:
        line: dict[str, Any] = {"op": name}
        try:
            line["operations"] = compiled(OPS[name], mesh)
        except Exception as error:
            line["error"] = f"{type(error).__name__}: {error}"[:1000]
        line |= {"kernels": deviceless.ptxas_reports(), "shared_bytes": max(shared.values(), default=0)}
        shared.clear()
        print(json.dumps(line), flush=True)


if __name__ == "__main__":
    import sys

    for card in sys.argv[1:] or CARDS:
        for line in deviceless.run("tests.gpu_compile.compile_cards", card):
            ours = {
                k: (n["registers"], n["spill_stores"])
                for k, n in line["kernels"].items()
                if "fusion" not in k
            }
            print(card, line["op"], line.get("error") or ours, line["shared_bytes"])
