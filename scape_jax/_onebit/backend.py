"""Selects the implementation of `onebit`'s passes: GPU kernels or plain JAX."""

import functools
import logging
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.codecs import touched
from _scape_common.mesh.axis import on_gpu
from _scape_common.mesh.shared_map import is_shared
from pallas_kernels import IMPLEMENTATIONS, partitioning_obstacle
from pallas_kernels.one_bit import gpu, reference
from scape_jax._core.exchange import Exchange

_logger = logging.getLogger("scape_jax")


class Passes(NamedTuple):
    """Holds one backend's versions of the functions in `one_bit.reference`, for gradients of any shape and dtype.

    survey: gradient -> (a float32 array with the same norm, `touched.flags_of` it).
    """

    survey: Callable[[jax.Array], tuple[jax.Array, jax.Array]]
    encode: Callable[..., tuple[jax.Array, jax.Array]]
    combine: Callable[..., tuple[jax.Array, jax.Array]]
    decode: Callable[..., jax.Array]


def check_implementation(implementation: str | None, row: int) -> None:
    """Raises ValueError if the name is unknown, NotImplementedError if it is that of kernels that these settings lack."""
    if implementation not in (None, *IMPLEMENTATIONS):
        raise ValueError(
            f"implementation must be None or one of {IMPLEMENTATIONS}, got {implementation!r}. None chooses by the device."
        )
    if implementation == "pallas":
        raise NotImplementedError(
            "onebit's GPU kernels are written in Triton. Use implementation='triton', or None."
        )
    if implementation == "triton" and (reason := gpu.no_kernel(row)):
        raise NotImplementedError(
            f"implementation={implementation!r}: there is no kernel for {reason}. Use None."
        )


def select_passes(implementation: str | None, row: int, exchange: Exchange) -> Passes:
    """Returns the passes for the current devices. Each dispatches again at lowering, so a wrong guess only costs speed."""
    if implementation == "triton" or (implementation is None and _can_use_gpu_kernels(row)):
        zeroes_nonfinite = not exchange.skip_nonfinite  # as `Exchange.zero_nonfinite`
        return Passes(
            functools.partial(gpu.survey, finite=zeroes_nonfinite, implementation=implementation),
            functools.partial(gpu.encode, finite=zeroes_nonfinite, implementation=implementation),
            functools.partial(gpu.combine, implementation=implementation),
            functools.partial(gpu.decode, implementation=implementation),
        )

    def sanitize(g: jax.Array) -> jax.Array:
        return exchange.zero_nonfinite([g.astype(jnp.float32)])[0]

    return Passes(
        survey=lambda g: (g.astype(jnp.float32), touched.flags_of(sanitize(g))),
        encode=lambda r, g, *scalars, k: reference.encode(r, sanitize(g), *scalars, k=k),
        combine=reference.combine,
        decode=reference.decode,
    )


def _can_use_gpu_kernels(row: int) -> bool:
    if not on_gpu():
        return False
    if reason := gpu.no_kernel(row) or (None if is_shared() else partitioning_obstacle()):
        _log_fallback(reason)
    return reason is None


@functools.cache
def _log_fallback(reason: str) -> None:
    _logger.warning("onebit: plain JAX instead of kernels: %s.", reason)
