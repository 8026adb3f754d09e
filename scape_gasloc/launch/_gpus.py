"""Lists a process's NVIDIA GPUs without starting JAX, which would take their memory, and divides them among workers."""

import ctypes
import subprocess
import sys
from typing import Any

_NO_DEVICE = 100  # CUDA_ERROR_NO_DEVICE


def visible_gpus() -> list[str]:
    """Returns the bus ids of the GPUs that CUDA_VISIBLE_DEVICES and the scheduler's cgroups leave to this process."""
    # CUDA reads that variable once in a process, and a notebook may set it later.
    child = subprocess.run([sys.executable, "-I", "-S", __file__], capture_output=True, text=True)
    if child.returncode:
        raise ValueError(
            f"the NVIDIA driver fails with {child.stderr.strip() or 'a crash'}. Check nvidia-smi, or set JAX_PLATFORMS=cpu "
            "to use no GPU."
        )
    return child.stdout.split()


def start_driver() -> tuple[Any, int, int]:
    """Returns NVIDIA's driver, the number of GPUs that it shows, and its error. Its calls return 0 for success."""
    try:
        driver = ctypes.CDLL("libcuda.so.1")
    except OSError:
        return None, 0, _NO_DEVICE
    count = ctypes.c_int()
    error = driver.cuInit(0) or driver.cuDeviceGetCount(ctypes.byref(count))
    return driver, count.value, error


def _ask_driver() -> list[str]:
    driver, count, error = start_driver()
    if error not in (0, _NO_DEVICE):
        sys.exit(f"CUDA error {error}")
    bus, bus_ids = ctypes.create_string_buffer(32), []
    for ordinal in range(count):
        driver.cuDeviceGetPCIBusId(bus, len(bus), ordinal)
        bus_ids.append(bus.value.decode())
    return bus_ids


def divide_gpus(gpus: int, workers: int, host: str) -> list[dict[str, str]]:
    """Returns for each worker the environment variables that give it an equal share of a host's GPUs.

    All GPUs stay visible to each, which NCCL needs to send over NVLink.
    """
    share = gpus // workers
    if not share or gpus % workers:
        raise ValueError(
            f"the {gpus} GPUs of {host} cannot be divided among {workers} workers. Start one worker there or one for "
            "each GPU, or choose GPUs with CUDA_VISIBLE_DEVICES."
        )
    ordinals = (",".join(map(str, range(first, first + share))) for first in range(0, gpus, share))
    # With the platform named, a missing CUDA plugin is an error instead of a run on the CPU.
    return [{"JAX_PLATFORMS": "cuda,cpu", "JAX_LOCAL_DEVICE_IDS": ids} for ids in ordinals]


if __name__ == "__main__":
    print(*_ask_driver())
