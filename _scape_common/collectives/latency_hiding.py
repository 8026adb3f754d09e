"""Compiles programs whose collectives run beside computation, which XLA does by default only from Hopper GPUs on."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import jax
from jax.sharding import Mesh

_SCHEDULER = {"xla_gpu_enable_latency_hiding_scheduler": True}
_WHOLE_EXCHANGE = {
    # XLA has one collective in flight at a time, so only one bucket would run beside a loop.
    **{
        f"xla_gpu_{x}_combine_threshold_bytes": 1 << 40
        for x in ("all_reduce", "all_gather", "collective_permute")
    },
    # It would start a collective only as early as a fast link needs, a few kernels before its result is used.
    "xla_gpu_pgle_profile_file_or_directory_path": str(Path(__file__).with_name("slow_link.pbtxt")),
    "xla_gpu_pgle_accuracy_checker": "PGLE_STRICTNESS_LEVEL_OFF",
    # This pass concatenates an all-reduce's operands, and XLA then slices the result before the loop.
    "xla_disable_hlo_passes": "all-reduce-contiguous",
}


def jit_hiding_latency(
    fn: Callable[..., Any], mesh: Mesh, donate: tuple[int, ...], *, delayed: bool = False
) -> Any:
    """Jits `fn`, on several GPUs with XLA's latency-hiding scheduler.

    delayed: whether a whole exchange is to run beside the program's loops.
    """
    plain = jax.jit(fn, donate_argnums=donate)
    if mesh.size == 1 or mesh.devices.flat[0].platform not in ("gpu", "cuda"):
        return plain
    options = _SCHEDULER | (_WHOLE_EXCHANGE if delayed else {})
    return _OutermostJit(jax.jit(fn, donate_argnums=donate, compiler_options=options), plain)


class _OutermostJit:
    """Falls back to `nested` inside a user's `jit` or `scan`, where JAX refuses compiler options."""

    def __init__(self, outermost: Any, nested: Any):
        self._outermost, self._nested = outermost, nested
        self.trace, self.lower = outermost.trace, outermost.lower

    def __call__(self, *args: Any) -> Any:
        is_traced = any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(args))
        return (self._nested if is_traced else self._outermost)(*args)
