"""Keeps compiled programs for the next start.

JAX's key to a program contains a fingerprint of the devices, and that of a CPU device contains the number of its process. So
every process but the first would miss the cache, which only the first one fills. `_compat` corrects that.
"""

import pathlib

import jax

from _scape_common.hosts import cpu_isa, gpu_cache
from scape_gasloc import _compat

PROGRAMS = "runs/.compiled"  # where scripts keep them


def keep_programs(folder: str | pathlib.Path) -> None:
    """Enables the persistent compilation cache for a single process. `folder` is as in `compile_once`."""
    if not jax.config.jax_compilation_cache_dir:
        jax.config.update("jax_compilation_cache_dir", str(folder))
    min_secs = min(0.05, jax.config.jax_persistent_cache_min_compile_time_secs)
    jax.config.update("jax_persistent_cache_min_compile_time_secs", min_secs)


def compile_once(folder: str | pathlib.Path) -> None:
    """Enables the persistent compilation cache for several processes. Every process must call it.

    A CPU process loads what rank 0 has stored if it sees the same folder and has the same type of processor, and otherwise
    compiles for itself. GPU processes ignore `folder`. They keep a cache that the user has set only if all of them share it.

    Args:
      folder: of compiled programs. JAX_COMPILATION_CACHE_DIR overrides it. It may be kept: the key contains the version of
        JAX, the program, its compiler options and the type of processor.
    """
    gpu_cache.disable_unshared_cache()
    if jax.default_backend() == "cpu":
        _compat.set_cache_key_processor(cpu_isa.fingerprint())
        keep_programs(folder)
