"""Tunes glibc's malloc to retain freed memory, which speeds up training on CPUs.

XLA's CPU backend allocates each step's scratch memory with malloc, and glibc returns large blocks to the system when they
are freed. Every step then pays for page faults and zeroing again. The remaining faults, at the start and after the heap is
trimmed, use transparent huge pages if the system allows it.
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

    Call it before anything starts threads: before JAX computes, and before `join_hosts`.
    The resident size then stays somewhat above its peak. Whenever it reaches a new peak, a background thread trims the heap.
    A step's scratch memory may briefly be held twice. If threads are already running, as in a notebook, blocks above 64 MiB
    may still be released, unless the process starts with MALLOC_ARENA_MAX=1. Without this function,
    GLIBC_TUNABLES=glibc.malloc.hugetlb=1 recovers part of the speed and keeps no memory.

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
    threading.Thread(
        target=_trim_heap_on_growth, args=(statm, _make_huge_page_marker()), name="heap", daemon=True
    ).start()
    return is_kept


def share_one_arena() -> None:
    """Limits malloc to one arena, for a program that starts threads before it knows whether to call `keep_heap`.

    The arena of a thread outlives it. XLA's threads would inherit those, and map their scratch memory anew in every step.
    """
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def trim_heap() -> None:
    """Returns all freed heap memory to the system, which pays off when the next phase allocates different sizes."""
    if platform.libc_ver()[0] == "glibc":
        ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def _make_huge_page_marker() -> Callable[[], None]:
    """Returns a function that marks the newly grown part of the heap for transparent huge pages."""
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


def _trim_heap_on_growth(statm: int, ask_for_huge_pages: Callable[[], None]) -> None:
    """Polls the resident size forever, and trims the heap whenever it reaches a new peak.

    Otherwise fragmentation makes the heap hold a step's scratch memory several times over.
    """
    largest = 0
    while True:
        ask_for_huge_pages()
        time.sleep(_WATCH_SECS)
        resident, file_backed = map(int, os.pread(statm, 256, 0).split()[1:3])
        if (size := (resident - file_backed) * mmap.PAGESIZE) > largest + _GROWTH_BYTES:
            trim_heap()
            largest = size
