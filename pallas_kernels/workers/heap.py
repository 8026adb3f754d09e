"""Keeps freed memory with the process, for training on CPUs.

XLA's CPU backend asks malloc for the scratch memory of each step, and glibc gives large blocks back to the system when they
are freed. Every page of them is then cleared and faulted in again in every step.
"""

import ctypes
import platform

# Parameters of mallopt(3).
_M_TRIM_THRESHOLD, _M_MMAP_MAX, _M_ARENA_MAX = -1, -4, -8


def keep_heap() -> bool:
    """Lets this process keep the memory that it frees, which makes steps on a CPU faster. Call it before JAX computes.

    The process then stays as large as it was at its largest, and somewhat larger for the gaps in its heap.

    Returns:
      Whether it worked; only glibc has these settings.

    Example:
      >>> import scape_jax
      >>> is_kept = scape_jax.keep_heap()  # doctest: +SKIP
    """
    if platform.libc_ver()[0] != "glibc":
        return False
    mallopt = ctypes.CDLL(None).mallopt
    # The arenas of other threads than the first hold at most 64 MiB in one piece, and map anything larger each time.
    return all(mallopt(*pair) for pair in ((_M_ARENA_MAX, 1), (_M_MMAP_MAX, 0), (_M_TRIM_THRESHOLD, -1)))
