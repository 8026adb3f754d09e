"""Compiles a train step whose buffers wait in host memory for one H100; prints the order of its copies as a line of JSON.

Devices that are only compiled for tell no memories, so the program is lowered on a CPU device, which has both kinds.
"""

import json
import re
from typing import Any

import jax
import numpy as np

import scape_jax
from tests.gpu_compile import deviceless

LAYERS, WIDTH = 4, 1024


def loss(params: Any, batch: Any) -> jax.Array:
    for kernel in params.values():
        batch = jax.numpy.tanh(batch @ kernel)
    return jax.numpy.mean(batch**2)


def main() -> None:
    mesh = jax.make_mesh(
        (1,), ("data",), axis_types=(jax.sharding.AxisType.Auto,), devices=jax.devices("cpu")[:1]
    )
    tx = scape_jax.scape(1e-3, 0.01, axis_name="data")
    step = scape_jax.make_train_step(loss, tx, mesh, offload=True)
    params = {f"{i}": jax.ShapeDtypeStruct((WIDTH, WIDTH), np.float32) for i in range(LAYERS)}
    state = step.abstract_state(params)
    batch = jax.ShapeDtypeStruct((64, WIDTH), np.float32)
    lowered = step.lower(params, state, batch, final=True, platforms=("cuda",))
    hlo = deviceless.compiled(lowered).hlo_modules()[0].to_string()
    entry = hlo[hlo.index("\nENTRY") :]
    names = re.findall(r"^\s*(?:ROOT )?%?[\w.\-]+ = \(?[^=]*?\s([\w\-]+)\(", entry, re.MULTILINE)
    head = hlo.splitlines()[0]
    print(
        json.dumps(
            {
                "operations": [
                    n for n in names if n not in ("parameter", "constant", "bitcast", "get-tuple-element")
                ],
                "host_parameters": len(re.findall(r"S\(5\)\S* parameter\(", entry)),
                "aliased": head.count("may-alias") + head.count("must-alias"),
            }
        )
    )
