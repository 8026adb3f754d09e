"""Advises on swarms: the commands for a cluster whose devices differ, and the load on the only member that listens."""

import math
import os
import shlex
from collections.abc import Sequence
from typing import Any

import numpy as np

from _scape_common.hosts.group import ADDRESS, Group
from scape_gasloc._shell_commands import here, install
from scape_gasloc._units import amount
from scape_gasloc.config import Config, dotted
from scape_gasloc.config._outer_section import _ALL_TO_ALL, WITHOUT_STEP
from scape_gasloc.simulate._plan import Plan
from scape_gasloc.simulate._simulate import Prediction

_NOT_IN_A_SWARM = (
    "outer.delay", "outer.adapt", "run.rollbacks", "optimizer.sharded", "link.bandwidth", "link.latency", "link.step_secs",
)  # fmt: skip
_HOME_BITS = 1e9  # a second, up to which links may be those of homes


def swarm_commands(config: Config, arguments: Sequence[str], group: Group, picks_batch: bool) -> str:
    """Formats the commands for an error message. `arguments` are the flags that produced `config`."""
    assert group.coordinator is not None
    changes, current = _member_settings(config, group.count), dotted(config)
    if picks_batch:  # Each member picks its own.
        del changes["data.global_batch"]
    flags = [
        word for key, value in changes.items() if value != current[key] for word in (f"--{key}", str(value))
    ]
    if group.source != "flags":  # or the members would form a cluster again
        flags += ["--processes", "1"]
    command = f"{here('scape-gasloc train')} {shlex.join([*arguments, *flags])}"
    if ADDRESS in os.environ:  # It names the cluster's coordinator, so the command empties it.
        command = f"{ADDRESS}= {command}"
    port = group.coordinator.rpartition(":")[2]  # which is known to be open
    # A named folder may be on a shared disk, and a member needs its own.
    own_folder = " --run.folder ''" if config.run.folder else ""
    return (
        f"Machines with different GPUs can train as a swarm. On each, run {install('swarm')}, and put the same secret of "
        f"20 characters or more into password.txt, with chmod 600. On the machine of process 0:\n"
        f"    {command} --swarm.listen {shlex.quote(_any_address(group.coordinator) + ':' + port)}\n"
        f"Then on each other machine:\n    {command}{own_folder} --swarm.join {shlex.quote(group.coordinator)}"
    )


def _any_address(coordinator: str) -> str:
    """Returns where to listen in order to be reached at `coordinator`, which may be a name or a router's address."""
    if coordinator.startswith("127."):
        return coordinator.rpartition(":")[0]
    return "[::]" if coordinator.startswith("[") else "0.0.0.0"


def _member_settings(config: Config, processes: int) -> dict[str, Any]:
    """Returns the settings that make one process's share of the run a member of a swarm."""
    mesh, outer, defaults = config.mesh, config.outer, dotted(Config())
    islands = max(1, mesh.worker // processes)
    # In rounds, the replicas of a node are the workers of an island.
    island_size = mesh.data if mesh.worker > 1 else max(1, mesh.data // processes) * mesh.replicas
    if outer.name in _ALL_TO_ALL:
        name = outer.name
    else:  # The nearest method that a swarm supports.
        name = "local_gossip" if outer.name in WITHOUT_STEP else "gasloc"
    rows_per_device = config.data.global_batch // (mesh.workers * mesh.replicas)
    return {key: defaults[key] for key in _NOT_IN_A_SWARM} | {
        "mesh.worker": islands,
        "mesh.data": island_size,
        "mesh.replicas": 1,
        "data.global_batch": rows_per_device * islands * island_size,
        "optimizer.bits": config.optimizer.bits if island_size > 1 else 0,
        "optimizer.overlap": False,
        "outer.name": name,
        "outer.local_steps": outer.steps_per_round,
        "outer.payload_dtype": "int4" if outer.payload_density == 1 else "int8",  # SPICE has no int4.
        "swarm.wait_for": 2,
        "swarm.password_file": "password.txt",
    }


def swarm_advice(plan: Plan, step: Prediction) -> list[str]:
    """Describes the upload load on a swarm's only reachable member. Returns [] if the run is unlikely to be a swarm."""
    config, bits_per_sec = plan.config, float(np.min(plan.network.upload_bits))
    is_likely = config.outer.name == "gasloc" and bits_per_sec <= _HOME_BITS
    if plan.workers < 3 or not (config.swarm.is_on or is_likely):  # Between two, nothing is relayed.
        return []
    upload_bytes = (plan.workers - 1) * step.sent_bytes * step.local_steps
    upload_secs, step_secs = 8 * upload_bytes / bits_per_sec, step.compute_secs + step.update_secs
    steps_to_hide_it = math.ceil(upload_secs / step_secs)
    remedy = ""
    if steps_to_hide_it > step.local_steps:
        remedy = f" Let more members listen, send less, or use --outer.local_steps {steps_to_hide_it}."
    return [
        f"In a swarm, the table holds if all members reach each other. If only one listens, it uploads what the other "
        f"{plan.workers - 1} receive: {amount(upload_bytes)} a round, which takes {upload_secs:,.1f} s beside "
        f"{step_secs * step.local_steps:,.1f} s of local steps.{remedy}"
    ]
