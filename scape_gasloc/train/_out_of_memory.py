"""Turns the error of a device that ran out of memory, although the estimate had admitted the run, into advice."""

import contextlib
import re
from collections.abc import Iterator
from typing import Any

import jax

from scape_gasloc._files import Place
from scape_gasloc.checkpoint.runs import CONFIG_FILE
from scape_gasloc.config import Config
from scape_gasloc.config._resolution import as_flags
from scape_gasloc.report.progress import amount
from scape_gasloc.train._gpu_memory import share_variable
from scape_gasloc.train._memory import _SAFE_SHARE, _memory_limit, _needed_bytes, estimate_memory, what_fits
from scape_gasloc.train._sharing import devices_in_use
from scape_gasloc.train.summary import resume_hint

# The status alone does not tell: a bucket's quota has it too, and autotuning and NCCL report under others.
_EXHAUSTED = re.compile(r"(?i).*(out[ _]of[ _](host )?memory|RESOURCE_EXHAUSTED.*allocat)[^[\n]*")
_IN_HOST_POOL = re.compile(r"host_bfc|host memory|pinned host")
_OUTSIDE_POOL = re.compile(r"CUDA_ERROR_OUT_OF_MEMORY|NCCL|nccl")
_REQUEST = re.compile(r"allocate ([0-9.]+)([KMGT])iB")


class OutOfMemory(ValueError):
    """A device's memory was exhausted."""


@contextlib.contextmanager
def explain_out_of_memory(config: Config, folder: Place | None = None) -> Iterator[None]:
    """Raises OutOfMemory with advice in place of XLA's error. `folder` is the run's, once it has one."""
    try:
        yield
    except OutOfMemory:
        raise
    except (RuntimeError, ValueError) as error:  # JAX raises either, depending on the path of the call
        found = _EXHAUSTED.search(str(error))
        if not found:
            raise
        message = found[0].strip()[:300]  # XLA's errors can run over pages.
        lines = [f"memory: the {jax.default_backend().upper()} ran out of memory: {message}"]
        raise OutOfMemory("\n    ".join(lines + _advice(config, message, folder))) from error


def _advice(config: Config, message: str, folder: Place | None) -> list[str]:
    """Returns lines that say what to change after XLA's error `message`, and how to resume."""
    flags = ""
    if _IN_HOST_POOL.search(message):
        lines = [
            "It lacks pinned host memory, for checkpoints and offloading. Raise XLA_PJRT_GPU_HOST_MEMORY_LIMIT_GB, which "
            "is 64 by default, or free some of the host's memory."
        ]
    elif _OUTSIDE_POOL.search(message):
        lines = [
            "CUDA's libraries lack room beside JAX's share of the card. End other programs that use it, or lower that "
            f"share by {share_variable()}, a fraction such as 0.7."
        ]
    else:
        estimate = estimate_memory(config, devices=devices_in_use(config))
        available = _memory_limit(gpu=None)
        room = (
            f"; {amount(available)} are available unless another program uses the device" if available else ""
        )
        lines = [f"Estimated: {estimate}{room}."]
        state_bytes = estimate.parameters_bytes + estimate.optimizer_bytes + estimate.outer_bytes
        if fitting := _settings_that_need_less(config, available, state_bytes + _requested_bytes(message)):
            flags = as_flags(fitting)
            lines.append(f"It needs less with {flags}, or take a smaller --config.")
        else:
            lines.append(
                "More micro-batches do not help: take a smaller --config or a shorter --data.length."
            )
    if folder is not None and (folder / CONFIG_FILE).exists():
        lines.append(f"{resume_hint(folder)} {flags}".rstrip())
    return lines


def _settings_that_need_less(
    config: Config, available: int | None, known_bytes: float
) -> dict[str, Any] | None:
    """Returns changes that lower the memory of a run whose estimate was too low, or None if there are none.

    `known_bytes` is what the run needs at least: its state, and the buffer that could not be allocated.
    """
    estimated = _needed_bytes(config)
    # The estimate has to shrink at least by the factor by which the known need exceeds the memory.
    target = estimated * min(1, (available or estimated) / known_bytes)
    # Settings with room to spare are preferred, but any that need less are worth naming.
    return (
        what_fits(config, _SAFE_SHARE * target)
        or what_fits(config, _SAFE_SHARE * estimated)
        or what_fits(config, estimated - 1)
    )


def _requested_bytes(message: str) -> float:
    found = _REQUEST.search(message)
    return float(found[1]) * 1024 ** " KMGT".index(found[2]) if found else 0
