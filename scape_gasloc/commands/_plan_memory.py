"""The memory of a planned run on each device, estimated or compiled, and settings that reduce it."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

from scape_gasloc import config as settings
from scape_gasloc.config._optimizers import OPTIMIZERS
from scape_gasloc.report.progress import amount
from scape_gasloc.simulate.compiled_memory import CompiledMemory, compiled_memory
from scape_gasloc.train._hardware import device_of, usable_share
from scape_gasloc.train._memory import MemoryEstimate, estimate_memory

CONFIGURED = "as configured"
# Settings that reduce the memory of each device and change nothing else; the first two need an exchange in every step.
SMALLER: dict[str, dict[str, Any]] = {
    "sharded": {"optimizer.sharded": True},
    "and offloaded": {"optimizer.sharded": True, "optimizer.offload": "on"},
    "recomputing": {"model.remat": True},
}
DIVIDED = 4  # devices of each worker, in a further column


def variants(config: settings.Config, workers: int) -> dict[str, dict[str, Any]]:
    """Changes of the configuration for each column; {} if the global batch is not divisible by the workers."""
    in_rounds = config.outer.name != "none"
    columns: dict[str, dict[str, Any]] = {CONFIGURED: {}} | SMALLER
    shares = config.mesh.workers_per_device > 1
    if in_rounds or shares or not OPTIMIZERS[config.optimizer.name].takes("sharded"):
        del columns["sharded"], columns["and offloaded"]
    if config.model.build().remat:
        del columns["recomputing"]
    sequences = config.data.global_batch // workers
    if sequences * workers != config.data.global_batch:
        return {}
    micro = max(n for n in range(1, config.data.accumulate + 1) if sequences % n == 0)
    may_divide = not (in_rounds or shares or OPTIMIZERS[config.optimizer.name].needs_whole_matrices)
    if may_divide and workers % DIVIDED == 0 and config.mesh.devices_of_worker == 1:
        divided = {"mesh.data": workers // DIVIDED, "mesh.fsdp": DIVIDED}
        columns[f"workers of {DIVIDED} (mesh.fsdp)"] = divided
    placed = {
        "mesh.worker" if in_rounds else "mesh.data": workers,
        "data.accumulate": micro,
        "mesh.platform": "auto",
    }
    return {name: placed | changes for name, changes in columns.items()}


def estimated_rows(estimates: list[MemoryEstimate]) -> list[tuple[str, ...]]:
    """A row for each part of the memory, and one for the total."""
    parts = [field.name for field in dataclasses.fields(MemoryEstimate) if getattr(estimates[0], field.name)]
    rows = [(part.removesuffix("_bytes"), *(amount(getattr(x, part)) for x in estimates)) for part in parts]
    return [*rows, ("total", *(amount(x.total_bytes) for x in estimates))]


def compiled_rows(compiled: list[CompiledMemory]) -> list[tuple[str, ...]]:
    """Rows of the memory that XLA plans."""
    return [
        ("compiled: between steps", *(amount(x.kept_bytes) for x in compiled)),
        ("compiled: more in a step", *(amount(x.temporary_bytes) for x in compiled)),
        ("compiled: total", *(amount(x.total_bytes) for x in compiled)),
    ]


def verdict(totals: dict[str, int], device: str | None) -> str:
    """Says whether the run fits, and what to change if it does not; `totals` are bytes by column."""
    needed = totals[CONFIGURED]
    if device is None:  # only the speed of the device is known
        return f"Memory: {amount(needed)} of a device as configured."
    memory, share = device_of(device).memory_bytes, usable_share()
    room = int(share * memory)
    has = f"{device} has {amount(memory)}, of which JAX takes {share:.0%} (XLA_CLIENT_MEM_FRACTION)"
    if needed <= room:
        return f"Memory: {amount(needed)} of a device as configured, and {has}."
    fitting = next((name for name, total in totals.items() if total <= room), None)
    if fitting is None:
        return (
            f"Memory: {amount(needed)} of a device as configured, but {has}, and no column fits. Use a larger --mesh.fsdp "
            "if the optimizer allows it, smaller micro-batches (--data.accumulate) or --model.remat True."
        )
    changes = SMALLER.get(fitting, {"mesh.fsdp": DIVIDED})
    flags = " ".join(f"--{name} {value}" for name, value in changes.items())
    return (
        f"Memory: {amount(needed)} of a device as configured, but {has}. With {flags} it fits "
        f"({amount(totals[fitting])})."
    )


def table(
    config: settings.Config,
    workers: int,
    device: str | None,
    note: Callable[[str], Any] | None = None,
) -> tuple[list[str], list[tuple[str, ...]], str]:
    """Returns columns, rows and the verdict. With `note`, which reports the progress, the programs are compiled too.

    Raises:
      ModuleNotFoundError: the GPU compiler is not installed.
    """
    configs = {name: settings.update(config, changes) for name, changes in variants(config, workers).items()}
    if not configs:
        return [], [], f"Memory: no estimate, since the global batch does not divide by {workers} workers."
    estimates = [estimate_memory(variant, on_gpu=True) for variant in configs.values()]
    rows, totals = estimated_rows(estimates), [x.total_bytes for x in estimates]
    if note is not None:
        compiled = []
        for number, (name, variant) in enumerate(configs.items(), 1):
            note(f"compiling {number} of {len(configs)}: {name} ...")
            compiled.append(compiled_memory(variant))
        rows, totals = rows + compiled_rows(compiled), [x.total_bytes for x in compiled]
    return ["memory of a device", *configs], rows, verdict(dict(zip(configs, totals, strict=True)), device)
