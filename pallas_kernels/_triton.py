"""Launches `@triton.jit` kernels through jax-triton or Triton's interpreter.

Triton and jax-triton come with the extra `cuda`, and neither is imported before a Triton kernel is requested. Their patches
are in _compat.py.
"""

import functools
import importlib
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.mesh.axis import as_varying_as
from pallas_kernels import _compat, _ptxas
from pallas_kernels._triton_interpreter import interpret as interpret_kernel

_WANTED = "jax-triton==0.4.1"
_OPTIONS = {
    # Triton would write the version of its own ptxas, which an older one, such as CUDA 13.0's, refuses. It uses nothing
    # newer than this version.
    "ptx_version": 90,
    # Products are not fused with sums, and denormals count. Quotients and roots remain approximate.
    "enable_fp_fusion": False,
    "enable_reflect_ftz": False,
}


def lazy_kernel(op: str, function: str) -> Callable[..., Any]:
    """Returns `function` of `<op>/triton.py`, which is only imported at the first call.

    That call raises NotImplementedError if Triton is not installed.
    """

    def run(*args: Any, **options: Any) -> Any:
        _import_or_raise("triton")
        return getattr(importlib.import_module(f"pallas_kernels.{op}.triton"), function)(*args, **options)

    return run


def warps(block: int, entries_a_thread: int) -> int:
    """Returns the number of warps for a program that holds `block` entries, `entries_a_thread` in each thread."""
    return max(block // (32 * entries_a_thread), 1)


def with_worker_axis(function: Callable[..., list[jax.Array]]) -> Callable[..., list[jax.Array]]:
    """Adapts a kernel on arrays with a leading worker axis to one worker, so that `vmap` still launches it once.

    Both return flat arrays.
    """

    @functools.wraps(function)
    def single(*arrays: jax.Array, **options: Any) -> list[jax.Array]:
        batched_call = jax.custom_batching.custom_vmap(lambda *stacks: function(*stacks, **options))

        @batched_call.def_vmap
        def vmap_rule(
            size: int, batched: list[bool], *stacks: jax.Array
        ) -> tuple[list[jax.Array], list[bool]]:
            broadcast = [
                x if is_batched else lax.broadcast(x, (size,))
                for x, is_batched in zip(stacks, batched, strict=True)
            ]
            results = batched_call(*(lax.collapse(x, 0, 2) for x in broadcast))
            return [x.reshape(size, -1) for x in results], [True] * len(results)

        return batched_call(*(x[None] for x in arrays))

    return single


@functools.cache
def unavailable_reason() -> str | None:
    """Returns why Triton kernels cannot be compiled here, or None if they can. It imports Triton and jax-triton."""
    try:
        _import_patched_jax_triton()
        triton = _import_or_raise("triton")
    except NotImplementedError as error:
        return str(error).rstrip(".")
    return "TRITON_INTERPRET is set, so Triton compiles nothing" if triton.knobs.runtime.interpret else None


def _import_or_raise(module: str) -> Any:
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise NotImplementedError(
            f"implementation='triton' needs {module.partition('.')[0].replace('_', '-')}, which cannot be imported here "
            f"({error}). The trainer's extra cuda has it; beside your own JAX, pip install {_WANTED} triton."
        ) from error


def call(
    kernel: Any,
    name: str,
    programs: int,
    operands: Sequence[jax.Array | np.ndarray | None],
    outputs: Sequence[tuple[int, Any]],
    *,
    constants: Mapping[str, Any],
    into: Mapping[int, jax.Array] | None = None,
    keep_shapes: bool = False,
    after: Sequence[jax.Array] = (),
    num_warps: int,
    registers: int = 128,
    interpret: bool = False,
) -> list[jax.Array]:
    """Runs kernel(*operand pointers, *output pointers, **constants) in `programs` programs.

    Args:
      kernel: a `@triton.jit` function; `tl.program_id(0)` is its number.
      name: of the kernel in the compiled program.
      programs: number of programs, at least one.
      operands: arrays of any shape, given to the kernel flat. None for a pointer that it does not use in this call.
      outputs: (entries, dtype) of each output. Entries that no program writes are undefined.
      constants: the kernel's `tl.constexpr` arguments by name, and None for each of the last output pointers that this
        call has no output for.
      into: output number -> an array that it replaces, of at least as many entries. It is written in place if XLA need not
        keep the old one, and entries that no program writes stay. The kernel gets no pointer to the old array. These
        outputs must be the first ones.
      keep_shapes: the arrays of `into` reach the kernel without a reshape, for which XLA would copy them in a branch of a
        conditional.
      after: arrays that must be computed before; the kernel gets no pointer to them.
      num_warps: of each program.
      registers: maximum number per thread. By default ptxas aims at so many programs on a multiprocessor that it spills a
        register or two.
      interpret: run by Triton's interpreter, on CPU. Triton has to be imported with TRITON_INTERPRET=1 set.

    Returns:
      The outputs, flat; those in `into` as long as the array that they replace.
    """
    into = dict(sorted((into or {}).items()))
    if list(into) != list(range(len(into))):
        raise ValueError(f"{name}: outputs that are written in place must come first, got {list(into)}.")
    flat = [np.zeros(1, np.int32) if x is None else jnp.ravel(x) for x in operands]
    old = {i: x if keep_shapes else jnp.ravel(x) for i, x in into.items()}
    shapes = [
        jax.ShapeDtypeStruct(old[i].shape if i in old else (size,), dtype)
        for i, (size, dtype) in enumerate(outputs)
    ]
    _check_interpret_mode(kernel, name, interpret)
    with jax.named_scope(name):
        if interpret:
            outs = interpret_kernel(kernel, programs, flat, old, shapes, constants)
        else:
            waits_for = [jnp.ravel(x) for x in after]
            options = {"grid": (programs,), "name": name, "num_warps": num_warps, "num_stages": 1}
            outs = _call_with_jax_triton(
                kernel, waits_for, flat, old, shapes, {**options, **constants}, registers
            )
    # For shard_map's check_vma: a kernel's outputs come back typed as equal on all devices.
    return [as_varying_as(jnp.ravel(x), *flat, *old.values()) for x in outs]


def _check_interpret_mode(kernel: Any, name: str, interpret: bool) -> None:
    if interpret == hasattr(kernel, "params"):
        raise RuntimeError(
            f"{name}: interpret={interpret}, but Triton was imported {'without' if interpret else 'with'} "
            "TRITON_INTERPRET=1 in the environment, which decides for the whole process. Set or unset it before."
        )


def _call_with_jax_triton(
    kernel: Any,
    unused: Sequence[jax.Array],
    operands: Sequence[Any],
    old: Mapping[int, jax.Array],
    shapes: Sequence[jax.ShapeDtypeStruct],
    arguments: Mapping[str, Any],
    registers: int,
) -> Sequence[jax.Array]:
    """Launches a kernel by jax-triton. `old` maps outputs to the arrays that they overwrite."""
    jax_triton = _import_patched_jax_triton()
    kernel = _compat.add_unused_pointers(kernel, len(operands), len(unused))
    operands = [*operands, *unused]
    names = [p.name for p in kernel.params if not p.is_constexpr][len(operands) :]
    # jaxlib's launcher hands out the operands and then all results in order, but jax-triton declares no pointer for an
    # aliased result. So those come last, or they would take the pointers of the others.
    fresh = len(shapes) - len(old)
    with warnings.catch_warnings():
        # Its successor, jax.new_ref, would need another order of pointers in every kernel.
        warnings.filterwarnings("ignore", "input_output_aliases is deprecated", DeprecationWarning)
        results = jax_triton.triton_call(
            *operands,
            kernel=kernel,
            out_type=[*shapes[len(old) :], *shapes[: len(old)]],
            input_output_aliases={len(operands) + i: fresh + i for i in old},
            compute_capability=_compat.assumed_capability(),
            backend_options={**_OPTIONS, "maxnreg": registers},
            **{names[i]: x for i, x in old.items()},
            **arguments,
        )
    return [*results[fresh:], *results[:fresh]]


@functools.cache
def _import_patched_jax_triton() -> Any:
    jax_triton = _import_or_raise("jax_triton")
    library = _import_or_raise("jax_triton.triton_lib")
    _compat.patch_dce_rule(library)
    _ptxas.check_version()
    _ptxas.prefer_wheel()
    return jax_triton
