"""The compilation cache that the tests keep between calls. Its key is the program, so an edit recompiles what changed.

JAX's own size limit locks and lists the whole folder for every new entry, so the cache is pruned once a call instead.
"""

import hashlib
import os
import pickle
import platform
import re
import shutil
import zlib
from pathlib import Path

FOLDER = Path(__file__).resolve().parents[1] / ".test-cache" / "programs"
GPU_FOLDER = FOLDER.with_name("gpu")
MOST_BYTES = 2 << 30


def use(folder=FOLDER):
    """Sets the cache for this process and those that it starts. JAX must not be imported yet."""
    os.environ["JAX_COMPILATION_CACHE_DIR"] = str(folder)
    os.environ["JAX_PERSISTENT_CACHE_MIN_COMPILE_TIME_SECS"] = "0"
    # Programs that were compiled for another processor die of SIGILL, and a checkout may move to one.
    stamp, processor = folder.with_suffix(".processor"), processor_flags()
    if stamp.exists() and stamp.read_text() != processor:
        shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True, exist_ok=True)
    if not stamp.exists() or stamp.read_text() != processor:
        stamp.write_text(processor)
    prune(folder, MOST_BYTES)
    prune(GPU_FOLDER, MOST_BYTES // 4, "*/*")


def digest(*parts):
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:32]


def cached(compute, *key):
    """Returns the result of a GPU compiler that JAX cannot cache. `key` must hold all that the result depends on."""
    file = GPU_FOLDER / "results" / digest(*key)
    try:
        return pickle.loads(zlib.decompress(file.read_bytes()))
    except FileNotFoundError, zlib.error:  # the checksum also rejects a file that is still being written
        result = compute()
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(zlib.compress(pickle.dumps(result), 1))
    return result


def cache_triton(library):
    """Caches the PTX that `jax_triton.triton_lib` makes of a kernel's IR, since it bypasses Triton's own cache."""
    compile_ir, tools = library.compile_ttir_inplace, versions(Path(library.__file__).parents[1])
    library.compile_ttir_inplace = lambda ir, backend, *options: cached(
        lambda: compile_ir(ir, backend, *options), ir.str_nodebug(), options, tools
    )


def versions(folder):
    """Lists the packages that pip has put into a folder, with their versions."""
    return sorted(path.name for path in folder.glob("*.dist-info"))


def prune(folder, most_bytes, pattern="*-cache"):
    """Removes the least recently used entries beyond the limit, and the empty ones that killed processes leave."""
    entries = [(path, path.stat()) for path in folder.glob(pattern) if path.is_file()]
    total = 0
    for path, status in sorted(entries, key=lambda entry: -entry[1].st_atime):
        total += status.st_size
        if total > most_bytes or not status.st_size:
            path.unlink(missing_ok=True)


def processor_flags():
    info = Path("/proc/cpuinfo")
    flags = re.search(r"(?m)^(?:flags|Features)\s*:.*", info.read_text()) if info.exists() else None
    return flags[0] if flags else platform.node()
