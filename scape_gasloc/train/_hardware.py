"""Lists GPU specifications, and estimates the FLOPs, memory traffic and time of a step."""

import dataclasses
import re
import sys

import jax

try:
    import resource
except ImportError:  # Windows
    resource = None  # type: ignore[assignment]

from pallas_kernels import MIN_CAPABILITY
from scape_gasloc import models
from scape_gasloc._fields import did_you_mean
from scape_jax.methods import METHODS, Stage


@dataclasses.dataclass(frozen=True)
class Device:
    """Holds an accelerator's data sheet values.

    Attributes:
      flops: peak dense bfloat16 operations a second with sums in float32; those in float32 for a card without bfloat16.
      memory_bytes_per_sec: peak memory bandwidth.
      memory_bytes: size of the memory, which every card of this name has at least.
      capability: NVIDIA's compute capability.
    """

    flops: float
    memory_bytes_per_sec: float
    memory_bytes: float
    capability: float = 9.0


DEVICES = {
    "gh200": Device(989e12, 4.0e12, 96e9),
    "h200": Device(989e12, 4.8e12, 141e9),
    "h100": Device(989e12, 3.35e12, 80e9),
    "a100": Device(312e12, 1.555e12, 40e9, 8.0),
    "l40s": Device(362e12, 864e9, 48e9, 8.9),
    "l4": Device(121e12, 300e9, 24e9, 8.9),
    "a10": Device(125e12, 600e9, 24e9, 8.6),
    "t4": Device(8.1e12, 320e9, 16e9, 7.5),
    "v100": Device(14.1e12, 900e9, 16e9, 7.0),
    "rtx5090": Device(209.5e12, 1792e9, 32e9, 12.0),
    "rtx4090": Device(165.2e12, 1008e9, 24e9, 8.9),
    "rtx4080": Device(97.5e12, 717e9, 16e9, 8.9),
    "rtx4060": Device(30.2e12, 272e9, 8e9, 8.9),
    "rtx3090": Device(71e12, 936e9, 24e9, 8.6),
    "rtx3060": Device(25.6e12, 360e9, 12e9, 8.6),
}
UTILISATION = 0.4  # share of the peak flops that well-tuned code reaches with the model's own operations
_MEMORY_SHARE = 0.8  # share of the peak memory bandwidth that passes over all parameters reach

# Bytes that the outer optimizer moves for each parameter: anchor, momentum, received values and parameters.
_OUTER_BYTES = 24.0


def device_of(name: str) -> Device:
    """Parses a device name such as rtx4090, 12gb or a100-80gb. Raises ValueError for an unknown one."""
    # The pattern matches any text, as a card, a size in GB, or both. A part that is missing is "".
    pattern = r"(?s)^(.*?)(?:(?:^|-)([1-9][0-9]*(?:\.[0-9]+)?)gb)?$"
    card, size = re.findall(pattern, name.lower().replace(" ", ""))[0]
    device = DEVICES["rtx4090"] if size and not card else DEVICES.get(card)
    if device is None:
        raise ValueError(
            f"--device must be one of {', '.join(DEVICES)}, got {name!r}.{did_you_mean(card, tuple(DEVICES))} For others "
            "give the memory, as in 12gb or a100-80gb."
        )
    return dataclasses.replace(device, memory_bytes=float(size) * 1e9) if size else device


def mfu_per_token(model: models.Config, length: int, kind: str, count: int) -> float | None:
    """Returns the model FLOPs utilization of one token per second, or None if JAX's device `kind` is unknown."""
    device = next((DEVICES[word] for word in re.findall(r"\w+", kind.lower()) if word in DEVICES), None)
    if device is None or model.dtype != "bfloat16":  # The data sheets' FLOPs are for that dtype.
        return None
    return flops_per_token(model, length) / (count * device.flops)


def peak_memory() -> int:
    """Returns the peak bytes used by any local device, or the process's peak RSS on CPUs."""
    stats = [device.memory_stats() for device in jax.local_devices()]
    used = [x["peak_bytes_in_use"] for x in stats if x and "peak_bytes_in_use" in x]
    if used or resource is None:
        return max(used, default=0)
    unit_bytes = 1 if sys.platform == "darwin" else 1024  # macOS counts bytes, and Linux KiB
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes


def flops_per_token(model: models.Config, length: int) -> float:
    """Returns the training FLOPs per token: 6 per multiplied parameter plus attention, excluding rematerialization."""
    multiplied = models.num_params(model)
    if not model.tied_head:
        multiplied -= model.vocab_size * model.width  # the embedding is only looked up
    window = model.window_in(length) or length
    mean_keys = window - window * window / (2 * length)  # The first `window` queries see half as many.
    # Scores and values are two products, each with 6 operations for an entry of a key.
    return 6.0 * multiplied + 12.0 * model.n_layers * model.n_heads * model.head_size * mean_keys


def update_secs(device: Device, optimizer: str, parameters: int) -> float:
    """Estimates the seconds of one update by the named optimizer, or by the "outer" optimizer."""
    moved = _OUTER_BYTES if optimizer == "outer" else METHODS[optimizer].update_bytes
    return moved * parameters / (_MEMORY_SHARE * device.memory_bytes_per_sec)


def stage_secs(device: Device, stage: Stage, model: models.Config) -> float:
    """Estimates the mean seconds that a stage before the optimizer adds to a step."""
    cost = stage.cost(models.abstract_params(model), device.capability >= MIN_CAPABILITY)
    products = cost.operations / (UTILISATION * device.flops)
    return products + cost.moved_bytes / (_MEMORY_SHARE * device.memory_bytes_per_sec)
