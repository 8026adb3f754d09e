"""Turns the command of a cluster whose devices differ into those of a swarm, whose members may have any."""

import os
import shlex
from collections.abc import Sequence
from typing import Any

from _scape_common.hosts.group import ADDRESS, Group
from scape_gasloc._shell_commands import here, install
from scape_gasloc.config import Config, dotted
from scape_gasloc.config._outer_section import _ALL_TO_ALL, WITHOUT_STEP

_NOT_IN_A_SWARM = (
    "outer.delay", "outer.adapt", "run.rollbacks", "optimizer.sharded", "link.bandwidth", "link.latency", "link.step_secs",
)  # fmt: skip


def swarm_commands(config: Config, arguments: Sequence[str], group: Group, picks_batch: bool) -> str:
    """Formats the commands for an error message. `arguments` are the flags that produced `config`."""
    assert group.coordinator is not None
    changes, now = _member_settings(config, group.count), dotted(config)
    if picks_batch:
        del changes["data.global_batch"]
    flags = [word for key, value in changes.items() if value != now[key] for word in (f"--{key}", str(value))]
    if group.source != "flags":  # or the members would form a cluster again
        flags += ["--processes", "1"]
    command = (
        f"{ADDRESS}= " * (ADDRESS in os.environ)
        + f"{here('scape-gasloc train')} {shlex.join([*arguments, *flags])}"
    )
    # The coordinator's port is known to be open. A named folder may be on a shared disk, and a member needs its own.
    port, own_folder = group.coordinator.rpartition(":")[2], " --run.folder ''" * bool(config.run.folder)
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
    data = mesh.data if mesh.worker > 1 else max(1, mesh.data // processes) * mesh.replicas
    name = "local_gossip" if outer.name in WITHOUT_STEP else "gasloc"
    return {key: defaults[key] for key in _NOT_IN_A_SWARM} | {
        "mesh.worker": islands,
        "mesh.data": data,
        "mesh.replicas": 1,
        "data.global_batch": config.data.global_batch // (mesh.workers * mesh.replicas) * islands * data,
        "optimizer.bits": config.optimizer.bits if data > 1 else 0,
        "optimizer.overlap": False,
        "outer.name": outer.name if outer.name in _ALL_TO_ALL else name,
        "outer.local_steps": outer.steps_per_round,
        "outer.payload_dtype": "int4" if outer.payload_density == 1 else "int8",
        "swarm.wait_for": 2,
        "swarm.password_file": "password.txt",
    }
