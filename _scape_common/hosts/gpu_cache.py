"""Disables JAX's compilation cache on GPUs unless every process finds what rank 0 stores in it.

Only rank 0 writes the cache, and XLA shards autotuning over all ranks. So a rank that misses a program waits forever for
the autotuning results of one that loaded it. Without sharded autotuning, replicas could round differently.
"""

import pathlib
import uuid

import jax
from jax.experimental.compilation_cache import compilation_cache

from _scape_common.hosts.consistency import format_ranks
from _scape_common.hosts.texts import broadcast_text, of_all

_THRESHOLDS = "jax_persistent_cache_min_compile_time_secs", "jax_persistent_cache_min_entry_size_bytes"


def disable_unshared_cache() -> None:
    """Turns the compilation cache off on all ranks unless each can load what rank 0 compiles. All ranks must call it."""
    if jax.default_backend() != "gpu" or jax.process_count() == 1:
        return
    folder = jax.config.jax_compilation_cache_dir if jax.config.jax_enable_compilation_cache else None
    if not any(of_all("cache", str(folder or ""))):
        return
    # A shared folder is not enough, since the keys may differ. So rank 0 compiles a new program, which the others look up.
    name, is_first = f"probe_{uuid.uuid4().hex}", jax.process_index() == 0
    if is_first:
        _compile_probe(name)
    is_hit = _compile_probe(broadcast_text("cache", name))
    hits = of_all("cache", "hit" if is_hit else "")
    if folder and is_first:
        for file in pathlib.Path(folder).glob(f"*{name}*"):  # a bucket keeps these few KB
            file.unlink(missing_ok=True)
    if missed := [rank for rank, hit in enumerate(hits) if not hit]:
        jax.config.update("jax_enable_compilation_cache", False)
        compilation_cache.reset_cache()  # JAX reads that setting only once
        if is_first:
            print(
                f"the compilation cache is off, since {format_ranks(missed)} cannot load what process 0 compiles. To use "
                "it, give all processes the same XLA_FLAGS and one shared, writable JAX_COMPILATION_CACHE_DIR."
            )


def _compile_probe(name: str) -> bool:
    """Compiles and caches a trivial local program of this name. Returns whether it came from the cache."""
    events = []

    def record(event: str, **_: str | int) -> None:
        events.append(event)

    def probe() -> int:
        return 0

    probe.__name__ = name
    before = {key: getattr(jax.config, key) for key in _THRESHOLDS}
    jax.monitoring.register_event_listener(record)
    try:
        for key in _THRESHOLDS:
            jax.config.update(key, -1)
        jax.jit(probe).lower().compile()
    finally:
        jax.monitoring.unregister_event_listener(record)
        for key, value in before.items():
            jax.config.update(key, value)
    return "/jax/compilation_cache/cache_hits" in events
