"""What `keep_heap` does to a process, counted in pages."""

import mmap
import platform
import subprocess
import sys
from pathlib import Path

import pytest

from _scape_common.memory import heap

# As XLA does it: another thread than the first asks for the scratch memory of each step. As with a model from the hub,
# a thread has run before.
STEPS = """
import concurrent.futures, ctypes, resource, runpy, sys, time

heap = runpy.run_path(sys.argv[1])
heap["share_one_arena"]()
with concurrent.futures.ThreadPoolExecutor(1) as fetching:
    fetching.submit(bytearray, 1000).result()
assert heap["keep_heap"]()
libc, size, pinned = ctypes.CDLL(None), 100 << 20, []
libc.malloc.restype, libc.free.argtypes = ctypes.c_void_p, [ctypes.c_void_p]
resident = lambda: int(open("/proc/self/statm").read().split()[1]) * resource.getpagesize() / size

def step(_):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    libc.free(ctypes.memset(libc.malloc(size), 1, size))
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before

for _ in range(3):
    pinned.append(concurrent.futures.ThreadPoolExecutor(1))
    assert min(pinned[-1].map(step, range(5))) < 20, "every step faults"

gap, wall = (libc.malloc(2 * size) for _ in range(2))
libc.free(ctypes.memset(gap, 1, 2 * size))
ctypes.memset(libc.malloc(3 * size), 1, size)
while resident() > 2:
    time.sleep(0.01)
"""


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="only glibc has these settings")
def test_steps_reuse_their_pages_and_gaps_are_returned():
    done = subprocess.run(
        [sys.executable, "-c", STEPS, heap.__file__], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr


MARKED = """
import ctypes, re, runpy, sys, time

assert runpy.run_path(sys.argv[1])["keep_heap"]()
libc = ctypes.CDLL(None)
libc.malloc.restype = ctypes.c_void_p

def flags_at(address):
    for start, end, flags in re.findall(r"(?ms)^(\\w+)-(\\w+) .*?^VmFlags:(.*?)$", open("/proc/self/smaps").read()):
        if int(start, 16) <= address < int(end, 16):
            return flags.split()

for _ in range(2):
    last = libc.malloc(200 << 20) + (199 << 20)
    while "hg" not in flags_at(last):
        time.sleep(0.01)
"""


@pytest.mark.skipif(
    platform.libc_ver()[0] != "glibc"
    or mmap.PAGESIZE != 4096
    or not Path("/sys/kernel/mm/transparent_hugepage").exists(),
    reason="needs glibc and transparent huge pages",
)
def test_the_heap_is_marked_for_huge_pages_as_it_grows():
    subprocess.run([sys.executable, "-c", MARKED, heap.__file__], check=True, timeout=60)
