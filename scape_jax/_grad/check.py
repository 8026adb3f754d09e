"""Compares the workers' mean loss and gradient with `jax.value_and_grad`, and diagnoses any difference.

Two differences are expected. Workers draw different random numbers, so both sides draw from a fixed pattern whose period is
the local batch size. Batch normalization uses local statistics, so such a model is compared on a batch in which all workers
have the same rows, and gets a warning.
"""

import contextlib
import dataclasses
import functools
import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.extend.core import ClosedJaxpr, Jaxpr

from _scape_common.jaxpr_analysis import BATCH, LOCAL_KEY, Operation, summed_axes
from _scape_common.mesh.user_mesh import find_mesh, typed_spec
from _scape_common.typing import PyTree
from scape_jax._compat import warn
from scape_jax._grad.data_parallel import differentiate_on_workers
from scape_jax._grad.local_loss import LossTrace
from scape_jax._grad.loss_call import Arrays, LossCall, LossSpec

FLOAT32_TOLERANCE = 1e-3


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
        result, traits = _compare_with_dense(call)
        if problem := _describe_problem(call, args, kwargs, traits, result):
            raise ValueError(problem)
    if caveat := _describe_caveat(result):
        warn(caveat)


def _describe_caveat(result: "_ComparisonResult") -> str | None:
    """Says what a comparison that found no mistake has left open."""
    if result.parts == 1:
        return (
            "check compared nothing, since a single worker has the whole batch. Run it on several devices, for example "
            "with JAX_PLATFORMS=cpu JAX_NUM_CPU_DEVICES=4."
        )
    if result.untiled_error is not None:
        return (
            "the loss uses statistics of the batch, which each worker takes from its own rows, and the gradient is off by "
            f"{result.untiled_error:.1%}. That is expected of batch normalization. Standardize data, such as advantages, "
            "before the loss function. check could compare the rest only with equal rows on all workers."
        )
    if not dataclasses.replace(result, tolerance=FLOAT32_TOLERANCE).agrees():
        return (
            f"the loss is {result.loss:.6g} and not {result.dense_loss:.6g}, and the gradient is off by "
            f"{result.relative_error:.1%}. In 16 bits or fewer, check cannot tell a mistake of that size from rounding. "
            "Check once with the model in float32."
        )
    return None


def _describe_problem(
    call: LossCall, args: Any, kwargs: Any, traits: "_LossTraits", result: "_ComparisonResult"
) -> str | None:
    if not result.is_finite:
        return "the loss or its gradient is not finite on this batch, also by jax.value_and_grad. Check with another one."
    if traits.shares_rng and result.parts > 1:
        return (
            "all workers draw the same random numbers for their rows, since the key is made inside the loss function, or is "
            "not recognised as one. Make it outside, by jax.random.key and fold_in, and pass it in or close over it."
        )
    if result.agrees():
        return result.wrong_aux and (
            f"the auxiliary value {result.wrong_aux} is a sum that was taken for a mean, or the other way round. Return it "
            "with a value for each row, and reduce that outside of the loss function."
        )
    start = (
        f"the workers' mean is not what jax.value_and_grad gives for the whole batch: the loss is {result.loss:.6g} and not "
        f"{result.dense_loss:.6g}, and the gradient is off by {result.relative_error:.1%}. "
    )
    return start + _explain_mismatch(call, args, kwargs, traits, result)


def _compare_with_dense(call: LossCall) -> tuple["_ComparisonResult", "_LossTraits"]:
    comparison, traits = _Comparison(call), _LossTraits.infer(call)
    result = comparison.run(call.arrays.batch)
    if traits.normalises and not traits.pairs_rows and result.is_finite and not result.agrees():
        tiled = comparison.run([_tile_first_shard(x, result.parts) for x in call.arrays.batch])
        # Summation order matters here, since many layers each divide by a small variance.
        result = dataclasses.replace(
            tiled, tolerance=max(result.tolerance, 0.03), untiled_error=result.relative_error
        )
    return result, traits


def _explain_mismatch(
    call: LossCall, args: Any, kwargs: Any, traits: "_LossTraits", result: "_ComparisonResult"
) -> str:
    for axis in range(max(x.ndim for x in call.arrays.batch)):
        with contextlib.suppress(Exception):  # this axis cannot be the batch axis
            if axis != call.loss.batch_axis:
                other = LossCall(dataclasses.replace(call.loss, batch_axis=axis), args, kwargs)
                other_result, other_traits = _compare_with_dense(other)
                # With the same rows on all workers, a wrong axis may agree too.
                if other_result.agrees() and not (traits.pairs_rows and other_traits.normalises):
                    return (
                        f"They agree if the batch is divided along its axis {axis}. If its rows lie there, as when time "
                        f"comes first, pass batch_axis={axis}. Otherwise the loss mixes its rows, of which a worker has "
                        "only a part."
                    )
    if traits.pairs_rows:
        return (
            "The loss compares rows with each other, as a contrastive loss does, but each worker has only its own rows. "
            "Give each row its own negatives, or accept the smaller groups and leave out this check. If time comes first in "
            "the batch, name the axis of the rows by batch_axis=."
        )
    if traits.is_sum or math.isclose(result.dense_loss, result.parts * result.loss, rel_tol=0.03):
        return (
            "The loss, or a term of it, is a sum over the rows or has a fixed divisor, such as the batch size of the "
            f"settings, but each call gets only 1/{result.parts} of the rows. Make it a mean over the rows that it gets: "
            "divide by len(x)."
        )
    if hasattr(call.loss.fn, "batch_weight"):
        return (
            "batch_weight must be the sum that every term of the loss divides by. If the terms have different divisors, "
            "leave it out, and divide outside of any scan or remat."
        )
    return (
        "The loss must be a mean of terms that each depend on one row. If it is a mean over masked targets, declare their "
        "number by loss_fn.batch_weight. If the rows lie along another axis, name it by batch_axis=. If rows are mixed or "
        "compared, or the loss is a function of sums over them, each worker does that with its own rows only."
    )


@dataclasses.dataclass(frozen=True)
class _ComparisonResult:
    """Holds both losses, and the norms of the dense gradient, of the mean's error and of a local gradient."""

    loss: float
    dense_loss: float
    norm: float
    error_norm: float
    local_norm: float
    wrong_aux: str | None
    tolerance: float
    parts: int
    untiled_error: float | None = None  # on the user's batch, if this result is for one with equal shards

    @property
    def relative_error(self) -> float:
        return self.error_norm / max(self.norm, 1e-30)

    @property
    def is_finite(self) -> bool:
        return math.isfinite(self.dense_loss + self.norm)

    def agrees(self) -> bool:
        # Terms may cancel, in the loss as in the mean of the gradients, but their rounding errors do not.
        same_loss = abs(self.loss - self.dense_loss) <= self.tolerance * (abs(self.dense_loss) + 0.01)
        return same_loss and self.error_norm <= self.tolerance * (self.norm + 0.1 * self.local_norm)


class _Comparison:
    """Computes the per-worker and the global gradient in one program, which is compiled once."""

    def __init__(self, call: LossCall):
        def compare(arrays: Arrays) -> Any:
            loss, aux, _, grads = differentiate_on_workers(call, arrays)
            self.parts = len(grads[0]) * call.loss.accumulate

            def global_loss(trained: list[Any]) -> Any:
                loss, aux, _ = call.run(arrays._replace(trained=trained))
                return loss, _aux_l1_norms(aux)

            (dense_loss, sizes), dense = _call_as_single_worker(
                jax.value_and_grad(global_loss, has_aux=True, allow_int=True), call, arrays.trained
            )
            pairs = [
                (g.astype(jnp.float32), x)
                for g, x in zip(grads, dense, strict=True)
                if x.dtype != jax.dtypes.float0
            ]
            norms = [[x, g.mean(0) - x, g / len(g) ** 0.5] for g, x in pairs]
            squares = [
                sum(jnp.sum(jnp.square(x.astype(jnp.float32))) for x in xs) for xs in zip(*norms, strict=True)
            ]
            return [loss, dense_loss, *map(jnp.sqrt, squares)], _aux_l1_norms(aux), sizes

        self._arrays = call.arrays
        closed, like = jax.make_jaxpr(compare, return_shape=True)(call.arrays)
        self._results = jax.tree.structure(like)
        self._types: set[Any] = set()
        closed = self._derandomize(closed, len(call.arrays.batch[0]) // self.parts)
        self._consts = closed.consts
        self._program = jax.jit(lambda consts, args: jax.core.eval_jaxpr(closed.jaxpr, consts, *args))

    def run(self, batch: list[Any]) -> _ComparisonResult:
        results = self._program(self._consts, jax.tree.leaves(self._arrays._replace(batch=batch)))
        numbers, ours, wanted = self._results.unflatten(map(float, results))
        wrong = (
            f"{name or 'itself'} is {ours[name]:.6g} and not {x:.6g}. It"
            for name, x in wanted.items()
            if self.parts > 1
            and x
            and any(math.isclose(ours[name], x * self.parts**n, rel_tol=1e-3) for n in (1, -1))
        )
        eps = max(float(jnp.finfo(x).eps) for x in self._types if jnp.issubdtype(x, jnp.floating))
        tolerance = min(max(FLOAT32_TOLERANCE, 4 * eps), 0.1)
        loss, dense_loss, norm, error, local_norm = numbers
        return _ComparisonResult(
            loss, dense_loss, norm, error, local_norm, next(wrong, None), tolerance, self.parts
        )

    def _derandomize(self, x: Any, rows: int) -> Any:
        """Replaces random draws in a jaxpr or an equation's parameter by fixed patterns, and records the dtypes in it."""
        if type(x) is tuple:
            return tuple(self._derandomize(y, rows) for y in x)
        if not isinstance(x, Jaxpr):
            return x.replace(jaxpr=self._derandomize(x.jaxpr, rows)) if isinstance(x, ClosedJaxpr) else x
        eqns = []
        for eqn in x.eqns:
            self._types |= {y.aval.dtype for y in eqn.outvars if hasattr(y.aval, "dtype")}
            if eqn.primitive.name in ("random_bits", "random_gamma"):
                with eqn.ctx.manager:
                    fixed = jax.make_jaxpr(
                        jax.jit(lambda like=eqn.outvars[0].aval: _periodic_pattern(like, rows))
                    )()
                eqns.append(fixed.eqns[0].replace(outvars=eqn.outvars))
            else:
                eqns.append(
                    eqn.replace(params={k: self._derandomize(y, rows) for k, y in eqn.params.items()})
                )
        return x.replace(eqns=eqns)


def _call_as_single_worker(fn: Callable[[Any], Any], call: LossCall, argument: Any) -> Any:
    """Calls `fn(argument)`, binding the worker axes with size 1 if the loss function uses collectives over them."""
    try:
        return fn(argument)
    except NameError:
        run: Any = functools.partial(fn, argument)
        for axis in call.loss.axes:
            run = jax.vmap(run, axis_name=axis, axis_size=1)
        return jax.tree.map(lambda x: x.reshape(x.shape[len(call.loss.axes) :]), run())


def _periodic_pattern(like: PyTree, rows: int) -> jax.Array:
    """Returns evenly spread stand-ins for random numbers, which repeat with the local batch size along each axis."""
    fraction = jnp.full(like.shape, 0.01, jnp.float32)
    for axis, length in enumerate(like.shape):
        period = math.gcd(length, rows)
        fraction += lax.broadcasted_iota(jnp.int32, like.shape, axis) % period / period
    scale = 1.0 if jnp.issubdtype(like.dtype, jnp.floating) else 2.0 ** (8 * like.dtype.itemsize)
    return (fraction % 1 * scale).astype(like.dtype)


def _aux_l1_norms(aux: PyTree) -> dict[str, jax.Array]:
    """Returns the L1 norm of each floating-point auxiliary array, by its path."""
    leaves = [(path, x) for path, x in jax.tree.leaves_with_path(aux) if isinstance(x, jax.Array)]
    return {
        jax.tree_util.keystr(p): jnp.abs(x).sum() for p, x in leaves if jnp.issubdtype(x.dtype, jnp.floating)
    }


def _tile_first_shard(x: Any, parts: int) -> jax.Array:
    """Returns a batch in which every one of the `parts` shards is a copy of the first."""
    index = np.arange(len(x)) % (len(x) // parts)
    if isinstance(x, np.ndarray):
        return x[index]  # type: ignore[return-value]
    return x.at[index].get(out_sharding=typed_spec(x) if any(typed_spec(x)) else None)


@dataclasses.dataclass(frozen=True)
class _LossTraits:
    """Describes how a loss couples its examples, as inferred from traces at two batch sizes."""

    is_sum: bool = False  # the loss grows with the rows
    pairs_rows: bool = False  # an array grows with their square
    normalises: bool = False  # a statistic over the batch is subtracted from each row
    shares_rng: bool = False  # per-row random numbers come from a key that is the same on all workers

    @classmethod
    def infer(cls, call: LossCall) -> "_LossTraits":
        traces: list[LossTrace] = []

        def trace(arrays: Arrays) -> None:
            traces.append(LossTrace(call, arrays))
            traces[0].doubled_flow  # noqa: B018  # inside the trace, where no rows are copied

        jax.eval_shape(lambda arrays: _call_as_single_worker(trace, call, arrays), call.arrays)
        flow, doubled, loss = traces[0].flow, traces[0].doubled_flow, len(traces[0].like[0])
        if doubled is None:
            return cls()
        is_sum = doubled.results[loss].size - flow.results[loss].size > 1e-6
        if [op.eqn.primitive for op in flow.operations] != [op.eqn.primitive for op in doubled.operations]:
            return cls(is_sum)

        def growth(op: Operation, other: Operation, side: str) -> float:
            sizes = [sum(getattr(x.aval, "size", 0) for x in getattr(y.eqn, side)[:1]) for y in (op, other)]
            return sizes[1] / sizes[0] if sizes[0] else 1

        needed = {flow.results[loss].producer}  # by the loss, and not only by what is logged
        for i, op in reversed(list(enumerate(flow.operations))):
            needed |= {x.producer for x in op.inputs if i in needed}
        summed: set[int | None] = set()  # the operations whose results follow from a sum over the rows
        pairs_rows = normalises = draws_alike = False
        for i, (op, other) in enumerate(zip(flow.operations, doubled.operations, strict=True)):
            name, grown = op.eqn.primitive.name, growth(op, other, "outvars")
            follows = any(x.producer in summed for x in op.inputs)
            if follows or (
                summed_axes(op.eqn) and growth(op, other, "invars") > grown == 1 and op.inputs[0].sources
            ):
                summed.add(i)
            pairs_rows |= grown > 3 and i in needed
            normalises |= follows and grown > 1 and i in needed and name in ("add", "sub")
            draws_alike |= (
                name == "random_bits" and grown > 1 and not op.inputs[0].sources & (LOCAL_KEY | BATCH)
            )
        return cls(is_sum, pairs_rows, normalises, draws_alike)
