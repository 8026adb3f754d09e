"""Compiles and loads the CPU kernels, which are written in C and called through `jax.ffi`.

They are compiled at their first use, against the headers of the jaxlib that runs them, and kept in the user's cache. So one
wheel serves all processors and versions of JAX. Without a compiler, or with SCAPE_NATIVE=0, plain JAX runs instead.
"""

import contextlib
import ctypes
import dataclasses
import functools
import hashlib
import logging
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.mesh.shared_map import is_shared

_HEADERS = Path(__file__).parent
_FLAGS = ("-std=gnu11", "-fno-math-errno", "-shared", "-fPIC")

_logger = logging.getLogger("pallas_kernels")


@dataclasses.dataclass
class Library:
    """Loads the kernels of one C file.

    Attributes:
      source: the file. The names of its handlers begin with that of its folder.
      flags: for the compiler. Without contraction, the default here, a product and a sum round alike on all processors.
      needs_avx2: other processors run plain JAX.
    """

    source: Path
    flags: tuple[str, ...] = ("-O3", "-ffp-contract=off")
    needs_avx2: bool = False

    def __post_init__(self) -> None:
        self._lock = threading.Lock()  # programs are also traced in the background
        # A program that was compiled by another process calls kernels without a trace.
        with contextlib.suppress(OSError):
            if os.environ.get("SCAPE_NATIVE") != "0":
                self._register_ffi_targets(ctypes.CDLL(str(_cache_path(self.source, self.flags))))

    def is_available(self) -> bool:
        """Returns whether JAX runs on CPUs and has these kernels. The first call compiles them, or logs why it cannot."""
        if jax.default_backend() != "cpu" or os.environ.get("SCAPE_NATIVE") == "0":
            return False
        with self._lock:
            fits_cpu = sys.byteorder == "little" and (has_avx2() or not self.needs_avx2)
            return fits_cpu and self._library is not None

    def takes(self, *arrays: Any) -> bool:
        """Returns whether the kernels are available and these arrays are on one CPU, as far as a trace can tell."""
        for mesh in (jax.sharding.get_abstract_mesh(), *(jax.typeof(x).sharding.mesh for x in arrays)):
            if mesh.abstract_device is not None and mesh.abstract_device.platform != "cpu":
                return False
            if mesh.explicit_axes or (
                any(mesh.shape[axis] > 1 for axis in mesh.auto_axes) and not is_shared()
            ):
                return False
        is_concrete = all(isinstance(n, int) for x in arrays for n in jnp.shape(x))  # else symbolic
        return is_concrete and self.is_available()

    def kernel(
        self, name: str, results: Any, in_place: Mapping[int, int] | None = None
    ) -> Callable[..., Any]:
        """Wraps an FFI handler as a function of arrays, whose types it does not check. `vmap` adds a leading axis to all.

        results: their shapes and dtypes.
        in_place: number of an argument -> number of the result that overwrites it.
        """
        name = f"{self.source.parent.name}_{name}"
        like = jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), results)
        return jax.ffi.ffi_call(
            name, like, vmap_method="broadcast_all", input_output_aliases=dict(in_place or {})
        )

    def _register_ffi_targets(self, library: ctypes.CDLL) -> ctypes.CDLL:
        for name in re.findall(
            rf"^[A-Z_]+\(({self.source.parent.name}_\w+),", self.source.read_text(), re.MULTILINE
        ):
            jax.ffi.register_ffi_target(name, jax.ffi.pycapsule(getattr(library, name)), platform="cpu")
        return library

    @functools.cached_property
    def _library(self) -> ctypes.CDLL | None:
        try:
            return self._register_ffi_targets(load(self.source, self.flags))
        except (OSError, subprocess.SubprocessError) as error:
            _log_fallback(" ".join((getattr(error, "stderr", None) or str(error)).split())[:300])
            return None


def numbers(*values: Any) -> jax.Array:
    """Packs a kernel's scalars into one float32 vector."""
    if any(isinstance(x, jax.Array) for x in values):
        return _stack_scalars(*values)
    return jnp.asarray(np.array(values, np.float32))


@jax.jit  # traced once for all leaves
def _stack_scalars(*values: jax.Array) -> jax.Array:
    return jnp.stack([jnp.asarray(x, jnp.float32).reshape(()) for x in values])


@functools.cache
def _log_fallback(reason: str) -> None:
    _logger.warning(
        "plain JAX instead of the faster CPU kernels, which need a C compiler (%s). Install one, name it in CC, or set "
        "SCAPE_NATIVE=0.", reason,
    )  # fmt: skip


def load(source: Path, extra_flags: tuple[str, ...] = ()) -> ctypes.CDLL:
    """Loads the shared library of a C file from the cache, compiling it first if necessary.

    Raises:
      OSError, subprocess.SubprocessError: there is no compiler, or it failed.
    """
    cached = _cache_path(source, extra_flags)
    with contextlib.suppress(OSError):
        return ctypes.CDLL(str(cached))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        compiled, compiler = Path(folder) / cached.name, shlex.split(os.environ.get("CC") or "cc")
        includes = f"-I{jax.ffi.include_dir()}", f"-I{_HEADERS}"
        command = [
            *compiler,
            *_compiler_flags(extra_flags),
            *includes,
            str(source),
            "-o",
            str(compiled),
            "-lm",
        ]
        subprocess.run(command, capture_output=True, text=True, errors="replace", check=True, timeout=120)
        with contextlib.suppress(OSError):  # the home folder may be read-only
            cached.parent.mkdir(parents=True, exist_ok=True)
            # Renamed when complete, since the processes of a run all do this at the same moment.
            os.replace(shutil.copy(compiled, cached.parent / Path(folder).name), cached)
            return ctypes.CDLL(str(cached))
        return ctypes.CDLL(str(compiled))


def _compiler_flags(extra: tuple[str, ...]) -> list[str]:
    return [*_FLAGS, *extra, *["-mavx2", "-mfma"] * has_avx2()]


def _cache_path(source: Path, extra_flags: tuple[str, ...]) -> Path:
    """Returns the path of a C file's compiled library in the user's cache."""
    headers = *sorted(_HEADERS.glob("*.h")), Path(jax.ffi.include_dir()) / "xla/ffi/api/c_api.h"
    texts = [path.read_bytes() for path in (source, *headers)]
    key = hashlib.sha256(
        repr((texts, _compiler_flags(extra_flags), platform.machine(), platform.libc_ver())).encode()
    )
    return cache_folder() / f"{source.parent.name}-{key.hexdigest()[:16]}.so"


def cache_folder() -> Path:
    """Returns the project's folder in the user's cache."""
    return Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "scape-gasloc"


@functools.cache
def has_avx2() -> bool:
    """Returns whether the processor has AVX2 and FMA, which is only detected on Linux."""
    try:
        return {"avx2", "fma"} <= set(Path("/proc/cpuinfo").read_text().split())
    except OSError:
        return False
