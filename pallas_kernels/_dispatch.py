"""Dispatches an operation to its plain-JAX reference or to a GPU kernel when the program is lowered.

Lowering knows the target platform, even if that device is absent: a compilation without a GPU and `jax.export` for CUDA get
the kernel, a run on CPU gets the reference, all from the same trace. A process with a GPU first verifies the kernel.
"""

import contextlib
import contextvars
import functools
import logging
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import jax
from jax import lax
from jax.extend.core import Primitive
from jax.interpreters import batching, mlir

from _scape_common.mesh.axis import on_gpu
from _scape_common.typing import PyTree
from pallas_kernels import _admission, _compat, _mosaic, _samples, _triton

IMPLEMENTATIONS = ("xla", "pallas", "triton")
MIN_CAPABILITY = 8.0  # for which XLA compiles Triton, and products of bfloat16
MOSAIC_CAPABILITY = 9.0

_logger = logging.getLogger("pallas_kernels")
_interpreted = contextvars.ContextVar("interpreted", default=False)


@contextlib.contextmanager
def interpret_mode() -> Iterator[None]:
    """Traces explicitly requested kernels with interpret=True inside this context, for tests.

    A function that was jitted and traced outside is not traced again.
    """
    with _interpreted.set(True):
        yield


def bind_implementations(
    reference: Callable[..., Any],
    op: str,
    sample: Callable[..., Any],
    in_mosaic: Mapping[str, Callable[..., Any]],
    **options: Any,
) -> dict[str, Any]:
    """Binds options to an operation's reference, its equally named Triton kernel and its sample, for `run`.

    `in_mosaic` has the Mosaic kernels for steps of the reference, by the names of its arguments for them.
    """
    kernels = {
        "triton": _triton.lazy_kernel(op, reference.__name__),
        "pallas": _mosaic.inside(reference, **in_mosaic),
    }
    bound = {name: functools.partial(kernel, **options) for name, kernel in kernels.items()}
    return {
        "reference": functools.partial(reference, **options),
        "kernels": bound,
        "sample": functools.partial(sample, **options),
    }


def run(
    op: str,
    *args: jax.Array,
    reference: Callable[..., Any],
    kernels: Mapping[str, Callable[..., Any]],
    sample: Callable[..., _samples.Sample],
    implementation: str | None = None,
    unsupported: str | None = None,
    interpret: bool = False,
    plain_if_divided: bool = False,
) -> Any:
    """Runs reference(*args), or a kernel that computes the same.

    Args:
      op: name of the operation, for messages.
      *args: the arrays, at least one.
      reference: the plain-JAX version.
      kernels: "triton" or "pallas" -> the kernel, best first. It takes the arrays, and interpret=True if asked for.
      sample: takes the arrays, and returns the small call on which the kernel is verified.
      implementation: None takes the first kernel that can be compiled here if the program is lowered for CUDA, and the
        reference elsewhere, for GPUs that are too old and if the kernel fails its verification; "xla" always takes the
        reference; "pallas" or "triton" that kernel or raises an error.
      unsupported: why no kernel supports this call, None if one does. If no kernel was named, the reference runs instead,
        and a warning is logged once for each operation and reason, when the program is lowered for CUDA.
      interpret: run the named kernel by its language's interpreter, on CPU. Slow; for tests.
      plain_if_divided: if no kernel was named, and only the lowering finds that XLA shards the arrays over devices, run the
        reference instead of raising an error.

    Raises:
      ValueError: `implementation` is none of the above, or `interpret` comes without a named kernel.
      NotImplementedError: the named kernel does not exist, does not support this call, or its language is not installed; or,
        when the program is lowered, the platform is not CUDA.
      RuntimeError: the named kernel fails its verification, or the processes cannot use the same implementation.
    """
    if implementation is not None and implementation not in IMPLEMENTATIONS:
        raise ValueError(f"implementation must be None or one of {IMPLEMENTATIONS}, got {implementation!r}.")
    if interpret and implementation in (None, "xla"):
        raise ValueError(
            f"interpret=True needs a named kernel, got implementation={implementation!r}. Use 'pallas' or 'triton'."
        )
    interpret = interpret or (implementation is not None and _interpreted.get())
    if implementation == "xla":
        return reference(*args)
    operation = _Operation(op, reference, kernels, sample)
    if implementation is None:
        return operation.run_best(args, unsupported or partitioning_obstacle(), plain_if_divided)
    return operation.run_named(implementation, args, unsupported, interpret)


class _Operation(NamedTuple):
    """Holds the arguments of `run`."""

    name: str
    reference: Callable[..., Any]
    kernels: Mapping[str, Callable[..., Any]]
    sample: Callable[..., _samples.Sample]

    def run_best(self, args: Sequence[jax.Array], unsupported: str | None, plain_if_divided: bool) -> Any:
        """Runs the first usable kernel if the program is lowered for CUDA, and otherwise the reference."""
        reasons = {language: unavailable_reason(language) for language in self.kernels}
        usable = [language for language, reason in reasons.items() if reason is None]
        best = (usable or list(reasons))[0]
        unavailable = old_gpu_reason() or (None if usable else "; ".join(filter(None, reasons.values())))
        is_admitted = True
        if not unsupported and _has_card():
            # Also a process that lacks the kernel takes part, so that all fall back together.
            is_admitted = _admission.this_process.admits(self._candidate(best, args, unavailable))
        if reason := unsupported or unavailable:
            return self.reference(_check_at_lowering(args[0], self.name, reason, "reference"), *args[1:])
        if not is_admitted:
            return self.reference(*args)
        if not plain_if_divided:
            kernel = functools.partial(self._launch, best, "open kernel")
            return lax.platform_dependent(*args, cuda=kernel, default=self.reference)

        def kernel_unless_partitioned(*args: jax.Array) -> Any:
            kernel = functools.partial(self._launch, best, "kernel or reference")
            return lax.cond(_partitioned_p.bind(), self.reference, kernel, *args)

        return lax.platform_dependent(*args, cuda=kernel_unless_partitioned, default=self.reference)

    def run_named(
        self, language: str, args: Sequence[jax.Array], unsupported: str | None, interpret: bool
    ) -> Any:
        """Runs the kernel in this language, or raises NotImplementedError."""
        if language not in self.kernels:
            raise NotImplementedError(
                f"{self.name} has no {language!r} kernel, only {', '.join(self.kernels)}."
            )
        reason = unsupported or (None if interpret else old_gpu_reason())
        if language == "pallas" and not interpret:  # the other's own message names what to install
            reason = reason or unavailable_reason(language)
        if reason:
            raise NotImplementedError(
                f"{self.name}: no {language!r} kernel for this call: {reason}. implementation=None takes what can run."
            )
        if interpret:
            return self.kernels[language](*args, interpret=True)
        if _has_card() and unavailable_reason(language) is None:
            _admission.this_process.require(self._candidate(language, args))
        return self._launch(language, "named kernel", *args)

    def _candidate(
        self, language: str, args: Sequence[Any], unavailable: str | None = None
    ) -> _admission.Candidate:
        kernel, sample = self.kernels[language], self.sample(*args)
        return _admission.Candidate(self.name, language, kernel, self.reference, sample, unavailable)

    def _launch(self, language: str, before: str, x: jax.Array, *rest: Any) -> PyTree:
        # A trace must not start JAX's devices. Until they exist, the lowering has to verify the kernel.
        unverified = None if _compat.may_ask_devices() else self._candidate(language, (x, *rest))
        reason = f"the {language!r} kernel runs on CUDA devices only"
        return self.kernels[language](_check_at_lowering(x, self.name, reason, before, unverified), *rest)


def _has_card() -> bool:
    """Returns whether this process has started NVIDIA GPUs, and the current trace may be for them."""
    return capability() is not None and jax.default_backend() == "gpu" and on_gpu()


def capability() -> float | None:
    """Returns the lowest compute capability of this process's NVIDIA GPUs, or None if it has none or no backend yet."""
    if not _compat.may_ask_devices() or jax.default_backend() != "gpu":
        return None
    versions = [str(getattr(device, "compute_capability", "")) for device in jax.local_devices()]
    # Others than NVIDIA's have names.
    numbers = [float(text) for text in versions if re.fullmatch(r"\d+\.\d+", text)]
    return min(numbers, default=None)


def old_gpu_reason() -> str | None:
    """Returns why this process's GPUs are too old for the kernels, or None if they are not or are unknown."""
    lowest = capability()
    if lowest is None or lowest >= MIN_CAPABILITY:
        return None
    return f"Triton needs GPUs of compute capability {MIN_CAPABILITY} or higher, this one has {lowest}"


def _no_mosaic_reason() -> str | None:
    """Returns why Mosaic GPU kernels cannot be used, or None on Hopper, the only target testable without a card."""
    lowest, device = capability(), jax.sharding.get_abstract_mesh().abstract_device
    if lowest is None and device is not None and device.platform != "cpu":  # compiling for an absent card
        is_hopper = bool(re.search(r"\bG?H\d", device.device_kind))
    else:
        is_hopper = lowest in (None, MOSAIC_CAPABILITY)
    if is_hopper:
        return None
    return f"the Mosaic GPU kernel is for GPUs of compute capability {MOSAIC_CAPABILITY} only"


def unavailable_reason(language: str) -> str | None:
    """Returns why kernels in "pallas" or "triton" cannot be compiled here, or None if they can."""
    return _no_mosaic_reason() if language == "pallas" else _triton.unavailable_reason()


# The identity. It logs or raises when the program is lowered, since a trace does not know the device.
_note_p = Primitive("pallas_kernels_note")
_note_p.def_abstract_eval(lambda x, **_: x)
_note_p.def_impl(lambda x, **params: jax.jit(functools.partial(_note_p.bind, **params))(x))


def _check_at_lowering(
    x: jax.Array, op: str, reason: str, before: str, unverified: _admission.Candidate | None = None
) -> jax.Array:
    return _note_p.bind(x, op=op, reason=reason, before=before, unverified=unverified)


def partitioning_obstacle() -> str | None:
    """Returns why no kernel can be used if XLA would have to partition it over devices, and None otherwise."""
    mesh = jax.sharding.get_abstract_mesh()
    if mesh.size == 1 or not set(mesh.axis_names) - set(mesh.manual_axes):
        return None
    return f"XLA cannot divide a kernel over {mesh.size} devices by itself; call it inside jax.shard_map over all axes"


def _is_auto_partitioned(ctx: Any) -> bool:
    """Returns whether XLA partitions the operation that is being lowered over several devices."""
    context = ctx.module_context.axis_context
    mesh = getattr(context, "mesh", None)
    if mesh is None:
        return (getattr(context, "num_devices", None) or 1) > 1
    return mesh.size > 1 and not set(mesh.axis_names) <= set(context.manual_axes)


# `_is_auto_partitioned` as a constant of the program, so that XLA keeps one branch of a choice.
_partitioned_p = Primitive("pallas_kernels_divided")
_partitioned_p.def_abstract_eval(lambda: jax.core.ShapedArray((), bool))
_partitioned_p.def_impl(lambda: True)  # without jit no lowering knows the devices
mlir.register_lowering(_partitioned_p, lambda ctx: mlir.lower_fun(lambda: [_is_auto_partitioned(ctx)])(ctx))


def _lower_without_cuda(ctx: Any, x: Any, *, op: str, reason: str, before: str, unverified: Any) -> list[Any]:
    """Lowers to the identity, or raises if what follows in the program (`before`) is a kernel that the user named."""
    if before == "named kernel":
        platforms = ctx.platforms or ctx.module_context.platforms
        raise NotImplementedError(
            f"{op}: {reason}, and this program is lowered for {', '.join(platforms)}. "
            "Use implementation=None to take the plain-JAX form there."
        )
    return [x]


def _lower_on_cuda(ctx: Any, x: Any, *, op: str, reason: str, before: str, unverified: Any) -> list[Any]:
    """Lowers to the identity, after verifying the kernel, logging a fallback or refusing a partitioned kernel.

    `before` names what follows in the program: the reference, a kernel, or the choice between them.
    """
    if unverified and _has_card():
        _admission.this_process.require(unverified)
    if before == "reference":
        _log_fallback(op.split()[0], reason)  # once for all passes of compress
    elif before != "kernel or reference" and _is_auto_partitioned(ctx):
        raise NotImplementedError(
            f"{op}: XLA cannot divide a kernel over devices by itself: every device would gather the whole arrays. Call it "
            "inside jax.shard_map over all axes of the mesh, or use implementation='xla'."
        )
    return [x]


batching.defvectorized(_note_p)
mlir.register_lowering(_note_p, _lower_without_cuda)
mlir.register_lowering(_note_p, _lower_on_cuda, platform="cuda")


@functools.cache
def _log_fallback(op: str, reason: str) -> None:
    _logger.warning("%s: plain JAX instead of a kernel: %s.", op, reason)
