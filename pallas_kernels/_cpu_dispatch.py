"""Dispatches between a CPU kernel and plain JAX at lowering, in a way that supports JAX's transformations.

A kernel serves for values. Derivatives, `jax.export` and other devices get plain JAX.
"""

import functools
from collections.abc import Callable
from typing import Any

import jax
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from _scape_common.mesh.axis import equally_varying
from _scape_common.mesh.shared_map import is_shared, on_own_device
from pallas_kernels._dispatch import _is_auto_partitioned


def run_on_own_device(kernel: Callable[..., Any], plain: Callable[..., Any], *args: Any) -> Any:
    """Computes kernel(*args) in a program for this process's CPUs, and plain(*args) elsewhere.

    Both return an array, or a tuple of them. Only the one that is taken is traced in full. XLA cannot divide a kernel over
    devices, so plain JAX runs where it would have to. Workers that share devices get the kernel, each on its own.
    """
    forms = {
        "kernel": _with_flat_outputs(kernel),
        "plain": _with_flat_outputs(plain),
        "is_placed": is_shared(),
    }
    results = on_own_device(lambda *x: _kernel_p.bind(*equally_varying(x), **forms))(*args)
    return results[0] if len(results) == 1 else tuple(results)


def _with_flat_outputs(fn: Callable) -> Callable:
    return lambda *args: jax.tree.leaves(fn(*args))


def _jvp_by_plain(args: Any, tangents: Any, *, plain: Callable, **_: Any) -> Any:
    return jax.jvp(plain, tuple(args), tuple(map(ad.instantiate_zeros, tangents)))


def _kernel_abstract_eval(*types: Any, kernel: Callable, **_: Any) -> list[Any]:
    # `ffi_call` types its results as the same on all workers.
    return [
        x.update(manual_axis_type=types[0].manual_axis_type) for x in jax.make_jaxpr(kernel)(*types).out_avals
    ]


def _lower_kernel_or_plain(
    on_cpu: bool, ctx: Any, *args: Any, kernel: Callable, plain: Callable, is_placed: bool
) -> Any:
    is_export = ctx.module_context.lowering_parameters.for_export
    uses_kernel = on_cpu and not is_export and (is_placed or not _is_auto_partitioned(ctx))
    return mlir.lower_fun(kernel if uses_kernel else plain)(ctx, *args)


def _kernel_batching_rule(
    args: Any, dimensions: Any, *, is_placed: bool, **forms: Callable
) -> tuple[Any, list[int]]:
    forms = {name: jax.vmap(fn, tuple(dimensions)) for name, fn in forms.items()}
    results = _kernel_p.bind(*args, is_placed=is_placed, **forms)
    return results, [0] * len(results)


_kernel_p = Primitive("cpu_kernel")
_kernel_p.multiple_results = True
_kernel_p.def_impl(lambda *args, kernel, **_: kernel(*args))
_kernel_p.def_abstract_eval(_kernel_abstract_eval)
mlir.register_lowering(_kernel_p, functools.partial(_lower_kernel_or_plain, False))
mlir.register_lowering(_kernel_p, functools.partial(_lower_kernel_or_plain, True), platform="cpu")
batching.primitive_batchers[_kernel_p] = _kernel_batching_rule
ad.primitive_jvps[_kernel_p] = _jvp_by_plain
