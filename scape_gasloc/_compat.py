"""Wraps every private API of other libraries that the trainer uses.

Names are looked up lazily, so this module imports no library, and a removed API disables only the feature that needs it.
"""

import importlib
import sys
import threading
from typing import Any

from _scape_common.imports import api_error, try_import, warn_api_changed


def set_cache_key_processor(processor: str) -> None:
    """Keys JAX's compilation cache by processor type, instead of a fingerprint that differs between processes."""
    if not (keys := try_import("jax._src.cache_key", "_hash_accelerator_config")):
        warn_api_changed("JAX", "all processes but the first compile at every start")
        return

    def hash_processor(digest: Any, devices: Any) -> None:
        digest.update(f"{len(devices)} {processor}".encode())

    keys._hash_accelerator_config = hash_processor


def mock_cudnn_checks(version: int, capability: float) -> None:
    """Stubs the GPU checks that JAX runs before lowering cuDNN attention."""
    answers = {
        "check_cudnn_version": lambda: version,
        "check_compute_capability": lambda least: float(least) <= capability,
        "is_cuda_compute_capability_equal": lambda one: float(one) == capability,
    }
    attention = try_import("jax._src.cudnn.fused_attention_stablehlo", *answers)
    if not attention:
        raise RuntimeError(api_error("JAX", "without a GPU only --model.attention xla can be compiled"))
    vars(attention).update(answers)


def device_list(devices: list[Any]) -> Any:
    """Wraps devices in the private `DeviceList` class that a client's `compile` takes."""
    if kind := getattr(getattr(try_import("jax._src.lib"), "_jax", None), "DeviceList", None):
        return kind(tuple(devices))
    raise RuntimeError(api_error("JAX", "without a GPU only --optimizer.offload off can be compiled"))


def import_summary_writer() -> Any:
    """Imports tensorboardX's SummaryWriter without torch, which would cost two seconds for a type annotation."""
    if "torch" not in sys.modules:
        sys.modules["torch"] = None  # type: ignore[assignment]  # makes its import fail
        try:
            try_import("tensorboardX")  # if it needs torch after all, the import below takes the time
        finally:
            del sys.modules["torch"]
    return importlib.import_module("tensorboardX").SummaryWriter


def writing_thread(board: Any) -> threading.Thread | None:
    """Returns a SummaryWriter's background thread, whose exit is the only sign of a write failure."""
    thread = getattr(getattr(getattr(board, "file_writer", None), "event_writer", None), "_worker", None)
    if thread is None:
        warn_api_changed("tensorboardX", "a full disk can stall a run with --log.tensorboard True")
    return thread
