"""All that the trainer borrows from the inside of other libraries, each with its reason and with what happens without it.

A name is looked up when it is needed, so that this module imports no library, and one that is gone costs only its own use.
"""

import functools
import importlib
import inspect
import sys
import threading
import warnings
from collections.abc import Mapping
from typing import Any


def _module(name: str, *needed: str) -> Any:
    """The module, or None if it or one of the needed names is gone."""
    try:
        module = importlib.import_module(name)
    except ImportError:
        return None
    return module if all(hasattr(module, x) for x in needed) else None


def _lost(library: str, what: str) -> str:
    return f"This version of {library} has changed inside, so {what}. constraints.txt names a version that works."


def coordination() -> tuple[Any, int, int] | None:
    """(client of JAX's coordination service, this process's number, the number of processes); None if it is alone.

    There is no public way to the service, and `jax.process_index` would start the devices.
    """
    import jax

    if not jax.distributed.is_initialized():
        return None
    try:
        state = _module("jax._src.distributed").global_state
        return state.client, state.process_id, state.num_processes
    except AttributeError as error:
        raise RuntimeError(_lost("JAX", "a run can have only one process")) from error


def give_gloo(address: str) -> None:
    """Makes gloo listen at this address, for which JAX has no setting."""
    jaxlib = getattr(_module("jax._src.lib"), "_jax", None)
    if jaxlib is None or not hasattr(jaxlib, "make_gloo_tcp_collectives"):
        warnings.warn(
            _lost("JAX", "hosts reach each other only by what their names resolve to"), stacklevel=2
        )
        return
    jaxlib.make_gloo_tcp_collectives = functools.partial(jaxlib.make_gloo_tcp_collectives, hostname=address)


def key_programs_by(processor: str) -> bytes | None:
    """Puts the type of processor into JAX's key to a program, in place of a fingerprint that differs between processes.

    Returns a sample of the cache's compression, which depends on the installed packages; None if programs cannot be shared.
    """
    keys = _module("jax._src.cache_key", "_hash_accelerator_config", "_hash_devices")
    codec = ("compress_executable", "decompress_executable", "extract_executable_and_time")
    cache = _module("jax._src.compilation_cache", "_get_cache", *codec)
    compiler = _module("jax._src.compiler", "_cache_read")
    taken = set(inspect.signature(compiler._cache_read).parameters) if compiler else set()
    if not (keys and cache and {"cache_key", "backend", "executable_devices"} <= taken):
        warnings.warn(_lost("JAX", "each process compiles for itself, at every start"), stacklevel=2)
        return None

    def hash_processor(digest: Any, devices: Any) -> None:
        keys._hash_devices(digest, devices)
        digest.update(processor.encode())

    keys._hash_accelerator_config = hash_processor
    return cache.compress_executable(b"")


@functools.cache
def share_cached_programs() -> None:
    """Makes this process share programs from its cache, too, and not only new ones. `key_programs_by` checks the names."""
    cache, compiler = _module("jax._src.compilation_cache"), _module("jax._src.compiler")
    read = compiler._cache_read

    def read_and_share(*arguments: Any, **named: Any) -> Any:
        program, secs = read(*arguments, **named)
        given = inspect.signature(read).bind(*arguments, **named).arguments
        if program is not None and not given["executable_devices"].is_fully_addressable:
            # From the file, since a program that was loaded loses its kernels when it is serialized again.
            files, key, service = cache._get_cache(given["backend"]), given["cache_key"], coordination()
            kept = files and files.get(key)
            if not kept or service is None:
                return None, None
            data, _ = cache.extract_executable_and_time(cache.decompress_executable(kept))
            service[0].key_value_set_bytes(key, cache.compress_executable(data), allow_overwrite=True)
        return program, secs

    compiler._cache_read = read_and_share


def cpu_features() -> Mapping[str, bool]:
    """Which instructions this processor has; empty if unknown. NumPy shows them all, but returns only some levels."""
    if numpy := _module("numpy._core._multiarray_umath", "__cpu_features__"):
        return numpy.__cpu_features__
    warnings.warn(
        _lost("NumPy", "hosts share no programs, and unlike processors may round differently"), stacklevel=2
    )
    return {}


def pretend_cudnn(version: int, capability: float) -> None:
    """Answers the checks by which JAX asks this process's GPU before it lowers cuDNN's attention."""
    answers = {
        "check_cudnn_version": lambda: version,
        "check_compute_capability": lambda least: float(least) <= capability,
        "is_cuda_compute_capability_equal": lambda one: float(one) == capability,
    }
    if not (attention := _module("jax._src.cudnn.fused_attention_stablehlo", *answers)):
        raise RuntimeError(_lost("JAX", "without a GPU only --model.attention xla can be compiled"))
    vars(attention).update(answers)


def device_list(devices: list[Any]) -> Any:
    """What a client's `compile` takes. Its class has no public name."""
    if kind := getattr(getattr(_module("jax._src.lib"), "_jax", None), "DeviceList", None):
        return kind(tuple(devices))
    raise RuntimeError(_lost("JAX", "without a GPU only --optimizer.offload off can be compiled"))


def summary_writer() -> Any:
    """tensorboardX's class. Where torch is installed, it would take two seconds to import that for a type annotation."""
    if "torch" not in sys.modules:
        sys.modules["torch"] = None  # type: ignore[assignment]
        try:
            _module("tensorboardX")  # if it needs torch after all, the import below takes the time
        finally:
            del sys.modules["torch"]
    return importlib.import_module("tensorboardX").SummaryWriter


def writing_thread(board: Any) -> threading.Thread | None:
    """The thread of a SummaryWriter. Its end is the only sign that the files cannot be written."""
    thread = getattr(getattr(getattr(board, "file_writer", None), "event_writer", None), "_worker", None)
    if thread is None:
        warnings.warn(
            _lost("tensorboardX", "a full disk can stall a run with --log.tensorboard True"), stacklevel=2
        )
    return thread
