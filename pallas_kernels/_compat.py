"""Isolates the kernels' uses and patches of internals of JAX, Triton and jax-triton.

If a patch of the last two finds its names gone, it raises NotImplementedError. For jax-triton's rules the
kernels in Triton then count as missing: one that was named raises, and otherwise a Mosaic GPU kernel or plain JAX runs.
"""

import functools
import inspect
import linecache
import operator
import re
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.interpreters import partial_eval

_SM_90 = 90


def _require_attributes(library: str, owner: object, *names: str) -> Any:
    try:
        return operator.attrgetter(*names)(owner)
    except AttributeError as error:
        raise NotImplementedError(
            f"this version of {library} has changed inside ({error}). Install the version that constraints.txt names."
        ) from error


def may_ask_devices() -> bool:
    """Returns whether JAX has initialized its backends, which a trace must not trigger.

    If JAX no longer tells, a trace does start them: that is better than a kernel on a GPU that is too old for it.
    """
    try:
        from jax._src.xla_bridge import backends_are_initialized
    except ImportError:
        return True
    return backends_are_initialized()


def key_value_store() -> Any:
    """Returns the client of the coordinator that `jax.distributed.initialize` has joined, or None if JAX hides it."""
    try:
        from jax._src.distributed import global_state
    except ImportError:
        return None
    return getattr(global_state, "client", None)


def patch_dce_rule(library: Any) -> None:
    """Replaces jax-triton 0.4.1's dead code elimination rule, which takes two arguments where JAX 0.12 passes three."""
    primitive = _require_attributes("jax-triton", library, "triton_kernel_call_p")
    rules = _require_attributes("JAX", partial_eval, "dce_rules")
    if primitive in rules and len(inspect.signature(rules[primitive]).parameters) == 2:
        rules[primitive] = lambda *args: ([True] * len(args[-1].invars), args[-1])


def assumed_capability() -> int | None:
    """Returns Hopper's compute capability if there is no GPU, and otherwise None, for which jax-triton asks the card.

    Asking a driver that is not there can end the process.
    """
    has_no_card = (
        jax.default_backend() != "gpu" if may_ask_devices() else jax.config.values["jax_platforms"] == "cpu"
    )
    return _SM_90 if has_no_card else None


@functools.cache
def add_unused_pointers(kernel: Any, place: int, count: int) -> Any:
    """Returns the Triton kernel with `count` unused pointer parameters at `place`, since jax-triton passes every operand."""
    if count == 0:
        return kernel
    function, params = _require_attributes("Triton", kernel, "fn", "params")
    names = "".join(f"unused_{i}, " for i in range(count))
    # A kernel's source begins with its parameters.
    first = params[place].name
    source = re.sub(rf"\b{first}\b", f"{names}{first}", inspect.getsource(function), count=1)
    # Triton reads the source of what it compiles; for code without a file Python looks in linecache.
    file = f"<{kernel.__module__}.{kernel.__name__}, {count} unused before {first}>"
    linecache.cache[file] = len(source), None, source.splitlines(keepends=True), file
    namespace: dict[str, Any] = {}
    exec(compile(source, file, "exec"), function.__globals__, namespace)
    return namespace[kernel.__name__]


@functools.cache
def patch_interpreter(interpreter: Any) -> None:
    """Makes Triton 3.9's interpreter treat bfloat16 as a GPU does.

    Unpatched, it truncates instead of rounding to the nearest, and multiplies bfloat16 matrices as raw integers.
    """
    builder, handle = _require_attributes("Triton", interpreter, "interpreter_builder", "TensorHandle")
    old_truncate, old_dot = _require_attributes("Triton", builder, "create_fp_trunc", "create_dot")

    def truncate(x: Any, to: Any) -> Any:
        if (x.dtype.scalar.name, to.scalar.name) == ("fp32", "bf16"):
            return handle(x.data.astype(jnp.bfloat16).view(np.uint16), to.scalar)
        return old_truncate(x, to)

    def multiply(a: Any, b: Any, total: Any, *options: Any) -> Any:
        if a.dtype.scalar.name == "bf16":
            wide = [x.data.view(jnp.bfloat16).astype(np.float32) for x in (a, b)]
            a, b = (handle(x, total.dtype.scalar) for x in wide)
        return old_dot(a, b, total, *options)

    builder.create_fp_trunc, builder.create_dot = truncate, multiply
