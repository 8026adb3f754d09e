"""Prepares a run's devices, with virtual CPU devices where needed, and builds their mesh.

The number of CPU devices can only be chosen before JAX starts its backends, so a script calls `prepare_devices` first.
"""

import math
import os
from collections.abc import Sequence
from typing import Literal

import jax
import numpy as np
from jax.sharding import AxisType, Mesh

from scape_gasloc.config import AXIS_NAME, FSDP_AXIS, TENSOR_AXIS, WORKER_AXIS
from scape_gasloc.config._config import REPLICA_AXIS
from scape_gasloc.distributed import are_gpus_hidden, gpu_models, has_cuda_plugin
from scape_gasloc.distributed._watchdog import AFTER_ALL_SECS
from scape_gasloc.train._gpu_memory import fixed_share

_TIMEOUTS = ("xla_cpu_collective_call_terminate_timeout_seconds", "xla_cpu_collective_timeout_seconds")
_MAX_VIRTUAL = 1024  # each device has threads of its own; with more the process hangs before it fails


class TooFewDevices(ValueError):
    """The platform has no device for each worker."""


def prepare_devices(
    workers: int,
    platform: Literal["auto", "cpu", "gpu", "tpu"] = "auto",
    *,
    islands: int = 1,
    devices_of_worker: int = 1,
    processes: int = 1,
) -> None:
    """Makes sure that the platform has devices for `workers` workers in each island; on a CPU they are virtual.

    Each of several processes has an equal share of the islands, or of the workers if there is one island, or an equal
    share of the devices of one of them.

    Raises:
      ValueError: there are too few devices, or those of the platform do not work.
    """
    devices = workers * islands * devices_of_worker
    # The processes divide the outermost mesh axis: each has several of its entries, or several share one entry.
    size, name = (workers, "mesh.data") if islands == 1 else (islands, "mesh.worker")
    spreads_whole = size % processes == 0
    spreads_in_parts = processes % size == 0 and devices % processes == 0
    if not (spreads_whole or spreads_in_parts):
        raise ValueError(
            f"{name} must be divisible by the processes, {processes}, got {size}. Use "
            f"{-(-size // processes) * processes}, or another number of processes."
        )
    local_devices = devices // processes
    _extend_timeouts()
    if platform == "cpu":  # JAX takes GPUs by itself if there are any
        jax.config.update("jax_platforms", "cpu")
    if jax.config.jax_num_cpu_devices < local_devices <= _MAX_VIRTUAL:
        try:
            jax.config.update("jax_num_cpu_devices", local_devices)
        except RuntimeError:  # JAX is already running, which is fine if it has enough devices
            if len(jax.devices()) < devices:
                advice = "JAX had already started, so no more virtual CPU devices can be made. "
                advice += "Call prepare_devices first, or set JAX_NUM_CPU_DEVICES before the process starts."
                raise ValueError(_too_few_devices(workers, islands, devices_of_worker, advice)) from None
    with fixed_share():
        _require_platform(platform)  # which starts the devices
    if (available := len(jax.devices())) < devices:
        if islands > 1:
            fitting = f"fewer islands (--mesh.worker) for {available}"
        elif available >= devices_of_worker:
            fitting = f"--mesh.data {available // devices_of_worker}"
        else:
            fitting = "a smaller --mesh.replicas, --mesh.fsdp or --mesh.tensor"
        advice = f"Use {fitting}, or --mesh.platform cpu for up to {_MAX_VIRTUAL} virtual workers."
        raise TooFewDevices(_too_few_devices(workers, islands, devices_of_worker, advice))


def _require_platform(platform: str) -> None:
    """Raises ValueError if JAX runs on another platform, or for "auto" if it leaves this machine's GPUs idle."""
    kind = jax.default_backend()
    gpu_problem = idle_gpus() if kind == "cpu" and platform != "cpu" else None
    if platform == "auto" and gpu_problem:
        raise ValueError(f"{gpu_problem} Or train on the CPU: --mesh.platform cpu.")
    if platform in ("auto", kind):
        return
    if platform == "gpu":
        cause = gpu_problem or "Install jax[cuda] on a machine with GPUs."
        advice = f"{cause} Or use --mesh.platform {kind}."
    elif platform == "tpu":
        advice = f"Install jax[tpu] on a machine with TPUs. Or use --mesh.platform {kind}."
    else:
        advice = f"Start a new process, or use --mesh.platform {kind}."
    raise ValueError(f"mesh.platform = {platform}, but JAX runs on {kind}. {advice}")


def _extend_timeouts() -> None:
    """Lets virtual workers of one process wait for each other as long as the watchdog allows.

    XLA would abort the process when one is about a minute late. It reads these flags only from the environment, when JAX
    starts its devices.
    """
    flags = os.environ.get("XLA_FLAGS", "")
    missing = [f"--{name}={int(AFTER_ALL_SECS)}" for name in _TIMEOUTS if name not in flags]
    if missing:
        os.environ["XLA_FLAGS"] = " ".join([*flags.split(), *missing])


def idle_gpus() -> str | None:
    """Returns an error message if JAX failed to start this machine's GPUs. Call it if the backend is the CPU.

    None if there are no GPUs, if JAX is installed without support for them, or if they were excluded on purpose.
    """
    models = gpu_models()
    if not models or are_gpus_hidden() or not has_cuda_plugin():
        return None
    return (
        f"This machine has GPUs ({', '.join(sorted(models))}), but JAX could not start them, as it said above. CUDA 13 "
        "needs an NVIDIA driver of version 580 or later (nvidia-smi shows it) and GPUs of compute capability 7.5 or higher."
    )


def _too_few_devices(workers: int, islands: int, devices_of_worker: int, advice: str) -> str:
    """Formats the error for a mesh that needs more devices than there are."""
    kind, available = jax.default_backend(), len(jax.devices())
    wanted = f"mesh.data = {workers}" if islands == 1 else f"mesh.worker x mesh.data = {islands} x {workers}"
    if devices_of_worker > 1:
        wanted += f", of {devices_of_worker} devices each (mesh.replicas x mesh.fsdp x mesh.tensor),"
    who = "this process has" if jax.process_count() == 1 else f"the {jax.process_count()} processes have"
    return f"{wanted} needs {workers * islands * devices_of_worker} devices, {who} {available} ({kind}). {advice}"


def make_mesh(
    workers: int,
    axis_name: str = AXIS_NAME,
    *,
    islands: int | None = None,
    fsdp: int = 1,
    tensor: int = 1,
    devices: Sequence[jax.Device] | None = None,
    replicas: int = 1,
) -> Mesh:
    """Makes a mesh over the given devices, or over the first ones of each process.

    Its axes are WORKER_AXIS if there are islands, then `axis_name`, then REPLICA_AXIS, or FSDP_AXIS and TENSOR_AXIS, if a
    worker has several devices. They are Auto, because the step is written with shard_map. Neighbours in the list of devices
    share a worker, and an island.
    """
    needed, processes = workers * (islands or 1) * replicas * fsdp * tensor, jax.process_count()
    if devices is None:
        by_process = [[d for d in jax.devices() if d.process_index == p] for p in range(processes)]
        if needed > processes * min(map(len, by_process)):
            advice = "Call prepare_devices before the first use of JAX."
            raise ValueError(_too_few_devices(workers, islands or 1, replicas * fsdp * tensor, advice))
        per_process = math.ceil(needed / processes)
        devices = [d for local in by_process for d in local[:per_process]][:needed]
    sizes = {axis_name: workers}
    if islands is not None:
        sizes = {WORKER_AXIS: islands, **sizes}
    if replicas > 1:
        sizes[REPLICA_AXIS] = replicas
    if fsdp * tensor > 1:
        sizes |= {FSDP_AXIS: fsdp, TENSOR_AXIS: tensor}
    # Not jax.make_mesh, which refuses the devices of several hosts and may reorder those of one.
    grid = np.array(devices).reshape(*sizes.values())
    return Mesh(grid, tuple(sizes), axis_types=(AxisType.Auto,) * len(sizes))
