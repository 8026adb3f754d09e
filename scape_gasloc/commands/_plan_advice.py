"""Describes the run that `plan` advises: what it needs, how long it takes, and its command."""

import shlex
from collections.abc import Sequence

from scape_gasloc._shell_commands import here
from scape_gasloc._units import amount, quantity
from scape_gasloc.commands._plan_candidates import ALONE, Search
from scape_gasloc.config import Config
from scape_gasloc.simulate._report import total_time
from scape_gasloc.simulate._time_to_loss import Candidate, fastest
from scape_gasloc.train import _disk_space
from scape_gasloc.train._gpu_memory import usable_bytes
from scape_gasloc.train._memory import _needed_bytes


def describe_advice(
    search: Search, candidates: Sequence[Candidate], device: str, hosts: Sequence[str]
) -> list[str]:
    """Returns lines that recommend the fastest candidate, or else the user's run as given. Returns [] if nothing fits."""
    runs = candidates or search.as_configured()
    if not runs:
        return []
    best = fastest(runs)
    config = best.config
    machines = search.plan.num_links if candidates and best.name != ALONE else 1
    gpus = config.mesh.devices // max(1, config.mesh.workers_per_device)
    gpu_text, disk_text = f"{gpus} x {device}", _disk_space.describe(config, share=1 / machines)
    if machines > 1:
        gpu_text += f", {gpus / machines:g} in each of {machines} machines"
        disk_text += ", on each machine"
    time_on_one_machine = [
        f", and {total_time(x)} on one machine" for x in runs if x.name == ALONE and x is not best
    ]
    rows = [
        ("GPUs", gpu_text),
        ("method", _describe_method(config)),
        ("batch", f"{config.data.global_batch:,} sequences of {config.data.length:,} tokens"),
        ("tokens", _describe_length(config, search.plan.config)),
        ("rate", f"{config.schedule.learning_rate:g} at its peak"),
        *_memory_row(config, search),
        ("disk", disk_text),
        ("time", total_time(best) + "".join(time_on_one_machine)),
    ]
    return [
        f"Take {best.name}:",
        *(f"  {name:<8}{text}" for name, text in rows),
        _where_to_start(best, machines, search.plan.num_links, hosts),
        f"    {here('scape-gasloc train')} {shlex.join(_arguments(best, hosts if machines > 1 else ()))}",
        "",
    ]


def _describe_method(config: Config) -> str:
    optimizer, outer = config.optimizer, config.outer
    if outer.name != "none":
        rounds = f"{outer.name} every {outer.steps_per_round} steps in {outer.payload_dtype}"
        return f"{optimizer.name} in {config.mesh.worker} islands, and {rounds}"
    density = f" at density {optimizer.density:g}" if optimizer.has_density else ""
    return optimizer._title + density


def _describe_length(config: Config, asked: Config) -> str:
    tokens, dense_tokens = (quantity(x.run.steps * x.tokens_per_step) for x in (config, asked))
    length = f"{tokens} in {config.run.steps:,} steps"
    return length if tokens == dense_tokens else f"{length}, for the dense loss of {dense_tokens}"


def _memory_row(config: Config, search: Search) -> list[tuple[str, str]]:
    if (gpu := search.gpu) is None:
        return []
    needed, usable = _needed_bytes(config, gpu), usable_bytes(gpu.memory_bytes)
    return [("memory", f"{amount(needed)} of the {amount(usable)} that JAX takes on each GPU")]


def _where_to_start(best: Candidate, machines: int, available: int, hosts: Sequence[str]) -> str:
    if best.name == ALONE:
        return (
            f"On this link {available} machines are no faster than one, so start this on one machine alone:"
        )
    if machines == 1:
        return "Start it with:"
    if hosts:
        return "Start this on each machine:"
    return (
        "Start this on each machine by srun or mpirun, or give --hosts for a command that needs neither and survives a "
        "loss:"
    )


def _arguments(best: Candidate, hosts: Sequence[str]) -> list[str]:
    if not hosts:
        return best.arguments
    folder = [] if best.config.run.folder else ["--run.folder", f"runs/{best.config.run.name}"]
    return [*best.arguments, *folder, "--hosts", *hosts]
