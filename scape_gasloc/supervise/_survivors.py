"""Cuts the settings of a run on all --hosts down to the hosts that are left."""

from collections.abc import Sequence
from typing import Any

from scape_gasloc.config import Config, update
from scape_gasloc.config._outer_optimizer import check_stable
from scape_gasloc.config._resolver import spread_batch


def for_members(config: Config, members: Sequence[bool]) -> Config:
    """Returns the settings for training on only some of --hosts: with their workers alone, and the same global batch.

    `members` says for each host whether it takes part.
    """
    if all(members):
        return config
    per_host = config.linked_workers // len(members)
    workers = [x for x in range(config.linked_workers) if members[x // per_host]]
    values: dict[str, Any] = {_worker_axis(config): len(workers)}
    per_worker = {"outer.local_steps": config.outer.local_steps, "link.bandwidth": config.link.rates}
    for key, setting in per_worker.items():
        if not isinstance(setting, int) and len(setting) > 1:  # one value for each worker
            values[key] = tuple(setting[x] for x in workers)
    shards_left = config.mesh.batch_parts // len(members) * sum(members)
    return update(config, values | spread_batch(config, shards_left))


def require_survivable(config: Config, hosts: int) -> None:
    """Raises ValueError unless the run could go on with any number of hosts that may be left."""
    if config.linked_workers % hosts:
        raise ValueError(
            f"with --hosts, each host must hold whole workers, but {_worker_axis(config)} = {config.linked_workers} is not "
            f"divisible by {hosts}. Give --{_worker_axis(config)} {hosts}, and shard a worker only inside its host."
        )
    if not config.checkpoint.every:
        raise ValueError(
            "with --hosts, a run goes on from its checkpoints. Give a --checkpoint.every above 0."
        )
    if config.optimizer.sharded and config.mesh.devices_of_worker > 1:
        raise ValueError(
            "with --hosts, optimizer.sharded does not go with mesh.fsdp or mesh.tensor, since the number of workers could "
            "not change. Leave it out."
        )
    smallest_quorum = (hosts + 1) // 2
    for count in range(smallest_quorum, hosts):
        try:
            fewer = for_members(config, [host < count for host in range(hosts)])
            if fewer.outer.name != "none":
                check_stable(fewer, 0)
        except ValueError as error:
            raise ValueError(
                f"the run could not go on with {count} of its {hosts} --hosts: {error}"
            ) from None


def _worker_axis(config: Config) -> str:
    return "mesh.data" if config.outer.name == "none" else "mesh.worker"
