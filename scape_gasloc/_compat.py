"""Wraps every private API of other libraries that the trainer uses.

Names are looked up lazily, so this module imports no library, and a removed API disables only the feature that needs it.
"""

import functools
import importlib.metadata
import inspect
import sys
import threading
import warnings
from collections.abc import Mapping
from typing import Any


def _try_import(name: str, *needed: str) -> Any:
    """Imports a module, or returns None if it or one of the `needed` attributes is missing."""
    try:
        module = importlib.import_module(name)
    except ImportError:
        return None
    return module if all(hasattr(module, x) for x in needed) else None


def _warn_api_changed(library: str, what: str) -> None:
    warnings.warn(_api_error(library, what), stacklevel=3)


def _api_error(library: str, what: str) -> str:
    """Formats the message for a private API that a library has removed."""
    return f"This version of {library} has changed inside, so {what}. constraints.txt names a version that works."


def package_version(name: str) -> str | None:
    """Returns the version of a distribution, or None if it is not installed, as when it is run from its source."""
    try:
        return importlib.metadata.version(name)
    except importlib.metadata.PackageNotFoundError:
        return None


def coordination() -> tuple[Any, int, int] | None:
    """Returns JAX's private (coordination client, rank, process count) without starting devices, or None if alone."""
    import jax

    if not jax.distributed.is_initialized():
        return None
    try:
        state = _try_import("jax._src.distributed").global_state
        return state.client, state.process_id, state.num_processes
    except AttributeError as error:
        raise RuntimeError(_api_error("JAX", "a run can have only one process")) from error


def set_gloo_address(address: str) -> None:
    """Makes gloo listen at this address, for which JAX has no setting."""
    jaxlib = getattr(_try_import("jax._src.lib"), "_jax", None)
    if jaxlib is None or not hasattr(jaxlib, "make_gloo_tcp_collectives"):
        _warn_api_changed("JAX", "hosts reach each other only by what their names resolve to")
        return
    jaxlib.make_gloo_tcp_collectives = functools.partial(jaxlib.make_gloo_tcp_collectives, hostname=address)


def set_cache_key_processor(processor: str) -> bytes | None:
    """Keys JAX's compilation cache by processor type, instead of a fingerprint that differs between processes.

    Returns a sample of the cache's compression, which depends on the installed packages; None if programs cannot be shared.
    """
    keys = _try_import("jax._src.cache_key", "_hash_accelerator_config", "_hash_devices")
    codec = ("compress_executable", "decompress_executable", "extract_executable_and_time")
    cache = _try_import("jax._src.compilation_cache", "_get_cache", *codec)
    compiler = _try_import("jax._src.compiler", "_cache_read")
    parameters = set(inspect.signature(compiler._cache_read).parameters) if compiler else set()
    if not (keys and cache and {"cache_key", "backend", "executable_devices"} <= parameters):
        _warn_api_changed("JAX", "each process compiles for itself, at every start")
        return None

    def hash_processor(digest: Any, devices: Any) -> None:
        keys._hash_devices(digest, devices)
        digest.update(processor.encode())

    keys._hash_accelerator_config = hash_processor
    return cache.compress_executable(b"")


@functools.cache
def share_cached_programs() -> None:
    """Shares compilation cache hits with the other processes too. `set_cache_key_processor` checks the APIs it uses."""
    cache, compiler = _try_import("jax._src.compilation_cache"), _try_import("jax._src.compiler")
    read = compiler._cache_read

    def read_and_share(*arguments: Any, **named: Any) -> Any:
        program, secs = read(*arguments, **named)
        bound = inspect.signature(read).bind(*arguments, **named).arguments
        if program is not None and not bound["executable_devices"].is_fully_addressable:
            # From the file, since a program that was loaded loses its kernels when it is serialized again.
            files, key, service = cache._get_cache(bound["backend"]), bound["cache_key"], coordination()
            cached = files and files.get(key)
            if not cached or service is None:
                return None, None
            data, _ = cache.extract_executable_and_time(cache.decompress_executable(cached))
            service[0].key_value_set_bytes(key, cache.compress_executable(data), allow_overwrite=True)
        return program, secs

    compiler._cache_read = read_and_share


def cpu_features() -> Mapping[str, bool]:
    """Returns the CPU's instruction set flags, or {} if unknown. NumPy's public API returns only some of them."""
    if numpy := _try_import("numpy._core._multiarray_umath", "__cpu_features__"):
        return numpy.__cpu_features__
    _warn_api_changed("NumPy", "hosts share no programs, and unlike processors may round differently")
    return {}


def mock_cudnn_checks(version: int, capability: float) -> None:
    """Stubs the GPU checks that JAX runs before lowering cuDNN attention."""
    answers = {
        "check_cudnn_version": lambda: version,
        "check_compute_capability": lambda least: float(least) <= capability,
        "is_cuda_compute_capability_equal": lambda one: float(one) == capability,
    }
    if not (attention := _try_import("jax._src.cudnn.fused_attention_stablehlo", *answers)):
        raise RuntimeError(_api_error("JAX", "without a GPU only --model.attention xla can be compiled"))
    vars(attention).update(answers)


def device_list(devices: list[Any]) -> Any:
    """Wraps devices in the private `DeviceList` class that a client's `compile` takes."""
    if kind := getattr(getattr(_try_import("jax._src.lib"), "_jax", None), "DeviceList", None):
        return kind(tuple(devices))
    raise RuntimeError(_api_error("JAX", "without a GPU only --optimizer.offload off can be compiled"))


def import_summary_writer() -> Any:
    """Imports tensorboardX's SummaryWriter without torch, which would cost two seconds for a type annotation."""
    if "torch" not in sys.modules:
        sys.modules["torch"] = None  # type: ignore[assignment]
        try:
            _try_import("tensorboardX")  # if it needs torch after all, the import below takes the time
        finally:
            del sys.modules["torch"]
    return importlib.import_module("tensorboardX").SummaryWriter


def writing_thread(board: Any) -> threading.Thread | None:
    """Returns a SummaryWriter's background thread, whose exit is the only sign of a write failure."""
    thread = getattr(getattr(getattr(board, "file_writer", None), "event_writer", None), "_worker", None)
    if thread is None:
        _warn_api_changed("tensorboardX", "a full disk can stall a run with --log.tensorboard True")
    return thread
