"""Checks whether a planned run fits in device memory, and suggests settings with which it would."""

import contextlib
from collections.abc import Callable
from typing import Any

from scape_gasloc.config import Config
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.config.presets import LITTLE_STATE
from scape_gasloc.report.progress import amount
from scape_gasloc.train._hardware import Device
from scape_gasloc.train._memory import _needed_bytes, what_fits_best

Changes = dict[str, Any]
_SHARDED, _OFFLOADED = {"optimizer.sharded": True}, {"optimizer.offload": "on"}
# What is tried beside micro-batches and recomputation. These change the results only by rounding.
_SAME_RUN: tuple[Changes, ...] = ({}, {"model.loss_chunk": 256}, _OFFLOADED, _SHARDED | _OFFLOADED)
_NO_OVERLAP: Changes = {"optimizer.overlap": False}


def advice(
    config: Config, gpu: Device, room: float, run_with: Callable[[Changes], tuple[Config, Changes]]
) -> str:
    """Suggests flags for a run that needs more than `room` bytes per device.

    `run_with` takes changed settings. It returns the config that they result in, and all flags that `train`
    needs for it.
    """
    for changes in _changes_to_try(config):
        with contextlib.suppress(ValueError):  # The trainer refuses these settings.
            run, flags = run_with(changes)
            if _needed_bytes(run, gpu) > room and (micro_batching := what_fits_best(run, room, gpu)):
                run, flags = run_with(changes | micro_batching)
            if (needed := _needed_bytes(run, gpu)) <= room:
                devices = f" on each of {run.mesh.devices} devices" if "mesh.fsdp" in changes else ""
                return f"With {as_flags(flags)} it fits ({amount(needed)}{devices})."
    return "Take a smaller model, a shorter --data.length or a larger --device."


def _changes_to_try(config: Config) -> list[Changes]:
    """Lists ways to save memory: the same run, then the methods of docs/choosing.md with less state, then more devices."""
    optimizer, options = config.optimizer, list(_SAME_RUN)
    if optimizer.name in ("adamw", "muon") and optimizer.bits:
        options += [LITTLE_STATE, LITTLE_STATE | _OFFLOADED]
    elif optimizer.name in ("adamw", "muon"):
        options.append({"optimizer.name": "adams"})
    options += [{"mesh.fsdp": config.mesh.fsdp * n} for n in (2, 4, 8)]
    if optimizer.overlap:  # It is the first thing to give up if smaller micro-batches are not enough.
        return [{}, *(x | _NO_OVERLAP for x in options)]
    return options
