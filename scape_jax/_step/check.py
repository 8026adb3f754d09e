"""`value_and_grad(...).check`: the workers' mean loss and gradient against `jax.value_and_grad`, and why they differ.

Two differences are no mistake. Each worker draws other random numbers, so both sides draw from a fixed pattern that repeats
with a worker's rows. Each worker normalises by the statistics of its own rows, so a model that does is compared on a batch
in which all workers have the same rows.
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

from pallas_kernels.workers._mesh.user_mesh import mesh_with, typed_spec
from scape_jax._step.call import Arrays, Call, Loss
from scape_jax._step.flow import BATCH, OWN_KEY, Operation, summed_axes
from scape_jax._step.on_workers import on_workers
from scape_jax._step.traced import Trace


def check(loss: Loss, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
    """See `value_and_grad`."""
    call = Call(loss, args, kwargs)
    if any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(call.arrays)):
        raise ValueError(
            "check needs numbers, got the tracers of jit or pmap. Call it once, before the loop. If the loss function "
            "exists only inside a jitted step, call that once under `with jax.disable_jit():`, and then take the check out."
        )
    with contextlib.ExitStack() as context:
        context.enter_context(jax.disable_jit(False))
        context.enter_context(jax.default_matmul_precision("highest"))
        if mesh_with((), call.arrays) is None and len(loss.axes) == 1:  # the workers that pmap will have
            context.enter_context(jax.set_mesh(jax.sharding.Mesh(jax.devices(), loss.axes)))
        if problem := _problem(call, args, kwargs):
            raise ValueError(problem)


def _problem(call: Call, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str | None:
    found, shown = _compared(call)
    if not found.is_finite:
        return "the loss or its gradient is not finite on this batch, also by jax.value_and_grad. Check with another one."
    if shown.draws_alike and found.parts > 1:
        return (
            "all workers draw the same random numbers for their rows, since the key is made inside the loss function, or is "
            "not recognised as one. Make it outside, by jax.random.key and fold_in, and pass it in or close over it."
        )
    if found.agrees():
        return found.wrong_aux and (
            f"the auxiliary value {found.wrong_aux} is a sum that was taken for a mean, or the other way round. Return it "
            "with a value for each row, and reduce that outside of the loss function."
        )
    start = (
        f"the workers' mean is not what jax.value_and_grad gives for the whole batch: the loss is {found.loss:.6g} and not "
        f"{found.wanted:.6g}, and the gradient is off by {found.off / max(found.norm, 1e-30):.1%}. "
    )
    return start + _cause(call, args, kwargs, shown, found)


def _compared(call: Call) -> tuple["_Found", "_Shown"]:
    comparison, shown = _Comparison(call), _Shown.of(call)
    found = comparison.on(call.arrays.batch)
    if shown.normalises and not shown.pairs_rows and found.is_finite and not found.agrees():
        found = comparison.on([_repeated(x, found.parts) for x in call.arrays.batch])
        # Sums in another order, through many layers that each divide by a small variance.
        found = dataclasses.replace(found, tolerance=max(found.tolerance, 0.03))
    return found, shown


def _cause(call: Call, args: Any, kwargs: Any, shown: "_Shown", found: "_Found") -> str:
    for axis in range(max(x.ndim for x in call.arrays.batch)):
        with contextlib.suppress(Exception):  # the rows cannot lie there
            if axis != call.loss.batch_axis:
                other = Call(dataclasses.replace(call.loss, batch_axis=axis), args, kwargs)
                there, of_axis = _compared(other)
                # With the same rows on all workers, a wrong axis may agree too.
                if there.agrees() and not (shown.pairs_rows and of_axis.normalises):
                    return (
                        f"They agree if the batch is divided along its axis {axis}. If its rows lie there, as when time "
                        f"comes first, pass batch_axis={axis}. Otherwise the loss mixes its rows, of which a worker has "
                        "only a part."
                    )
    if shown.pairs_rows:
        return (
            "The loss compares rows with each other, as a contrastive loss does, but each worker has only its own rows. "
            "Give each row its own negatives, or accept the smaller groups and leave out this check. If time comes first in "
            "the batch, name the axis of the rows by batch_axis=."
        )
    if shown.is_sum or math.isclose(found.wanted, found.parts * found.loss, rel_tol=0.03):
        return (
            "The loss, or a term of it, is a sum over the rows or has a fixed divisor, such as the batch size of the "
            f"settings, but each call gets only 1/{found.parts} of the rows. Make it a mean over the rows that it gets: "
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
class _Found:
    """Both losses; the norms of the gradient, of the error in the workers' mean, and of a worker's gradient."""

    loss: float
    wanted: float
    norm: float
    off: float
    of_worker: float
    wrong_aux: str | None
    tolerance: float
    parts: int

    @property
    def is_finite(self) -> bool:
        return math.isfinite(self.wanted + self.norm)

    def agrees(self) -> bool:
        # Terms may cancel, in the loss as in the mean of the gradients, but their rounding errors do not.
        same_loss = abs(self.loss - self.wanted) <= self.tolerance * (abs(self.wanted) + 0.01)
        return same_loss and self.off <= self.tolerance * (self.norm + 0.1 * self.of_worker)


class _Comparison:
    """Both sides in one program, which is compiled once."""

    def __init__(self, call: Call):
        def both(arrays: Arrays) -> Any:
            loss, aux, _, grads = on_workers(call, arrays)
            self.parts = len(grads[0]) * call.loss.accumulate

            def whole(trained: list[Any]) -> Any:
                loss, aux, _ = call.run(arrays._replace(trained=trained))
                return loss, _sizes(aux)

            (wanted, sizes), dense = _alone(
                jax.value_and_grad(whole, has_aux=True, allow_int=True), call, arrays.trained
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
            return [loss, wanted, *map(jnp.sqrt, squares)], _sizes(aux), sizes

        self._arrays = call.arrays
        closed, like = jax.make_jaxpr(both, return_shape=True)(call.arrays)
        self._results = jax.tree.structure(like)
        self._types: set[Any] = set()
        closed = self._without_chance(closed, len(call.arrays.batch[0]) // self.parts)
        self._consts = closed.consts
        self._program = jax.jit(lambda consts, args: jax.core.eval_jaxpr(closed.jaxpr, consts, *args))

    def on(self, batch: list[Any]) -> _Found:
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
        return _Found(*numbers, next(wrong, None), min(max(1e-3, 4 * eps), 0.1), self.parts)  # type: ignore[call-arg]

    def _without_chance(self, x: Any, rows: int) -> Any:
        """A jaxpr, or any parameter of an operation, with patterns in place of random numbers. Notes the types in it."""
        if type(x) is tuple:
            return tuple(self._without_chance(y, rows) for y in x)
        if not isinstance(x, Jaxpr):
            return x.replace(jaxpr=self._without_chance(x.jaxpr, rows)) if isinstance(x, ClosedJaxpr) else x
        eqns = []
        for eqn in x.eqns:
            self._types |= {y.aval.dtype for y in eqn.outvars if hasattr(y.aval, "dtype")}
            if eqn.primitive.name in ("random_bits", "random_gamma"):
                with eqn.ctx.manager:
                    fixed = jax.make_jaxpr(jax.jit(lambda like=eqn.outvars[0].aval: _pattern(like, rows)))()
                eqns.append(fixed.eqns[0].replace(outvars=eqn.outvars))
            else:
                eqns.append(
                    eqn.replace(params={k: self._without_chance(y, rows) for k, y in eqn.params.items()})
                )
        return x.replace(eqns=eqns)


def _alone(fn: Callable[[Any], Any], call: Call, argument: Any) -> Any:
    """`fn(argument)`; as the only worker if the loss function uses collectives over the workers, as under pmap."""
    try:
        return fn(argument)
    except NameError:
        run: Any = functools.partial(fn, argument)
        for axis in call.loss.axes:
            run = jax.vmap(run, axis_name=axis, axis_size=1)
        return jax.tree.map(lambda x: x.reshape(x.shape[len(call.loss.axes) :]), run())


def _pattern(like: Any, rows: int) -> jax.Array:
    """Numbers that are spread evenly, and repeat along each axis that may hold the rows as often as these do."""
    fraction = jnp.full(like.shape, 0.01, jnp.float32)
    for axis, length in enumerate(like.shape):
        period = math.gcd(length, rows)
        fraction += lax.broadcasted_iota(jnp.int32, like.shape, axis) % period / period
    scale = 1.0 if jnp.issubdtype(like.dtype, jnp.floating) else 2.0 ** (8 * like.dtype.itemsize)
    return (fraction % 1 * scale).astype(like.dtype)


def _sizes(aux: Any) -> dict[str, jax.Array]:
    """The sum of the magnitudes of each auxiliary array."""
    leaves = [(path, x) for path, x in jax.tree.leaves_with_path(aux) if isinstance(x, jax.Array)]
    return {
        jax.tree_util.keystr(p): jnp.abs(x).sum() for p, x in leaves if jnp.issubdtype(x.dtype, jnp.floating)
    }


def _repeated(x: Any, parts: int) -> jax.Array:
    """The rows of the first part, for each of them."""
    index = np.arange(len(x)) % (len(x) // parts)
    if isinstance(x, np.ndarray):
        return x[index]  # type: ignore[return-value]
    return x.at[index].get(out_sharding=typed_spec(x) if any(typed_spec(x)) else None)


@dataclasses.dataclass(frozen=True)
class _Shown:
    """What the traces of the whole batch, and of twice its rows, show of the loss function; nothing if they are unlike."""

    is_sum: bool = False  # the loss grows with the rows
    pairs_rows: bool = False  # an array grows with their square
    normalises: bool = False  # what is summed over the rows is taken off each
    draws_alike: bool = False  # numbers for each row come from a key that all workers have

    @classmethod
    def of(cls, call: Call) -> "_Shown":
        traces: list[Trace] = []

        def trace(arrays: Arrays) -> None:
            traces.append(Trace(call, arrays))
            traces[0].flow_of_twice  # noqa: B018  # inside the trace, where no rows are copied

        jax.eval_shape(lambda arrays: _alone(trace, call, arrays), call.arrays)
        flow, twice, loss = traces[0].flow, traces[0].flow_of_twice, len(traces[0].like[0])
        if twice is None:
            return cls()
        is_sum = twice.results[loss].size - flow.results[loss].size > 1e-6
        if [op.eqn.primitive for op in flow.operations] != [op.eqn.primitive for op in twice.operations]:
            return cls(is_sum)

        def growth(op: Operation, other: Operation, side: str) -> float:
            sizes = [sum(getattr(x.aval, "size", 0) for x in getattr(y.eqn, side)[:1]) for y in (op, other)]
            return sizes[1] / sizes[0] if sizes[0] else 1

        needed = {flow.results[loss].step}  # by the loss, and not only by what is logged
        for i, op in reversed(list(enumerate(flow.operations))):
            needed |= {x.step for x in op.inputs if i in needed}
        summed: set[int | None] = set()  # the operations whose results follow from a sum over the rows
        pairs_rows = normalises = draws_alike = False
        for i, (op, other) in enumerate(zip(flow.operations, twice.operations, strict=True)):
            name, grown = op.eqn.primitive.name, growth(op, other, "outvars")
            follows = any(x.step in summed for x in op.inputs)
            if follows or (
                summed_axes(op.eqn) and growth(op, other, "invars") > grown == 1 and op.inputs[0].sources
            ):
                summed.add(i)
            pairs_rows |= grown > 3 and i in needed
            normalises |= follows and grown > 1 and i in needed and name in ("add", "sub")
            draws_alike |= (
                name == "random_bits" and grown > 1 and not op.inputs[0].sources & (OWN_KEY | BATCH)
            )
        return cls(is_sum, pairs_rows, normalises, draws_alike)
