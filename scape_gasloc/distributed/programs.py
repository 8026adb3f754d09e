"""Lets the first process compile the programs that span processes, for all of them, and keeps them for the next run.

JAX can do both (`jax_compilation_cache_dir`, `jax_share_binary_between_hosts`). But its key to a program contains a
fingerprint of the devices, and that of a CPU device contains the number of its process (JAX 0.10 and 0.12). So every process
but the first missed the cache, which only the first one fills, and waited for a program that was shared under another key.
JAX also shares only what it has just compiled: a process that does not see the first one's cache would wait in vain for a
program from there. `_compat` corrects both.
"""

import os
import pathlib

import jax

from scape_gasloc import _compat
from scape_gasloc.distributed import _cpu_isa, _gpu_cache
from scape_gasloc.distributed._host_collectives import of_all

PROGRAMS = "runs/.compiled"  # where scripts keep them
_SHARE_SECS = 300
_PER_PROCESS_VARIABLES = ("JAX_PROCESS_ID", "JAX_LOCAL_DEVICE_IDS", "JAX_COORDINATOR_ADDRESS")


def keep_programs(folder: str | pathlib.Path) -> None:
    """Enables the persistent compilation cache for a single process. `folder` is as in `compile_once`."""
    if not jax.config.jax_compilation_cache_dir:
        jax.config.update("jax_compilation_cache_dir", str(folder))
    min_secs = min(0.05, jax.config.jax_persistent_cache_min_compile_time_secs)
    jax.config.update("jax_persistent_cache_min_compile_time_secs", min_secs)


def compile_once(folder: str | pathlib.Path) -> None:
    """Compiles CPU programs on rank 0 only, and shares and caches them. Every process must call it.

    Where hosts differ in their processors or in their settings for JAX and XLA, each process compiles for itself.
    GPU processes ignore `folder`. They keep a cache that the user has set only if all of them share it.

    Args:
      folder: of compiled programs. JAX_COMPILATION_CACHE_DIR overrides it. It may be kept, and need not be shared: the key
        contains the version of JAX, the program, its compiler options and the type of processor.
    """
    _gpu_cache.disable_unshared_cache()
    if jax.default_backend() != "cpu":
        return
    compression = _compat.set_cache_key_processor(_cpu_isa.fingerprint())
    is_alike = len(set(of_all("compiler", _cache_key_inputs(compression)))) == 1
    if compression is None:
        return
    keep_programs(folder)
    if not is_alike:
        return
    if jax.process_index() == 0 and jax.process_count() > 1:
        _compat.share_cached_programs()
    jax.config.update("jax_share_binary_between_hosts", True)
    # In case the processes have different programs.
    jax.config.update("jax_share_binary_between_hosts_timeout_ms", _SHARE_SECS * 1000)


def _cache_key_inputs(compression: bytes | None) -> str:
    variables = {
        name: value.split()
        for name, value in sorted(os.environ.items())
        if name.startswith(("JAX_", "XLA_FLAGS")) and name not in _PER_PROCESS_VARIABLES
    }
    return repr((_cpu_isa.fingerprint(), variables, compression))
