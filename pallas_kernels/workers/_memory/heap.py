"""Keeps freed memory with the process, for training on CPUs.

XLA's CPU backend asks malloc for the scratch memory of each step, and glibc gives large blocks back to the system when they
are freed. Every page of them is then cleared and faulted in again in every step. What is still faulted in, at the start
and after gaps were returned, comes in huge pages if the system allows it, which take a fraction of the time.
"""

import ctypes
import functools
import mmap
import os
import platform
import threading
import time
from collections.abc import Callable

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
    threading.Thread(target=_watch, args=(statm, _huge_pages()), name="heap", daemon=True).start()
    return is_kept


def share_one_arena() -> None:
    """For a program that starts threads before it knows whether to call `keep_heap`.

    The arena of a thread outlives it. XLA's threads would inherit those, and map their scratch memory anew in every step.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def return_gaps() -> None:
    """Gives all freed memory back to the system, once. Worth its page faults where the next phase needs other sizes."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def _huge_pages() -> Callable[[], None]:
    """A function that marks the heap for transparent huge pages as far as it has grown. glibc has no call for that."""
    libc = ctypes.CDLL(None)
    libc.sbrk.argtypes, libc.sbrk.restype = [ctypes.c_ssize_t], ctypes.c_size_t
    libc.madvise.argtypes = [ctypes.c_size_t, ctypes.c_size_t, ctypes.c_int]
    marked = libc.sbrk(0) // mmap.PAGESIZE * mmap.PAGESIZE

    def mark() -> None:
        nonlocal marked
        end = libc.sbrk(0) // mmap.PAGESIZE * mmap.PAGESIZE
        if end > marked and mmap.PAGESIZE == 4096:  # beside pages of 64 KiB, a huge one has 512 MiB
            libc.madvise(marked, end - marked, mmap.MADV_HUGEPAGE)
        marked = end

    return mark


def _watch(statm: int, ask_for_huge_pages: Callable[[], None]) -> None:
    """Without this the heap holds a step's scratch memory several times over.

    One small block in the place of the last step's makes that too short for the next, which then gets new memory.
    """
    largest = 0
    while True:
        ask_for_huge_pages()
        time.sleep(_WATCH_SECS)
        resident, of_files = map(int, os.pread(statm, 256, 0).split()[1:3])
        if (size := (resident - of_files) * mmap.PAGESIZE) > largest + _GROWTH_BYTES:
            return_gaps()
            largest = size
