"""Compiles GASLoC's exchange for 8 GPUs and prints, as JSON, what its fusions read and write."""

import json

import numpy as np
import optax
from jax.sharding import Mesh

import gasloc_jax
from scape_gasloc import models
from scape_gasloc.models._presets import of_size
from tests.gpu_compile import deviceless
from tests.gpu_compile.hlo import entry_operations

WORKERS = 8


def main() -> None:
    mesh = Mesh(np.array(deviceless.devices(WORKERS)), ("worker",))
    config = of_size(4.0)
    outer = gasloc_jax.gasloc(
        optax.sgd(0.7, momentum=0.9, nesterov=True), gasloc_jax.random_pairs(), "worker"
    )
    local_step = gasloc_jax.make_local_step(models.loss_fn(config), optax.sgd(1e-3))
    rounds = gasloc_jax.make_round(local_step, outer, mesh)
    state = rounds.abstract_state(models.abstract_params(config))
    # The anchor is an argument of its own: the parameters before the local steps of the round.
    exchange = rounds._build.build_jit("exchange", state)
    compiled = deviceless.compile_on(mesh, exchange, state, state.params)
    operations = entry_operations(compiled.as_text())
    line = {
        "params_bytes": 4 * models.num_params(config),
        "fusion_bytes": sum(operation.bytes for operation in operations if operation.name == "fusion"),
        "operations": sorted({operation.name for operation in operations}),
        "temp_bytes": compiled.memory_analysis().temp_size_in_bytes,
    }
    print(json.dumps(line))


if __name__ == "__main__":
    print(deviceless.run("tests.gpu_compile.compile_exchange"))
