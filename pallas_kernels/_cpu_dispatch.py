"""Dispatches between a CPU kernel and plain JAX at lowering, in a way that supports JAX's transformations.

A kernel serves for values and for gradients. Forward mode, higher derivatives, `jax.export` and other devices get plain JAX.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive
from jax.interpreters import ad, batching, mlir

from _scape_common.mesh.axis import equally_varying
from _scape_common.mesh.shared_map import is_shared, on_own_device
from _scape_common.typing import PyTree
from pallas_kernels._dispatch import _is_auto_partitioned


def run(kernel: Callable[..., Any], plain: Callable[..., Any], *args: Any, is_placed: bool = False) -> Any:
    """Computes kernel(*args) in a program for this process's CPUs, and plain(*args) elsewhere.

    Both return an array, or a tuple of them. Only the one that is taken is traced in full. XLA cannot divide a kernel over
    devices, so plain JAX runs where it would have to, unless the call `is_placed`.
    """
    results = _kernel_p.bind(
        *equally_varying(args),
        kernel=_with_flat_outputs(kernel),
        plain=_with_flat_outputs(plain),
        is_placed=is_placed,
    )
    return results[0] if len(results) == 1 else tuple(results)


def run_on_own_device(kernel: Callable[..., Any], plain: Callable[..., Any], *args: Any) -> Any:
    """Works like `run`, but also uses the kernel for workers that are sharded over several shared devices."""
    return on_own_device(functools.partial(run, kernel, plain, is_placed=is_shared()))(*args)


def with_gradient(
    forward: Callable, back: Callable, plain: Callable, *args: Any, after: bool = False
) -> jax.Array:
    """Computes forward(*args), which equals plain(*args), with a custom backward pass that saves only the arguments.

    back: (*args, cotangent) -> the gradients of the floating-point arguments, which are the first ones.
    after: `back` overwrites an argument, so it has to wait for the value, and gets that before the cotangent.
    """
    count, floats = len(args), _count_float_args(args)

    def tangent(known: Sequence[Any], tangents: Sequence[Any]) -> jax.Array:
        return jax.jvp(lambda *x: plain(*x, *known[floats:count]), tuple(known[:floats]), tuple(tangents))[1]

    def derivative(values: Any, tangents: Any) -> tuple[Any, Any]:
        value = differentiable(*values)
        known, forms = [*values, *[value] * after], {"tangent": tangent, "back": _with_flat_outputs(back)}
        return value, _tangent_p.bind(
            *known, *tangents[:floats], known=len(known), like=jax.typeof(value), **forms
        )

    differentiable: Any = jax.custom_jvp(lambda *values: forward(*values))
    differentiable.defjvp(derivative)
    return differentiable(*equally_varying(args))


def run_with_gradient(
    kernel: Callable, back: Callable, plain: Callable, *args: Any, after: bool = False
) -> jax.Array:
    """Dispatches a forward and a backward CPU kernel like `run`, with `plain` as the fallback for both."""
    count, floats = len(args), _count_float_args(args)

    def plain_back(*values: Any) -> Any:
        return jax.vjp(lambda *x: plain(*x, *values[floats:count]), *values[:floats])[1](values[-1])

    forward, back = functools.partial(run, kernel, plain), functools.partial(run, back, plain_back)
    return with_gradient(forward, back, plain, *args, after=after)


def _count_float_args(args: Sequence[Any]) -> int:
    return sum(jnp.issubdtype(x.dtype, jnp.floating) for x in args)


def _with_flat_outputs(fn: Callable) -> Callable:
    return lambda *args: jax.tree.leaves(fn(*args))


def _jvp_by_plain(plain: Callable, args: Any, tangents: Any) -> Any:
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


def _kernel_transpose_rule(cotangents: Any, *args: Any, plain: Callable, **_: Any) -> list[Any]:
    """Transposes the plain version of a backward pass, as linear solvers do."""
    unknown = {
        i: ad.instantiate_zeros(ad.Zero(x.aval)) for i, x in enumerate(args) if ad.is_undefined_primal(x)
    }
    back = jax.vjp(lambda unknown: plain(*(unknown.get(i, x) for i, x in enumerate(args))), unknown)[1]
    (gradients,) = back([ad.instantiate_zeros(x) for x in cotangents])
    return [gradients.get(i) for i in range(len(args))]


_kernel_p = Primitive("cpu_kernel")
_kernel_p.multiple_results = True
_kernel_p.def_impl(lambda *args, kernel, **_: kernel(*args))
_kernel_p.def_abstract_eval(_kernel_abstract_eval)
mlir.register_lowering(_kernel_p, functools.partial(_lower_kernel_or_plain, False))
mlir.register_lowering(_kernel_p, functools.partial(_lower_kernel_or_plain, True), platform="cpu")
batching.primitive_batchers[_kernel_p] = _kernel_batching_rule
ad.primitive_transposes[_kernel_p] = _kernel_transpose_rule
ad.primitive_jvps[_kernel_p] = lambda args, tangents, *, plain, **_: _jvp_by_plain(plain, args, tangents)


# The tangent of a kernel's result is plain JAX, and its transpose is a kernel. `jax.custom_vjp` would forbid forward mode.


def _tangent_impl(*args: Any, known: int, tangent: Callable, **_: Any) -> jax.Array:
    return tangent(args[:known], args[known:])


def _tangent_transpose_rule(cotangent: Any, *args: Any, known: int, back: Callable, **_: Any) -> list[Any]:
    pairs = zip(args[known:], back(*args[:known], ad.instantiate_zeros(cotangent)), strict=True)
    return [None] * known + [gradient if ad.is_undefined_primal(x) else None for x, gradient in pairs]


def _tangent_batching_rule(
    args: Any, dimensions: Any, *, known: int, like: PyTree, **forms: Callable
) -> tuple[jax.Array, int]:
    args = jax.vmap(lambda *x: x, tuple(dimensions))(*args)
    like = jax.make_jaxpr(lambda x: jax.lax.broadcast(x, args[0].shape[:1]))(like).out_avals[0]
    return _tangent_p.bind(
        *args, known=known, like=like, **{name: jax.vmap(fn) for name, fn in forms.items()}
    ), 0


_tangent_p = Primitive("cpu_kernel_tangent")
_tangent_p.def_impl(_tangent_impl)
_tangent_p.def_abstract_eval(lambda *types, like, **_: like)
mlir.register_lowering(_tangent_p, mlir.lower_fun(_tangent_impl, multiple_results=False))
batching.primitive_batchers[_tangent_p] = _tangent_batching_rule
ad.primitive_transposes[_tangent_p] = _tangent_transpose_rule
ad.primitive_jvps[_tangent_p] = lambda args, tangents, **options: _jvp_by_plain(
    functools.partial(_tangent_impl, **options), args, tangents
)
