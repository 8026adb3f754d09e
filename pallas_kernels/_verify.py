"""Compares a kernel with its reference on this process's GPUs, and caches the verdict on disk."""

import concurrent.futures
import contextlib
import functools
import hashlib
import importlib.metadata
import json
import os
import uuid
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels import _ptxas
from pallas_kernels._samples import Sample

Function = Callable[..., Any]

# Relative to an entry's size plus the mean size. In float32 it admits any order of summation, but no product in plain TF32.
_TOLERANCE = 1e-4
_PACKAGES = ("jax", "jaxlib", "jax-cuda13-pjrt", "jax-cuda12-pjrt", "jax-triton", "triton")


def find_fault(name: str, kernel: Function, reference: Function, sample: Sample) -> str | None:
    """Returns what is wrong with a kernel on some model of GPU in this process, or None if it is right on all.

    Raises:
      RuntimeError: the kernel has left the GPU unusable for this process.
    """
    cards = {device.device_kind: device for device in reversed(jax.local_devices())}
    is_x64 = jax.config.values["jax_enable_x64"]

    def check(card: Any) -> str | None:
        with jax.enable_x64(is_x64):
            return _cached_fault(name, kernel, reference, sample, card)

    # A new thread is outside the caller's trace, mesh and other contexts.
    with concurrent.futures.ThreadPoolExecutor(1) as thread:
        return next(filter(None, thread.map(check, cards.values())), None)


def _cached_fault(name: str, kernel: Function, reference: Function, sample: Sample, card: Any) -> str | None:
    """Returns what is wrong with a kernel on one GPU, or None. The verdict is read from disk, or stored there."""
    subject = f"{name} on the {card.device_kind}"
    key = repr((subject, str(sample), jax.config.values["jax_enable_x64"], _versions()))
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"))
    file = cache / "scape-gasloc" / "gpu-kernels" / f"{hashlib.sha256(key.encode()).hexdigest()[:24]}.json"

    def describe(fault: str | None, is_stored: bool) -> str | None:
        hint = f" (delete {file} to check it again)" if is_stored else ""
        return f"{subject} {fault}{hint}" if fault else None

    with contextlib.suppress(OSError, ValueError, LookupError, TypeError):  # no verdict yet, or a damaged one
        return describe(json.loads(file.read_text())["fault"], is_stored=True)
    try:
        fault = _mismatch(_run(kernel, sample, card), _run(reference, sample, _host_or(card)))
    except Exception as error:
        fault = f"failed with {type(error).__name__}: {' '.join(str(error).split())[:400].rstrip('.')}"
        if _still_works(card):
            return describe(fault, is_stored=False)  # its cause may be a full disk or a missing file
        is_stored = _store(file, fault)
        advice = ", and the default will be" if is_stored else " with implementation='xla', which is"
        raise RuntimeError(
            f"{subject} {fault}. This process can no longer use the GPU. Start again{advice} plain JAX."
        ) from error
    is_stored = _store(file, fault)
    return describe(fault, is_stored)


def _store(file: Path, fault: str | None) -> bool:
    """Writes a verdict atomically, and returns False if the cache is not writable."""
    try:
        file.parent.mkdir(parents=True, exist_ok=True)
        partial = file.with_suffix(f".{uuid.uuid4().hex}")
        partial.write_text(json.dumps({"fault": fault}))
        partial.replace(file)
    except OSError:
        return False
    return True


@functools.cache
def _versions() -> str:
    """Hashes the sources of the kernels and the versions of all that compiles and launches them."""
    parts: list[Any] = [file.read_bytes() for file in sorted(Path(__file__).parent.rglob("*.py"))]
    for package in _PACKAGES:
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            parts.append((package, importlib.metadata.version(package)))
    with contextlib.suppress(OSError):
        parts.append(Path("/proc/driver/nvidia/version").read_bytes())
    return hashlib.sha256(repr((parts, _ptxas.version(), os.environ.get("XLA_FLAGS"))).encode()).hexdigest()


def _host_or(card: Any) -> Any:
    """Prefers the CPU for the reference, since it shares neither compiler nor driver with the kernel."""
    try:
        return jax.local_devices(backend="cpu")[0]
    except RuntimeError:  # as with JAX_PLATFORMS=cuda
        return card


def _run(function: Function, sample: Sample, device: Any) -> dict[str, np.ndarray]:
    """Calls a function as a training step does, in `jit` and `shard_map`. Returns its outputs, and its inputs after it."""
    mesh = jax.sharding.Mesh(np.array([device]), ("worker",))
    bound: Function = functools.partial(function, **sample.options)
    bound = jax.vmap(bound) if sample.is_batched else bound
    results: dict[str, np.ndarray] = {}
    call = jax.jit(jax.shard_map(bound, mesh=mesh, in_specs=jax.P(), out_specs=jax.P(), check_vma=False))
    with jax.debug_nans(False), jax.debug_infs(False), jax.disable_jit(False), jax.transfer_guard("allow"):
        for number, replaced in enumerate(({}, *sample.variants)):
            values = [replaced.get(i, x) for i, x in enumerate(sample.arrays)]
            # Two workers, whose data have their rows in another order. Pairs of scalars keep theirs.
            if sample.is_batched:
                values = [np.stack([x, x[::-1] if x.size > 2 else x]) for x in values]
            inputs = jax.device_put(values, jax.NamedSharding(mesh, jax.P()))
            for kind, arrays in (("output", jax.tree.leaves(call(*inputs))), ("input", inputs)):
                results |= {f"{kind} {i} of call {number + 1}": np.asarray(x) for i, x in enumerate(arrays)}
    return results


def _mismatch(results: dict[str, np.ndarray], expected: dict[str, np.ndarray]) -> str | None:
    """Describes the first result that differs from the expected one by more than the tolerance, or returns None."""
    for (name, got), want in zip(results.items(), expected.values(), strict=True):
        if (got.shape, got.dtype) != (want.shape, want.dtype):
            return f"gives {got.dtype} {got.shape} as {name}, and plain JAX {want.dtype} {want.shape}"
        if jnp.issubdtype(want.dtype, jnp.floating):
            tolerance = max(_TOLERANCE, float(jnp.finfo(want.dtype).eps))
            got, want = got.astype(np.float32), want.astype(np.float32)
            mean = np.abs(want[np.isfinite(want)]).sum() / max(want.size, 1)
            is_right = np.isclose(got, want, rtol=tolerance, atol=tolerance * mean, equal_nan=True)
        else:
            is_right = got == want
        if not is_right.all():
            return f"differs from plain JAX in {np.sum(~is_right)} of {want.size} entries of {name}"
    return None


def _still_works(card: Any) -> bool:
    """Returns whether the GPU still computes, which it does not after an illegal memory access."""
    try:
        _run(jnp.negative, Sample([np.ones(1, np.float32)], {}), card)
    except Exception as error:
        return "RESOURCE_EXHAUSTED" in str(error)
    return True
