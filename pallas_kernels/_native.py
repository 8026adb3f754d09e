"""CPU kernels in C, which XLA calls through `jax.ffi`.

They are compiled at their first use, against the headers of the jaxlib that runs them, and kept in the user's cache. So one
wheel serves all processors and versions of JAX. Without a compiler, or with SCAPE_NATIVE=0, plain JAX runs instead.
"""

import contextlib
import ctypes
import functools
import hashlib
import logging
import os
import platform
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

_HEADER = Path(__file__).with_suffix(".h")
# Without contraction a product and a sum round alike on all processors.
_FLAGS = ("-std=gnu11", "-O3", "-ffp-contract=off", "-fno-math-errno", "-shared", "-fPIC")

_logger = logging.getLogger("pallas_kernels")
_lock = threading.Lock()  # a step traces its second program in a thread


def registered(source: Path, names: tuple[str, ...]) -> bool:
    """Whether `jax.ffi.ffi_call` finds these functions of a C file; the first call sees to it, or logs why it cannot."""
    with _lock:
        return (
            os.environ.get("SCAPE_NATIVE") != "0" and sys.byteorder == "little" and _register(source, names)
        )


@functools.cache
def _register(source: Path, names: tuple[str, ...]) -> bool:
    try:
        library = load(source)
    except (OSError, subprocess.SubprocessError) as error:
        reason = " ".join((getattr(error, "stderr", None) or str(error)).split())[:300]
        _logger.warning(
            "%s: plain JAX instead of the faster CPU kernels, which need a C compiler (%s). Install one, name it in CC, or "
            "set SCAPE_NATIVE=0.", source.parent.name, reason,
        )  # fmt: skip
        return False
    for name in names:
        jax.ffi.register_ffi_target(name, jax.ffi.pycapsule(getattr(library, name)), platform="cpu")
    return True


def load(source: Path) -> ctypes.CDLL:
    """The library of a C file, from the cache or compiled now.

    Raises:
      OSError, subprocess.SubprocessError: there is no compiler, or it failed.
    """
    flags, headers = [*_FLAGS, *["-mavx2"] * _has_avx2()], Path(jax.ffi.include_dir())
    texts = [path.read_bytes() for path in (source, _HEADER, headers / "xla/ffi/api/c_api.h")]
    key = hashlib.sha256(repr((texts, flags, platform.machine(), platform.libc_ver())).encode()).hexdigest()[
        :16
    ]
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")) / "scape-gasloc"
    kept = cache / f"{source.parent.name}-{key}.so"
    with contextlib.suppress(OSError):
        return ctypes.CDLL(str(kept))
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        made, compiler = Path(folder) / kept.name, shlex.split(os.environ.get("CC") or "cc")
        command = [
            *compiler,
            *flags,
            f"-I{headers}",
            f"-I{_HEADER.parent}",
            str(source),
            "-o",
            str(made),
            "-lm",
        ]
        subprocess.run(command, capture_output=True, text=True, errors="replace", check=True, timeout=120)
        with contextlib.suppress(OSError):  # the home folder may be read-only
            cache.mkdir(parents=True, exist_ok=True)
            # Renamed when whole, since the processes of a run all do this at the same moment.
            os.replace(shutil.copy(made, cache / Path(folder).name), kept)
            return ctypes.CDLL(str(kept))
        return ctypes.CDLL(str(made))


def _has_avx2() -> bool:
    try:
        return "avx2" in Path("/proc/cpuinfo").read_text().split()
    except OSError:
        return False


# The choice between a kernel and its plain form ---------------------------------------------------------------------


def run(kernel: Callable[..., Any], plain: Callable[..., Any], *args: jax.Array) -> Any:
    """kernel(*args) in a program for this process's CPUs; plain(*args) for other devices, `jax.export` and derivatives.

    Both return an array, or a tuple of them. Only the one that is taken is traced in full.
    """
    # Under check_vma each result of a kernel varies as all its arguments do.
    varying = [jax.typeof(x).manual_axis_type.varying for x in args]
    lacking = [tuple(frozenset().union(*varying) - own) for own in varying]
    typed = [
        jax.lax.pcast(x, axes, to="varying") if axes else x for x, axes in zip(args, lacking, strict=True)
    ]
    flat = lambda fn: lambda *args: jax.tree.leaves(fn(*args))  # noqa: E731
    results = _either_p.bind(*typed, kernel=flat(kernel), plain=flat(plain))
    return results[0] if len(results) == 1 else tuple(results)


def _lower(on_cpu: bool, ctx: Any, *args: Any, kernel: Callable, plain: Callable) -> Any:
    is_here = on_cpu and not ctx.module_context.lowering_parameters.for_export
    return mlir.lower_fun(kernel if is_here else plain)(ctx, *args)


def _batched(args: Any, dimensions: Any, **forms: Callable) -> tuple[Any, list[int]]:
    results = _either_p.bind(*args, **{name: jax.vmap(fn, tuple(dimensions)) for name, fn in forms.items()})
    return results, [0] * len(results)


def _derivative(args: Any, tangents: Any, *, kernel: Callable, plain: Callable) -> Any:
    return jax.jvp(plain, tuple(args), tuple(map(ad.instantiate_zeros, tangents)))


_either_p = Primitive("cpu_kernel")
_either_p.multiple_results = True
_either_p.def_impl(lambda *args, kernel, plain: kernel(*args))
_either_p.def_abstract_eval(lambda *types, kernel, plain: jax.make_jaxpr(kernel)(*types).out_avals)
mlir.register_lowering(_either_p, functools.partial(_lower, False))
mlir.register_lowering(_either_p, functools.partial(_lower, True), platform="cpu")
batching.primitive_batchers[_either_p] = _batched
ad.primitive_jvps[_either_p] = _derivative
