"""Reads the device memory of a step or round from XLA's compiled program for H100s. No GPU is needed.

`estimate_memory` in scape_gasloc/train/_memory.py counts what must be there. This is XLA's own plan of the memory:
arguments, which stay between steps, and temporary buffers.
"""

import dataclasses
import json
import time
from typing import Any

import jax
import numpy as np
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.config import AXIS_NAME
from scape_gasloc.simulate import gpu_compiler
from scape_gasloc.train._build import make_step, mesh_of
from scape_gasloc.train._memory import _has_attention_kernel
from scape_gasloc.train._setup import batch_axes
from scape_gasloc.train._sharing import devices_for
from scape_gasloc.train.optimizers import make_optimizer
from scape_gasloc.train.rounds import sharding_of_batches
from scape_gasloc.train.schedules import make_schedule


@dataclasses.dataclass(frozen=True)
class CompiledMemory:
    """Holds the bytes that a compiled program needs on one device."""

    kept_bytes: int
    """Kept between steps: parameters, the optimizer's state and a batch."""
    temporary_bytes: int
    """Needed in addition during a step: gradients, activations, the update."""
    on_host_bytes: int
    """Offloaded to the host's memory."""
    compile_secs: float

    @property
    def total_bytes(self) -> int:
        return self.kept_bytes + self.temporary_bytes


def compiled_memory(config: settings.Config) -> CompiledMemory:
    """Compiles a configuration's step of the final density for the devices of its mesh; takes a minute or less.

    Raises:
      ModuleNotFoundError: the GPU compiler is not installed.
      RuntimeError: XLA refused the program.
    """
    values = settings.dotted(config)
    (fields,) = gpu_compiler.run(__name__, json.dumps(values))
    return CompiledMemory(**fields)


def main(values: str) -> None:
    """Prints the fields of CompiledMemory as a line of JSON. It runs in the compiler's subprocess."""
    config = settings.update(settings.Config(), json.loads(values))
    jax.config.update("jax_num_cpu_devices", config.mesh.devices)
    if _has_attention_kernel(config, on_gpu=True):
        gpu_compiler.allow_cudnn()
        config = settings.update(config, {"model.attention": "cudnn"})
    began = time.perf_counter()
    stats = _compiled_memory_stats(config)
    memory = CompiledMemory(
        kept_bytes=stats.argument_size_in_bytes,
        temporary_bytes=stats.temp_size_in_bytes,
        on_host_bytes=stats.host_argument_size_in_bytes,
        compile_secs=time.perf_counter() - began,
    )
    print(json.dumps(dataclasses.asdict(memory)), flush=True)


def _compiled_memory_stats(config: settings.Config) -> Any:
    """Compiles the run's step for H100s, and returns XLA's statistics of its memory."""
    count = devices_for(config, config.mesh.devices)
    if config.optimizer.offload == "off" or count != config.mesh.devices:
        return _compile_step(config, count).memory_analysis()
    # Devices that exist only for the compiler have no host memory, so programs that use it are lowered for CPU devices.
    config = _with_kernels(config)
    step = _build_step(config, jax.devices("cpu")[:count])
    compiled = gpu_compiler.compile_lowered(_lower_step(config, step, step.mesh), count)
    return compiled.get_compiled_memory_stats()


def _build_step(config: settings.Config, devices: list[jax.Device]) -> Any:
    return make_step(config, make_schedule(config.schedule, config.run.steps), mesh_of(config, devices))[1]


def _compile_step(config: settings.Config, count: int) -> jax.stages.Compiled:
    """Compiles the step or round for `count` H100s."""
    step = _build_step(config, gpu_compiler.devices(count))
    with jax.sharding.use_abstract_mesh(step.mesh.abstract_mesh):
        return _lower_step(config, step, step.mesh).compile()


def _with_kernels(config: settings.Config) -> settings.Config:
    """Selects the GPU kernels explicitly, since "auto" would not choose them on CPU devices."""
    if config.optimizer.implementation != "auto" or config.mesh.devices_of_worker > 1:
        return config
    try:
        named = settings.update(config, {"optimizer.implementation": "triton"})
        make_optimizer(named, lambda step: 0.0, AXIS_NAME)
    except ValueError, NotImplementedError:  # no kernels exist for these settings
        return config
    return named


def _lower_step(config: settings.Config, step: Any, mesh: Mesh) -> jax.stages.Lowered:
    """Lowers the step or round for CUDA with abstract arguments."""
    params, rows = models.abstract_params(config.model.build()), config.data.global_batch

    def batch(sharding: NamedSharding, *leading: int) -> dict[str, Any]:
        def ids(length: int) -> jax.ShapeDtypeStruct:
            return jax.ShapeDtypeStruct((*leading, length), np.int32, sharding=sharding)

        arrays = {"tokens": ids(config.data.length + 1)}  # the inputs, and one more target
        if config.data.mask_documents:
            arrays["documents"] = ids(config.data.length)
        return arrays

    if config.outer.name == "none":
        tokens = batch(NamedSharding(mesh, PartitionSpec(batch_axes(mesh))), rows)
        arguments = step.abstract_params(params), step.abstract_state(params), tokens
        return step.lower(*arguments, final=True, platforms=("cuda",))
    workers = config.mesh.worker
    tokens = batch(sharding_of_batches(step), workers, config.outer.steps_per_round, rows // workers)
    return step.lower(step.abstract_state(params), tokens, platforms=("cuda",))
