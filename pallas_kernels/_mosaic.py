"""Provides helpers for kernels in Mosaic GPU, the GPU backend of Pallas.

It has vectors of whole tiles and scalars, but no mask on a load or store, and no index that differs from lane to lane. So
what depends on data or ends inside a tile is scalar code, and each of a program's four warps takes a share of it.
"""

import functools
import importlib
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.mesh.axis import as_varying_as, equally_varying
from pallas_kernels import _ptxas

WARPS = 4


class _LazyModule:
    """Imports a module at its first use, which a run on CPUs may never reach."""

    def __init__(self, name: str):
        self._name = name

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # asked by tools that look through a module, such as doctest
            raise AttributeError(name)
        return getattr(importlib.import_module(self._name), name)


pl: Any = _LazyModule("jax.experimental.pallas")
plgpu: Any = _LazyModule("jax.experimental.pallas.mosaic_gpu")


def call(
    kernel: Callable[..., None],
    name: str,
    programs: int,
    operands: Sequence[jax.Array],
    output: tuple[int, Any],
    interpret: bool,
) -> jax.Array:
    """Runs kernel(program, *operand refs, output ref) in `programs` programs, and returns the output.

    All buffers are flat, and `output` is (entries, dtype). The interpreter raises an error at a race, and at an access
    outside a buffer.
    """
    _ptxas.prefer_wheel()
    arrays = equally_varying([jnp.ravel(x) for x in operands])
    run = plgpu.kernel(
        lambda *refs: kernel(lax.axis_index("program"), *refs),
        out_type=jax.ShapeDtypeStruct(output[:1], output[1]),
        grid=(programs,),
        grid_names=("program",),
        kernel_name=name,
        # No kernel here reads what it writes.
        compiler_params=plgpu.CompilerParams(unsafe_no_auto_barriers=True),
        interpret=plgpu.InterpretGPUParams(detect_races=True) if interpret else None,
    )
    # Its result comes back typed as equal on all devices.
    return as_varying_as(run(*arrays), arrays[0])


def inside(reference: Callable[..., Any], **kernels: Callable[..., jax.Array]) -> Callable[..., Any]:
    """Returns a reference whose steps of these names are Mosaic kernels. XLA fuses the arithmetic around them."""

    def run(*args: Any, interpret: bool = False, **options: Any) -> Any:
        steps = {name: functools.partial(kernel, interpret=interpret) for name, kernel in kernels.items()}
        return reference(*args, **steps, **options)

    return run


def for_each(first: Any, end: Any, body: Callable[[jax.Array], None]) -> None:
    """Runs the scalar code body(i) for first <= i < end, every fourth on each warp."""

    def run_warp(warp: jax.Array) -> None:
        def step(i: jax.Array) -> jax.Array:
            body(i)
            return i + WARPS

        lax.while_loop(lambda i: i < end, step, first + warp)

    plgpu.warp_map(run_warp)
