"""Traces, lowers and compiles programs for the shapes of Llama 3 8B, with a leaf for each matrix. Nothing is allocated."""

import json
import re
import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jax.sharding import Mesh, NamedSharding

import gasloc_jax
import scape_jax
from scape_gasloc.simulate import gpu_compiler

WORKERS = 8
_WIDTH, _KEYS, _FEED_FORWARD, _VOCABULARY = 4096, 1024, 14336, 128256


def llama_shapes(layers: int, shrink: int = 1) -> dict[str, Any]:
    """Returns 9 leaves for each layer and 3 more, with all sides divided by `shrink`."""

    def like(*shape: int) -> jax.ShapeDtypeStruct:
        return jax.ShapeDtypeStruct(tuple(n // shrink for n in shape), jnp.float32)

    outputs = {"q": _WIDTH, "k": _KEYS, "v": _KEYS, "o": _WIDTH, "gate": _FEED_FORWARD, "up": _FEED_FORWARD}
    layer = {name: like(_WIDTH, n) for name, n in outputs.items()} | {"down": like(_FEED_FORWARD, _WIDTH)}
    layer |= {"attention_norm": like(_WIDTH), "mlp_norm": like(_WIDTH)}
    ends = {"embedding": like(_VOCABULARY, _WIDTH), "head": like(_WIDTH, _VOCABULARY), "norm": like(_WIDTH)}
    return ends | {"layers": [layer] * layers}


def _loss(params: Any, batch: jax.Array) -> jax.Array:
    """Gives every leaf a local gradient at the least cost, since a real model's program would hide the optimizer's."""
    return sum(jnp.sum(jnp.square(batch[:, : len(x)] @ x)) for x in jax.tree.leaves(params))  # type: ignore[return-value]


def make_step(method: str, mesh: Mesh) -> Any:
    optimizers = {
        "adamw": lambda: scape_jax.adamw(1e-3, axis_name="data"),
        "scape": lambda: scape_jax.scape(1e-3, density=0.1, axis_name="data"),
        "compress": lambda: optax.chain(scape_jax.compress("data"), optax.adamw(1e-3)),
    }
    return scape_jax.make_train_step(_loss, optimizers[method](), mesh)


def compile_step(method: str, layers: int, devices: list[Any]) -> tuple[dict[str, float], Any]:
    """Returns the CPU seconds of each stage for a step after the density warm-up, and its program."""
    mesh, shapes = Mesh(np.array(devices), ("data",)), llama_shapes(layers)
    step = make_step(method, mesh)
    batch = jax.ShapeDtypeStruct(
        (8 * len(devices), _VOCABULARY), jnp.float32, sharding=NamedSharding(mesh, jax.P("data"))
    )
    traced = []  # the outermost trace is the longest

    def note_trace(event: str, duration_secs: float, **_: Any) -> None:
        if event.endswith("jaxpr_trace_duration"):
            traced.append((duration_secs, time.process_time()))

    jax.monitoring.register_event_duration_secs_listener(note_trace)
    began = time.process_time()
    arguments = step.abstract_params(shapes), step.abstract_state(shapes), batch  # whose checks trace, too
    traced.clear()
    lowered = step.lower(*arguments, final=True)
    times = [began, max(traced)[1], time.process_time()]
    # Unsharded, this model fits no card, and XLA would spend most of its time on trying to make it fit.
    on_gpus = devices[0].platform != "cpu"
    compiled = lowered.compile({"xla_disable_hlo_passes": "rematerialization"} if on_gpus else None)
    secs = np.diff([*times, time.process_time()]).tolist()
    figures = dict(zip(("trace_secs", "lower_secs", "xla_secs"), secs, strict=True))
    figures["temporary_bytes"] = compiled.memory_analysis().temp_size_in_bytes / optax.tree.size(shapes)
    return figures | {"lines": lowered.as_text().count("\n")}, compiled


def compile_for_cpus(method: str, layers: int) -> dict[str, float]:
    jax.config.update("jax_num_cpu_devices", WORKERS)
    return compile_step(method, layers, jax.devices())[0]


def compile_for_gpus(method: str, layers: int) -> dict[str, float]:
    return gpu_compiler.run(__name__, method, str(layers), timeout_secs=3600)[0]


def main(method: str, layers: str) -> None:
    """Prints the figures for H100s, in the process that `gpu_compiler.run` starts."""
    print(json.dumps(compile_step(method, int(layers), gpu_compiler.devices(WORKERS))[0]))


def round_collectives(workers: int, layers: int) -> int:
    """Counts the collectives in the GPU program of a round of GASLoC with random pairs."""
    jax.config.update("jax_num_cpu_devices", workers)
    outer = gasloc_jax.gasloc(optax.sgd(0.8, 0.3, nesterov=True), gasloc_jax.random_pairs(), "worker")
    local_step = gasloc_jax.make_local_step(_loss, optax.sgd(0.1))
    run = gasloc_jax.make_round(local_step, outer, Mesh(jax.devices(), ("worker",)))
    batches = jax.ShapeDtypeStruct((workers, 2, 1, _VOCABULARY), jnp.float32, sharding=run.batch_sharding)
    text = run.lower(run.abstract_state(llama_shapes(layers)), batches, platforms=("cuda",)).as_text()
    return len(re.findall(r"stablehlo\.(collective_|all_)", text))
