"""What devices can do by their data sheets, and what a step asks of them: operations, bytes, memory."""

from __future__ import annotations

import dataclasses
import os
import sys

import jax

try:
    import resource
except ImportError:  # Windows
    resource = None  # type: ignore[assignment]

from pallas_kernels.low_rank.reference import BLOCK
from scape_gasloc import models
from scape_gasloc.config._optimizers import OPTIMIZERS
from scape_gasloc.config._problems import did_you_mean
from scape_jax._compress.layout import stacks_of
from scape_jax._whiten.cost import cost_of


@dataclasses.dataclass(frozen=True)
class Device:
    """An accelerator, by its data sheet.

    Attributes:
      flops: peak dense bfloat16 operations a second.
      memory_bytes_per_sec: peak memory bandwidth.
      memory_bytes: size of the memory, of the smallest variant.
    """

    flops: float
    memory_bytes_per_sec: float
    memory_bytes: int


DEVICES = {
    "gh200": Device(989e12, 4.0e12, 96 * 10**9),
    "h200": Device(989e12, 4.8e12, 141 * 10**9),
    "h100": Device(989e12, 3.35e12, 80 * 10**9),
    "a100": Device(312e12, 1.555e12, 40 * 10**9),
}
UTILISATION = (
    0.4  # share of the peak flops that well-tuned training code reaches, counting the model's own operations
)
_MEMORY_SHARE = 0.8  # share of the peak memory bandwidth that passes over all parameters reach

# Bytes that the outer optimizer moves for each parameter: anchor, momentum, received values and parameters.
_OUTER_BYTES = 24.0
_COMPRESS_BYTES = (
    100.0  # the same for `optimizer.bits` with its kernels, by tests/gpu_compile/compile_compress.py
)


def usable_share() -> float:
    """The share of a GPU's memory that JAX takes at its start."""
    return float(os.environ.get("XLA_CLIENT_MEM_FRACTION") or 0.75)


def device_of(name: str) -> Device:
    """The device of this name; raises ValueError with the nearest name for an unknown one."""
    if name not in DEVICES:
        raise ValueError(
            f"--device must be one of {', '.join(DEVICES)}, got {name!r}.{did_you_mean(name, tuple(DEVICES))} For others "
            "give --tokens-per-sec or --step-secs."
        )
    return DEVICES[name]


def peak_share(model: models.Config, length: int, kind: str, count: int) -> float | None:
    """The share of the devices' peak that one token a second takes (model FLOPs utilisation); None for unknown devices.

    kind: what JAX calls the device, such as "NVIDIA H100 80GB HBM3".
    """
    device = next((device for name, device in DEVICES.items() if name in kind.lower()), None)
    if device is None or model.dtype != "bfloat16":
        return None
    return flops_per_token(model, length) / (count * device.flops)


def memory_in_use() -> int:
    """Most bytes that a device of this process has held so far; on CPUs, most that the process has."""
    stats = [device.memory_stats() for device in jax.local_devices()]
    used = [found["peak_bytes_in_use"] for found in stats if found and "peak_bytes_in_use" in found]
    if used or resource is None:
        return max(used, default=0)
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def flops_per_token(model: models.Config, length: int) -> float:
    """Operations of forward and backward pass: 6 for each multiplied parameter, and causal attention over `length` tokens.

    Recomputation to save memory does not count; it lowers the utilisation.
    """
    multiplied = models.num_params(model)
    if not model.tied_head:
        multiplied -= model.vocab_size * model.width  # the embedding is only looked up
    window = model.window_in(length) or length
    seen = window - window * window / (2 * length)  # keys, in the mean over a sequence
    return 6.0 * multiplied + 12.0 * model.n_layers * model.n_heads * model.head_size * seen


def update_secs(device: Device, optimizer: str, parameters: int) -> float:
    """Seconds of one update by the optimizer of this `optimizer.name`, or by the "outer" optimizer."""
    moved = _OUTER_BYTES if optimizer == "outer" else OPTIMIZERS[optimizer].update_bytes
    return moved * parameters / (_MEMORY_SHARE * device.memory_bytes_per_sec)


def compression_secs(device: Device, model: models.Config) -> float:
    """Seconds that `optimizer.bits` adds to a step, without its small QR decompositions."""
    stacks = filter(None, stacks_of(models.abstract_params(model)))
    # Five products with the strong directions and three rotations, in full precision: at a sixteenth of the peak.
    operations = sum(x.count * x.long * x.short * (10 * sum(x.ranks) + 6 * BLOCK) for x in stacks)
    moved = _COMPRESS_BYTES * models.num_params(model)
    return 16 * operations / (UTILISATION * device.flops) + moved / (
        _MEMORY_SHARE * device.memory_bytes_per_sec
    )


def whitening_secs(device: Device, model: models.Config) -> float:
    """Seconds that `optimizer.whiten` adds to a step, on average."""
    cost = cost_of(models.abstract_params(model))
    # Products in float32 run on tensor cores at half the peak; those of the roots, in full precision, at a sixteenth.
    products = (2 * cost.operations + 16 * cost.root_operations) / (UTILISATION * device.flops)
    return products + cost.moved_bytes / (_MEMORY_SHARE * device.memory_bytes_per_sec)
