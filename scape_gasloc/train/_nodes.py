"""Lays out a run on several nodes so that each node is one worker, and its link carries one worker's messages."""

import itertools
import socket
from collections.abc import Callable
from pathlib import Path

import jax

from _scape_common.hosts.texts import of_all
from _scape_common.imports import package_version
from _scape_common.mesh.nodes import FLAT_MESH, count_nodes
from _scape_common.mesh.shared_mesh import largest_divisor
from scape_gasloc import models
from scape_gasloc.config import Config
from scape_gasloc.config._resolution import Resolution, as_flags
from scape_gasloc.distributed import gpu_models
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._sharing import count_accelerators
from scape_jax.methods import flat_mesh_factor

_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")
_LAYOUT = {f"mesh.{key}" for key in ("data", "worker", "replicas", "fsdp", "tensor", "workers_per_device")}


def node_layout(nodes: int, per_node: int, in_rounds: bool) -> dict[str, int]:
    """Returns the settings that make each node, with `per_node` copies of the model, one worker or one island."""
    if in_rounds:
        return {"mesh.worker": nodes, "mesh.data": per_node, "mesh.replicas": 1}
    return {"mesh.worker": 1, "mesh.data": nodes, "mesh.replicas": per_node}


def node_rule(settings: Resolution, processes: int) -> Callable[[Resolution], Resolution]:
    """Returns a function that changes a new run's settings so that each node (machine) is one worker.

    That function changes nothing on a single node, or if the user has set the mesh in any process. All
    processes must call `node_rule` together, before the devices are set up. Its result communicates nothing,
    so it can be applied repeatedly.
    """
    config = settings.config
    has_fixed_workers = config._has_lists_per_worker or config.optimizer.sharded or config._has_other_runs
    keeps_layout = has_fixed_workers or _is_on_tpu(config)  # The hosts of a TPU slice have fast links.
    nodes = 1 if processes == 1 else _count_hosts(keeps_layout=keeps_layout)
    if nodes == 1:
        return lambda run: run
    # If only some processes were given a layout, the others must not derive a different one.
    is_given_here = bool(_LAYOUT & settings.given)
    is_given_anywhere = "given" in of_all("layout", "given" if is_given_here else "open")
    is_given_only_elsewhere = is_given_anywhere and not is_given_here
    devices = _count_devices(config, processes)

    def rule(run: Resolution) -> Resolution:
        if is_given_only_elsewhere or _LAYOUT & run.given:
            return run
        return run.derive(_lay_out(run, nodes, processes, devices), "these nodes")

    return rule


def _is_on_tpu(config: Config) -> bool:
    """Guesses the platform without asking JAX, which would fix the number of CPU devices."""
    if config.mesh.platform != "auto":
        return config.mesh.platform == "tpu"
    return jax.config.jax_platforms != "cpu" and not gpu_models() and bool(package_version("libtpu"))


def _lay_out(settings: Resolution, nodes: int, processes: int, available_devices: int) -> dict[str, int]:
    """Returns the settings for one worker per node: on all available devices, or else on the configured number.

    Returns {} if the batch divides over neither.
    """
    config, data, picks_batch = settings.config, settings.config.data, settings.picks_batch
    for devices in (available_devices, config.mesh.devices):
        batch = devices * data.accumulate if picks_batch else data.global_batch
        accumulate = data.accumulate
        if "data.accumulate" not in settings.given and not picks_batch:
            # Take the fewest micro-batches that are no larger than the configured ones, which are known to fit in memory.
            rows, max_rows = max(batch // devices, 1), batch // (config.mesh.devices * accumulate)
            accumulate = rows // largest_divisor(rows, max_rows)
        if devices % processes == 0 and batch % (devices * accumulate) == 0:
            layout = node_layout(nodes, devices // nodes, config.outer.name != "none")
            return layout | {"data.global_batch": batch, "data.accumulate": accumulate}
    return {}


def _count_hosts(keeps_layout: bool) -> int:
    """Returns the number of hosts if all have equally many processes with consecutive ranks, and otherwise 1.

    It is also 1 if any process passes `keeps_layout`. All processes must call it.
    """
    host_id = _BOOT_ID.read_text() if _BOOT_ID.exists() else socket.gethostname()
    hosts = of_all("host", "" if keeps_layout else host_id)
    sizes = [len(list(ranks)) for _, ranks in itertools.groupby(hosts)]
    are_consecutive, are_equally_many = len(sizes) == len(set(hosts)), len(set(sizes)) == 1
    return len(sizes) if all(hosts) and are_consecutive and are_equally_many else 1


def _count_devices(config: Config, processes: int) -> int:
    """Returns the number of GPUs, or of the virtual CPU devices that JAX's or else the run's settings ask for."""
    virtual = processes * max(jax.config.jax_num_cpu_devices, 0)  # JAX's setting is -1 by default
    return count_accelerators(config, processes) or virtual or config.mesh.devices


def flat_mesh_warning(setup: Setup) -> str | None:
    """Returns a warning with better flags if the workers of a node send more over its link than one worker would."""
    config, mesh = setup.config, setup.config.mesh
    workers, nodes = config.linked_workers, count_nodes(setup.mesh, setup.mesh.axis_names[:1])
    if not 1 < nodes < workers or workers % nodes:
        return None
    if setup.in_rounds:
        outer = setup.step.worker.outer
        # A plain all-reduce crosses each node's link once, however many workers the node has.
        is_wasteful = not (outer.mixer.payload.lossless and outer.pool(workers).all_reduce)
    else:
        is_wasteful = bool(flat_mesh_factor(setup.tx, models.abstract_params(setup.model), workers, nodes))
    if not is_wasteful:
        return None
    if setup.in_rounds:
        axis_across_nodes, axis_within_node = "worker", "data"
    else:
        axis_across_nodes, axis_within_node = "data", "fsdp" if setup.division else "replicas"
    flags = as_flags(
        {
            f"mesh.{axis_across_nodes}": nodes,
            f"mesh.{axis_within_node}": getattr(mesh, axis_within_node) * workers // nodes,
        }
    )
    return (
        f"{FLAT_MESH}: {workers // nodes} workers of each node send their own messages over it. Start with {flags}, and "
        "give the processes of a node consecutive ranks."
    )
