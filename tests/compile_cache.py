"""The compilation cache that the tests keep between calls. Its key is the program, so an edit recompiles what changed.

JAX's own size limit locks and lists the whole folder for every new entry, so the cache is pruned once a call instead.
"""

import os
import platform
import re
import shutil
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[1] / ".test-cache" / "programs"
MOST_BYTES = 2 << 30


def use(folder=FOLDER):
    """Sets the cache for this process and those that it starts. JAX must not be imported yet."""
    os.environ["JAX_COMPILATION_CACHE_DIR"] = str(folder)
    os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    # Programs that were compiled for another processor die of SIGILL, and a checkout may move to one.
    stamp, processor = folder.with_suffix(".processor"), _processor()
    if stamp.exists() and stamp.read_text() != processor:
        shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True, exist_ok=True)
    if not stamp.exists() or stamp.read_text() != processor:
        stamp.write_text(processor)
    prune(folder, MOST_BYTES)


def prune(folder, most_bytes):
    """Removes the least recently used entries beyond the limit, and the empty ones that killed processes leave."""
    entries = [(path, path.stat()) for path in folder.glob("*-cache")]
    total = 0
    for path, status in sorted(entries, key=lambda entry: -entry[1].st_atime):
        total += status.st_size
        if total > most_bytes or not status.st_size:
            path.unlink(missing_ok=True)


def _processor():
    info = Path("/proc/cpuinfo")
    flags = re.search(r"(?m)^(?:flags|Features)\s*:.*", info.read_text()) if info.exists() else None
    return flags[0] if flags else platform.node()
