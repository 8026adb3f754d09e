"""Compiles SCAPE's default rule for 8 GPUs, in a user's own step and alone; one line of JSON for each density.

    python -m tests.gpu_compile.compile_compensated

prints that step's peak memory over clipped AdamW's, with the warm-up's loop and without. Of the steady update it prints the
bytes that it moves per parameter, and the loops and conditionals, for each of which the host would wait.
"""

import json
import math
import re

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding, PartitionSpec

import scape_jax
from tests.gpu_compile import deviceless
from tests.gpu_compile.compile_scape import SHAPES, WORKERS, update_program
from tests.gpu_compile.hlo import entry_operations


def loss_fn(params, x):
    for layer in params:
        x += jax.nn.gelu(x @ layer["up"]) @ layer["down"]
    return jnp.mean(x**2)


def peak_bytes(mesh, tx, make_grad_fn, **extra):
    def like(shape, spec=PartitionSpec(), dtype=jnp.float32):
        return jax.ShapeDtypeStruct(shape, dtype, sharding=NamedSharding(mesh, spec))

    def step(params, state, x):
        loss, grads = make_grad_fn((tx, state))(params, x)
        updates, state = tx.update(grads, state, params, **extra)
        return optax.apply_updates(params, updates), state, loss

    params = [{"up": like((2048, 8192)), "down": like((8192, 2048))}] * 3
    with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
        state = jax.eval_shape(tx.init, params)
    state = jax.tree.map(lambda x, spec: like(x.shape, spec, x.dtype), state, scape_jax.state_specs(state))
    batch = like((1024, 2048), PartitionSpec("data"))
    m = deviceless.compile_on(
        mesh, jax.jit(step, donate_argnums=(0, 1)), params, state, batch
    ).memory_analysis()
    return m.argument_size_in_bytes + m.temp_size_in_bytes + m.output_size_in_bytes - m.alias_size_in_bytes


def main():
    mesh = Mesh(np.array(deviceless.devices(WORKERS)), ("data",))
    adamw = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(1e-3))
    baseline = peak_bytes(mesh, adamw, lambda _: jax.value_and_grad(loss_fn))
    for density in (0.1, 1 / 128):
        tx = scape_jax.scape(1e-3, density, weight_decay=0.1, axis_name="data")
        step = (
            mesh,
            optax.chain(tx),
            lambda x: scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=x),
        )
        peaks = [peak_bytes(*step, level=level) / baseline for level in (None, tx.final_level)]
        text = update_program(mesh, tx).as_text()
        local = [op for op in entry_operations(text) if not op.name.startswith(("all-", "async-"))]
        moved = sum(op.bytes for op in local) / sum(map(math.prod, SHAPES.values()))
        waits = len(re.findall(r" (while|conditional)\(", text))
        print(json.dumps({"density": density, "peaks": peaks, "moved": moved, "waits": waits}), flush=True)


if __name__ == "__main__":
    for report in deviceless.run("tests.gpu_compile.compile_compensated"):
        print(report)
