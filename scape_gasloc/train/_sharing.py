"""Decides how many devices a run uses: one per worker, or fewer that the workers share."""

import contextlib
import os

import jax

from _scape_common.memory.heap import keep_heap, share_one_arena
from _scape_common.mesh.shared_mesh import largest_divisor
from scape_gasloc.config import Config
from scape_gasloc.distributed import has_accelerators
from scape_gasloc.train.mesh import TooFewDevices, prepare_devices

_FEW_ACTIVATIONS = 2**26  # roughly, values of all workers together: 256 MiB


def prepare_for(config: Config, processes: int = 1, cpu_devices: int | None = None) -> None:
    """Prepares the devices and the heap for a run. Call it before the first use of JAX.

    cpu_devices: the virtual devices of a resumed run, which then rounds as before on a machine with other cores. By
      default a CPU gets as many as are fastest.
    """
    mesh = config.mesh
    keep_heap_for(config)
    # Some steps load LAPACK later. Its own threads would spin on the cores that XLA's need, and round by their number.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    if config.optimizer.overlap and cores() == 1:  # a waiting collective occupies one of XLA's threads
        os.environ.setdefault("PJRT_NPROC", "2")
    if mesh.workers_per_device == 1 or _needs_own_devices(config, processes):
        _check_may_share(config, processes)  # in case the user has asked for sharing that cannot be had
        _prepare_own_devices(config, processes)
    else:
        # The workers share whatever devices there are, so one is enough.
        _make_cpu_devices(_cpu_device_count(config, cpu_devices or cores()))
        prepare_devices(1, mesh.platform)


def _prepare_own_devices(config: Config, processes: int) -> None:
    """Prepares separate devices for each worker. Raises ValueError if they are too few or do not divide among
    the processes.
    """
    mesh = config.mesh
    with_replicas = mesh.replicas * mesh.devices_of_worker
    try:
        prepare_devices(
            mesh.data,
            mesh.platform,
            islands=mesh.worker,
            devices_of_worker=with_replicas,
            processes=processes,
        )
    except TooFewDevices as error:
        raise ValueError(f"{error} {_why_not_shared(config, processes)}") from None
    # All devices along the tensor axis read the same rows of the batch, so they must be in one process.
    if mesh.batch_parts % processes:
        raise ValueError(
            f"mesh.tensor must divide the {mesh.devices // processes} devices of a process, got {mesh.tensor}. Start "
            "one process per node, or use --mesh.fsdp instead."
        )


def prepare_heap() -> None:
    """Lets `keep_heap_for` work after threads have run, such as those that fetch a model while the settings are read."""
    if not has_accelerators():
        share_one_arena()


def keep_heap_for(config: Config) -> None:
    """Calls `keep_heap` if the run is on CPUs and its settings allow it."""
    platform = config.mesh.platform
    if config.run.keep_heap and (platform == "cpu" or (platform == "auto" and not has_accelerators())):
        keep_heap()


def count_accelerators(config: Config, processes: int) -> int:
    """Starts the GPUs or TPUs of all processes and returns their number, or returns 0 if the run is on CPUs."""
    platform = config.mesh.platform
    if platform in ("gpu", "tpu") or (platform == "auto" and has_accelerators()):
        prepare_devices(processes, platform, processes=processes)
        return jax.device_count()
    return 0


def cores() -> int:
    """Returns the usable CPU cores, the best virtual device count: fewer parallelize badly, and more repeat work."""
    return os.process_cpu_count() or 1


def _make_cpu_devices(count: int) -> None:
    if jax.config.jax_num_cpu_devices < count:
        # If JAX is running already, its devices are shared as they are.
        with contextlib.suppress(RuntimeError):
            jax.config.update("jax_num_cpu_devices", count)


def devices_for(config: Config, available: int) -> int:
    """Returns how many of `available` devices a run uses. Its settings may ask for more.

    Raises:
      ValueError: the workers cannot be spread evenly, or are configured to share devices and cannot.
    """
    mesh, count = config.mesh, config.linked_workers
    name = "mesh.data" if config.outer.name == "none" else "mesh.worker"  # what is spread over the devices
    _check_may_share(config, processes=1)
    if mesh.workers_per_device == 1 or _needs_own_devices(config, processes=1):
        return mesh.devices
    if mesh.workers_per_device:  # The user has fixed the load of a device; 0 leaves it open.
        even_loads = [mesh.workers // devices for devices in range(count, 0, -1) if count % devices == 0]
        per_device = min(mesh.workers_per_device, mesh.workers)
        if per_device not in even_loads:
            raise ValueError(
                f"mesh.workers_per_device must spread {name} = {count} evenly over the devices, got {per_device}. "
                f"Use one of {', '.join(map(str, sorted({1, *even_loads})))}."
            )
        return mesh.workers // per_device
    if available >= mesh.workers:
        return mesh.workers
    usable = largest_divisor(count, available)
    if usable < available:
        raise ValueError(
            f"{name} must be divisible by the {available} devices that its workers share, got {count}. Use --{name} "
            f"{-(-count // available) * available}, or --mesh.workers_per_device {mesh.workers // usable} for {usable} of "
            "the devices."
        )
    return available


def devices_in_use(config: Config) -> int:
    """Returns how many of JAX's devices a run uses. With several processes, each worker has its own."""
    _check_may_share(config, jax.process_count())
    if jax.process_count() > 1:
        return config.mesh.devices
    if jax.default_backend() == "cpu":
        return _cpu_device_count(config, jax.device_count())
    return devices_for(config, jax.device_count())


def vmaps_workers(config: Config, on_gpu: bool) -> bool:
    """Returns whether the workers that share a device compute at once, under vmap, rather than in turns.

    Unless `mesh.together` says so, they do only where that was measured to be faster: on a CPU, without
    rounds, and with few activations.
    """
    if config.mesh.together is not None:
        return config.mesh.together
    model, tokens = config.model.build(), config.tokens_per_step // config.data.accumulate
    # This is a rough count of a token's activations, in the layers, their attention scores, and the logits.
    per_layer = 32 * model.width + 4 * model.n_heads * config.data.length
    of_token = model.n_layers * per_layer + 3 * model.vocab_size
    return not on_gpu and config.outer.name == "none" and tokens * of_token <= _FEW_ACTIVATIONS


def _cpu_device_count(config: Config, available: int) -> int:
    """Returns how many virtual CPU devices a run uses. Some may stay idle, leaving their cores to the others."""
    if available < config.mesh.workers:
        is_vmapped = vmaps_workers(config, on_gpu=False)  # Such a small model is fastest on one device.
        available = 1 if is_vmapped else largest_divisor(config.linked_workers, available)
    return devices_for(config, available)


def _needs_own_devices(config: Config, processes: int) -> str | None:
    """Names the setting that prevents workers from sharing devices, or returns None."""
    implementation = config.optimizer.implementation
    reasons = {
        "several processes": processes > 1,
        "mesh.fsdp or mesh.tensor above 1": config.mesh.devices_of_worker > 1,
        "mesh.replicas above 1": config.mesh.replicas > 1,
        "optimizer.offload on": config.optimizer.offload == "on",
        f"optimizer.implementation {implementation}": implementation not in ("auto", "xla"),
    }
    return next((reason for reason, holds in reasons.items() if holds), None)


def _why_not_shared(config: Config, processes: int) -> str:
    if reason := _needs_own_devices(config, processes):
        return f"Workers cannot share devices with {reason}."
    return "--mesh.workers_per_device 0 shares the devices."


def _check_may_share(config: Config, processes: int) -> None:
    per_device = config.mesh.workers_per_device
    if per_device > 1 and _needs_own_devices(config, processes):
        raise ValueError(
            f"mesh.workers_per_device must be 0 or 1, got {per_device}. {_why_not_shared(config, processes)}"
        )
