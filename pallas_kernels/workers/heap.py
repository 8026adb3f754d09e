"""Keeps freed memory with the process, for training on CPUs.

XLA's CPU backend asks malloc for the scratch memory of each step, and glibc gives large blocks back to the system when they
are freed. Every page of them is then cleared and faulted in again in every step.
"""

import ctypes
import functools
import mmap
import os
import platform
import threading
import time

# Parameters of mallopt(3).
_M_TRIM_THRESHOLD, _M_TOP_PAD, _M_MMAP_MAX, _M_ARENA_MAX = -1, -2, -4, -8
_GROWTH_BYTES, _WATCH_SECS = 48 << 20, 0.025


@functools.cache
def keep_heap() -> bool:
    """Lets this process keep the memory that it frees, which makes steps on a CPU faster.

    Call it before anything starts threads: before JAX computes, and before `jax.distributed.initialize`.
    The process then stays as large as it was at its largest, and somewhat larger. Whenever it outgrows that size, a thread
    returns the gaps in its heap to the system.

    Returns:
      Whether it worked; only glibc has these settings.

    Example:
      >>> import scape_jax
      >>> is_kept = scape_jax.keep_heap()  # doctest: +SKIP
    """
    if platform.libc_ver()[0] != "glibc":
        return False
    try:
        statm = os.open("/proc/self/statm", os.O_RDONLY)
    except OSError:
        return False
    libc = ctypes.CDLL(None)
    # Each thread would get an arena of its own, which maps anything above 64 MiB anew each time. The padding keeps smaller
    # blocks in the arenas of threads that run already, as in a notebook.
    settings = {_M_ARENA_MAX: 1, _M_TOP_PAD: 64 << 20, _M_MMAP_MAX: 0, _M_TRIM_THRESHOLD: -1}
    is_kept = all(libc.mallopt(*pair) for pair in settings.items())
    threading.Thread(target=_watch, args=(statm,), name="heap", daemon=True).start()
    return is_kept


def return_gaps() -> None:
    """Gives all freed memory back to the system, once. Worth its page faults where the next phase needs other sizes."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def _watch(statm: int) -> None:
    """Without this the heap holds a step's scratch memory several times over.

    One small block in the place of the last step's makes that too short for the next, which then gets new memory.
    """
    largest = 0
    while True:
        time.sleep(_WATCH_SECS)
        resident, of_files = map(int, os.pread(statm, 256, 0).split()[1:3])
        if (size := (resident - of_files) * mmap.PAGESIZE) > largest + _GROWTH_BYTES:
            return_gaps()
            largest = size
