"""Measures training steps in this process, and prints a line of JSON for each method. The baseline is the first."""

import collections
import json
import re
import statistics
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import scape_jax
from scape_gasloc.simulate import gpu_compiler
from scripts.bench._speed import interfaces
from scripts.bench._speed.model import LENGTH, ROWS, LinenLlama, Size

CPU_SIZES = {"small": Size(4, 128, 512, 32), "large": Size(32, 160, 1024, 16)}
WIDE_SIZES = {"small": Size(4, 2048, 32768, 128), "large": Size(32, 2560, 49152, 128)}
WIDE, H100 = "wide", "H100"  # parts that only compile
_TURNS = 5
_PHASES = {
    "jaxpr_trace_duration": "trace",
    "jaxpr_to_mlir_module_duration": "trace",
    "backend_compile_duration": "compile",
}


def _count_phases() -> dict[str, float]:
    """Returns a dict to which JAX's outermost traces and compilations add their CPU seconds."""
    seconds: dict[str, float] = collections.defaultdict(float)
    starts = []

    def begin(event: str, *_: Any, **__: Any) -> None:
        if event.split("/")[-1] in _PHASES:
            starts.append(time.process_time())

    def end(event: str, *_: Any, **__: Any) -> None:
        if phase := _PHASES.get(event.split("/")[-1]):
            start = starts.pop()
            seconds[phase] += 0 if starts else time.process_time() - start

    jax.monitoring.register_scalar_listener(begin)
    jax.monitoring.register_event_duration_secs_listener(end)
    return seconds


def _describe(programs: Iterable[Any]) -> dict[str, int]:
    """Returns the largest peak of bytes on a device, and the kernels, products and collectives in all branches."""
    peak = operations = 0
    for program in programs:
        m = program.get_compiled_memory_stats()
        held = m.argument_size_in_bytes + m.output_size_in_bytes - m.alias_size_in_bytes
        peak = max(peak, held + m.temp_size_in_bytes)
        text = program.hlo_modules()[0].to_string()
        operations += len(re.findall(r" (?:fusion|dot|custom-call|all-[a-z-]+|collective-permute)\(", text))
    return {"peak": peak, "operations": operations}


def cpu_secs(function: Callable[[], Any], calls: int = 1) -> float:
    start = time.process_time()
    for _ in range(calls):
        jax.block_until_ready((function(), jax.live_arrays()))
    return time.process_time() - start


def _on_cpus(interface: str, size: Size, methods: list[str]) -> Iterator[dict[str, Any]]:
    scape_jax.keep_heap()
    if interface != "pmap":
        jax.set_mesh(jax.sharding.Mesh(np.array(jax.devices()), ("data",)))
    phases, client = _count_phases(), jax.devices()[0].client
    rounds, results = {}, {}
    for method in methods:
        step = interfaces.BUILDERS[interface](method, size)
        rounds[method] = step, interfaces.calls_per_round(interface, method)
        earlier = client.live_executables()
        phases.clear()
        for _ in range(interfaces.WARM_UP // interfaces.LOCAL_STEPS + 1):
            cpu_secs(*rounds[method])
        results[method] = phases | _describe(x for x in client.live_executables() if x not in earlier)
    # The methods take turns, so that a drift of the machine's speed meets all of them.
    turns = [{method: cpu_secs(*rounds[method]) for method in methods} for _ in range(_TURNS)]
    for method in methods:
        secs = statistics.median(turn[method] for turn in turns) / interfaces.LOCAL_STEPS
        yield results[method] | {"step": secs}


def _compile_only(devices: list[Any], size: Size, methods: list[str]) -> Iterator[dict[str, Any]]:
    mesh, phases = jax.sharding.Mesh(np.array(devices), ("data",)), _count_phases()

    def place(x: Any, spec: jax.P = jax.P()) -> jax.ShapeDtypeStruct:  # noqa: B008 - immutable
        return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=jax.NamedSharding(mesh, spec))

    params = jax.tree.map(place, LinenLlama(size).abstract_params())
    tokens = place(jax.ShapeDtypeStruct((mesh.size * ROWS, LENGTH + 1), jnp.int32), jax.P("data"))
    for method in methods:
        with jax.sharding.use_abstract_mesh(mesh.abstract_mesh):
            state = jax.eval_shape(interfaces.optimizer_of(method).init, params)
            state = jax.tree.map(place, state, scape_jax.state_specs(state, "data"))
            phases.clear()
            compiled = interfaces.linen_step(method, size).lower(params, state, tokens).compile()
        yield phases | _describe([compiled.runtime_executable()])


def main(interface: str, size: str, *methods: str) -> None:
    if interface in (WIDE, H100):
        devices = gpu_compiler.devices(8) if interface == H100 else jax.devices()
        results = _compile_only(devices, WIDE_SIZES[size], [*methods])
    else:
        results = _on_cpus(interface, CPU_SIZES[size], [*methods])
    for result in results:
        print(json.dumps(result), flush=True)
