"""Lets the first process compile the programs that span processes, for all of them, and keeps them for the next run.

JAX can do both (`jax_compilation_cache_dir`, `jax_share_binary_between_hosts`). But its key to a program contains a
fingerprint of the devices, and that of a CPU device contains the number of its process (JAX 0.10 and 0.12). So every process
but the first missed the cache, which only the first one fills, and waited for a program that was shared under another key.
Four processes on two cores took 100 s to compile SCAPE's two programs.
"""

import pathlib

import jax
from jax._src import cache_key  # there is no public way to a key

PROGRAMS = "runs/.compiled"  # where scripts keep them
_SHARE_SECS = 300


def keep_programs(folder: str | pathlib.Path) -> None:
    """Keeps the compiled programs of a process that trains alone, so that the next start compiles nothing anew.

    folder: as for `compile_once`.
    """
    if not jax.config.jax_compilation_cache_dir:
        jax.config.update("jax_compilation_cache_dir", str(folder))
    min_secs = min(0.05, jax.config.jax_persistent_cache_min_compile_time_secs)
    jax.config.update("jax_persistent_cache_min_compile_time_secs", min_secs)


def compile_once(folder: str | pathlib.Path) -> None:
    """Makes this process compile as described above if its backend is the CPU. Every process must call it.

    Args:
      folder: of compiled programs, which all processes can read. JAX_COMPILATION_CACHE_DIR overrides it. It may be kept: the
        key contains the version of JAX, the program and its compiler options. JAX warns if another type of processor
        compiled a program.
    """
    if jax.default_backend() != "cpu":
        return
    # A key by the kind of the devices alone, as JAX itself makes it for a backend without a fingerprint.
    setattr(cache_key, "_hash_accelerator_config", cache_key._hash_devices)  # noqa: B010
    keep_programs(folder)
    jax.config.update("jax_share_binary_between_hosts", True)
    # In case the processes have different programs, or another run fills the folder at the same moment.
    jax.config.update("jax_share_binary_between_hosts_timeout_ms", _SHARE_SECS * 1000)
