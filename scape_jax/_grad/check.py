"""Compares the workers' mean loss and gradient with `jax.value_and_grad`, on the user's own model and batch.

Workers draw other random numbers than one device does, so both sides draw from a fixed pattern whose period is the number of
rows of a micro-batch.
"""

import contextlib
import functools
import math
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax import lax
from jax.extend.core import Jaxpr

from _scape_common.mesh.user_mesh import find_mesh
from _scape_common.typing import PyTree
from scape_jax._compat import warn
from scape_jax._grad.data_parallel import differentiate_on_workers
from scape_jax._grad.loss_call import Arrays, LossCall, LossSpec

FLOAT32_TOLERANCE = 1e-3


class _Comparison(NamedTuple):
    """Holds both losses, and the norms of the dense gradient, of the mean's error and of a local gradient."""

    loss: float
    dense_loss: float
    norm: float
    error_norm: float
    local_norm: float

    def agrees(self, tolerance: float) -> bool:
        # Terms may cancel, in the loss as in the mean of the gradients, but their rounding errors do not.
        same_loss = abs(self.loss - self.dense_loss) <= tolerance * (abs(self.dense_loss) + 0.01)
        return same_loss and self.error_norm <= tolerance * (self.norm + 0.1 * self.local_norm)

    def __str__(self) -> str:
        error = self.error_norm / max(self.norm, 1e-30)
        return f"the loss is {self.loss:.6g} and not {self.dense_loss:.6g}, and the gradient is off by {error:.1%}"


def check(loss: LossSpec, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """Raises ValueError if the workers' mean loss or gradient differs from that of the global batch."""
    call = LossCall(loss, args, kwargs)
    if any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(call.arrays)):
        raise ValueError(
            "check needs concrete arrays, got tracers of jit or pmap. Call it once, before the loop. If the loss function "
            "exists only inside a jitted step, call that once under `with jax.disable_jit():`, and then take the check out."
        )
    with contextlib.ExitStack() as context:
        context.enter_context(jax.disable_jit(False))
        context.enter_context(jax.default_matmul_precision("highest"))
        if find_mesh((), call.arrays) is None and len(loss.axes) == 1:  # the workers that pmap will have
            context.enter_context(jax.set_mesh(jax.sharding.Mesh(jax.devices(), loss.axes)))
        result, parts, tolerance = _compare_with_dense(call)
    if not math.isfinite(result.dense_loss + result.norm):
        raise ValueError(
            "the loss or its gradient is not finite on this batch, also by jax.value_and_grad. Check with another one."
        )
    if parts == 1:
        warn(
            "check compared nothing, since a single worker has the whole batch. Run it on several devices, for example "
            "with JAX_PLATFORMS=cpu JAX_NUM_CPU_DEVICES=4."
        )
    elif not result.agrees(tolerance):
        _report_difference(loss, result)
    elif not result.agrees(FLOAT32_TOLERANCE):
        warn(
            f"{result}. In 16 bits or fewer, check cannot tell a mistake of that size from rounding. Check once "
            "with the model in float32."
        )


def _report_difference(loss: LossSpec, result: _Comparison) -> None:
    """Warns of a difference that the user has asked for, and raises ValueError for any other."""
    if hasattr(loss.fn, "batch_weight"):
        cause = "batch_weight must be the sum that every term of the loss divides by. Leave it out."
    elif loss.local_statistics or loss.accumulate > 1:
        return warn(
            f"{result}. That is expected of batch statistics, with local_statistics=True or accumulate=."
        )
    else:
        cause = (
            "A collective, a kernel or a callback in the loss may mix its rows, or depend on their number."
        )
    raise ValueError(
        f"the workers' mean is not what jax.value_and_grad gives for the whole batch: {result}. {cause}"
    )


def _compare_with_dense(call: LossCall) -> tuple[_Comparison, int, float]:
    """Computes the workers' mean gradient and the dense one in one program.

    Returns their comparison, the number of parts of the batch (workers times micro-batches), and the tolerance that suits
    the loss's coarsest dtype.
    """
    parts = 0

    def compare(arrays: Arrays) -> list[jax.Array]:
        nonlocal parts
        loss, grads, _ = differentiate_on_workers(call, arrays)
        parts = len(grads[0]) * call.loss.accumulate
        model = arrays.trained, (arrays.overwritten, arrays.shared)
        dense_loss, dense = _call_as_single_worker(
            lambda: call.differentiate(model, arrays.batch)[:2], call.loss.axes
        )
        grads, dense = jax.tree.map(lambda x: x.astype(jnp.float32), (grads, dense))
        errors = [g.mean(0) - x for g, x in zip(grads, dense, strict=True)]
        workers_rms_norm = optax.tree.norm(grads) / len(grads[0]) ** 0.5
        return [loss, dense_loss, optax.tree.norm(dense), optax.tree.norm(errors), workers_rms_norm]

    # The two gradients draw different random numbers, as for dropout, so both get the same pattern instead.
    traced = jax.make_jaxpr(compare)(call.arrays)
    rows_of_a_part, dtypes = len(call.arrays.batch[0]) // parts, set[Any]()
    closed = _derandomize(traced, rows_of_a_part, dtypes)
    program = jax.jit(lambda consts, args: jax.core.eval_jaxpr(closed, consts, *args))
    result = _Comparison(*map(float, program(closed.consts, jax.tree.leaves(call.arrays))))
    eps = max(float(jnp.finfo(x).eps) for x in dtypes if jnp.issubdtype(x, jnp.floating))
    return result, parts, min(max(FLOAT32_TOLERANCE, 4 * eps), 0.1)


def _derandomize(x: Any, rows: int, dtypes: set[Any]) -> Any:
    """Replaces random draws in a jaxpr or an equation's parameter by fixed patterns, and adds its dtypes to `dtypes`."""
    if type(x) is tuple:
        return tuple(_derandomize(y, rows, dtypes) for y in x)
    if not isinstance(x, Jaxpr):
        return x
    eqns = []
    for eqn in x.eqns:
        dtypes |= {y.aval.dtype for y in eqn.outvars if hasattr(y.aval, "dtype")}
        if eqn.primitive.name in ("random_bits", "random_gamma"):
            pattern = functools.partial(_periodic_pattern, eqn.outvars[0].aval, rows)
            with eqn.ctx.manager:
                fixed = jax.make_jaxpr(jax.jit(pattern))()  # under jit it is one equation
            eqns.append(fixed.eqns[0].replace(outvars=eqn.outvars))
        else:
            eqns.append(eqn.replace(params={k: _derandomize(y, rows, dtypes) for k, y in eqn.params.items()}))
    return x.replace(eqns=eqns)


def _call_as_single_worker(fn: Callable[[], Any], axes: tuple[str, ...]) -> Any:
    """Calls `fn`, binding the worker axes with size 1 if the loss function uses collectives over them."""
    try:
        return fn()
    except NameError:
        for axis in axes:
            fn = jax.vmap(fn, axis_name=axis, axis_size=1)
        return jax.tree.map(lambda x: x.reshape(x.shape[len(axes) :]), fn())


def _periodic_pattern(like: PyTree, rows: int) -> jax.Array:
    """Returns evenly spread stand-ins for random numbers, which repeat with the local batch size along each axis."""
    fraction = jnp.full(like.shape, 0.01, jnp.float32)
    for axis, length in enumerate(like.shape):
        period = math.gcd(length, rows)
        fraction += lax.broadcasted_iota(jnp.int32, like.shape, axis) % period / period
    # Floats lie in [0, 1), and random bits span the range of their unsigned type.
    scale = 1.0 if jnp.issubdtype(like.dtype, jnp.floating) else 2.0 ** (8 * like.dtype.itemsize)
    return (fraction % 1 * scale).astype(like.dtype)
