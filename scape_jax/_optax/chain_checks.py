"""Refuses the chains around an exchange that are known to train wrongly, by following their gradients and updates.

The exchange is the transformation that communicates the workers' gradients. `trace_readers(x)` gives functions that return
the equations traced so far, first those of the trace of `x`. `attach_check` puts an object into the trace by an identity
operation, and `check_of` reads it from that equation.
"""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.extend.core import JaxprEqn, Var

from _scape_common._compat import trace_readers, tracer_variable, warn
from _scape_common.adapters.flatten import find_nodes
from _scape_common.mesh.axis import AxisName
from _scape_common.trace_hook import attach_check, check_of
from _scape_common.typing import Grads, OptState, Params, PyTree
from _scape_common.update_signs import refuse_if_reversed
from scape_jax import _compat
from scape_jax._optax.diagnostics import CHAIN_ORDER_ADVICE, EXCHANGE_FIRST_ADVICE
from scape_jax._optax.gradient_flow import GradientFlow, computes_gradients, contains, shape_of
from scape_jax._optax.per_worker_gradient import is_per_worker_gradient, was_changed_outside_jit

_REVERSED = (
    "the transformations after this optimizer reverse its updates, so the loss would rise. It is a whole optimizer, with "
    "its own learning rate: leave out the second optimizer, and add its updates to the parameters. To keep the second one "
    "instead, chain scape_jax.compress(axis_name) before it."
)
_COMPRESS_ADVICE = f"{CHAIN_ORDER_ADVICE} For lines of your own: {EXCHANGE_FIRST_ADVICE}"
_OPTIMIZER_ADVICE = (
    f"{CHAIN_ORDER_ADVICE} scape and onebit skip steps that are not finite themselves, and take the limit of "
    "clip_by_global_norm as clip_norm=."
)


def is_traced(tree: PyTree) -> bool:
    return any(isinstance(x, jax.core.Tracer) for x in jax.tree.leaves(tree))


@dataclasses.dataclass(frozen=True)
class Exchanged:
    """Marks an exchange's results in a trace. It `is_part` if it skips steps by some gradients, as in optax.partition."""

    returns_mean: bool
    is_part: bool

    def report(self, used: tuple[int, ...]) -> None:
        """Has nothing to check."""


def mark_exchange(grads: Grads, results: Grads, returns_mean: bool, skips_alone: bool) -> Any:
    """Marks an exchange's results in the trace for later checks, and warns if it is the second in an `optax.partition`.

    Args:
      returns_mean: the results are the mean gradient, as those of `compress`, and not an optimizer's updates.
      skips_alone: it decides from its own gradients whether to skip the step.
    """
    leaves = jax.tree.leaves(results)
    if not leaves or not (readers := trace_readers(leaves[0])):
        return results
    is_in_partition = bool(find_nodes(grads, lambda x: isinstance(x, optax.MaskedNode)))
    mark = Exchanged(returns_mean, is_part=is_in_partition and skips_alone and not returns_mean)
    equations_so_far = readers[0]
    if mark.is_part and mark in map(check_of, equations_so_far()):
        warn(
            "each optimizer in this optax.partition clips by its own norm and decides alone whether to skip a step, so "
            "a NaN in one part's gradient does not stop the others. To give some parameters another learning rate, "
            "scale their updates: optax.chain(scape_jax.scape(...), optax.masked(optax.scale(factor), mask)). With "
            "different methods, scape_jax.make_train_step skips a step for all parts together."
        )
    return attach_check(results, mark)


def check_before_exchange(
    grads: Grads, params: Params, axis_name: AxisName, returns_mean: bool, *, is_local: bool
) -> None:
    """Raises ValueError if local (per-worker) gradients went through a non-linear operation before the exchange.

    Warns if `compress` has averaged them already.
    """
    leaves, advice = jax.tree.leaves(grads), _COMPRESS_ADVICE if returns_mean else _OPTIMIZER_ADVICE
    if not leaves or not (readers := trace_readers(leaves[0])):
        if is_local and not is_traced(leaves) and find_nodes(grads, was_changed_outside_jit):
            raise ValueError(
                "per-worker gradients were changed before the exchange, which is right only if the change is elementwise "
                f"and linear. Put the step under jax.jit, where that can be checked. {advice}"
            )
        return
    inputs, equations_so_far = set(filter(None, map(tracer_variable, leaves))), readers[0]()
    sources, between, earlier_exchanges = _trace_back(equations_so_far, inputs)
    if any(exchange.returns_mean for exchange in earlier_exchanges):
        warn(
            f"an optimizer with axis_name={axis_name!r} comes after scape_jax.compress and exchanges the gradients "
            "a second time, so compressing them saves nothing. Build it without axis_name."
        )
    if not is_local:
        return
    # The loss, the parameters and the gradients of single examples may come from the same places.
    shapes, known = set(map(shape_of, inputs)) - {()}, set(map(tracer_variable, jax.tree.leaves(params)))
    sources = {x for x in sources if shape_of(x) in shapes and x not in known}
    has_worker_axis = bool(find_nodes(grads, is_per_worker_gradient))
    flow = GradientFlow(sources, has_worker_axis, constants={}, is_quantized=False)
    for eqn in between:
        flow.visit(eqn, caller=eqn)
    # A test for overflow is right only if the step combines the verdicts of all workers.
    if misuses := flow.misuses + ([] if flow.combines_flags else flow.finite_checks):
        raise ValueError(
            f"{_compat.user_line(misuses[0]) or 'a transformation'} uses gradients that have not been averaged. It comes "
            f"before the exchange, and so acts on one worker's gradient and not on the mean. {advice}"
        )


def _trace_back(eqns: list[JaxprEqn], inputs: set[Var]) -> tuple[set[Var], list[JaxprEqn], list[Exchanged]]:
    """Returns the fresh gradients from which `inputs` come, the equations on that way, and the exchanges that end it."""
    needed, sources, between, marks = set(inputs), set[Var](), list[JaxprEqn](), list[Exchanged]()
    for eqn in reversed(eqns):
        if needed.isdisjoint(eqn.outvars):
            continue
        if isinstance(mark := check_of(eqn), Exchanged):
            marks.append(mark)
        elif check_of(eqn) is None and (_compat.is_ours(eqn) or contains(eqn, computes_gradients)):
            sources.update(eqn.outvars)
        else:
            between.append(eqn)
            needed.update(x for x in eqn.invars if isinstance(x, Var))
    return sources, between[::-1], marks


class _LastUpdate(NamedTuple):
    """Holds what the next call needs to see whether one parameter has followed its update."""

    state_leaf: Any  # of the returned state, by which the next call is known to be the same run's
    position: int  # of the parameter among the leaves
    weights: jax.Array  # before the update
    signs: jax.Array  # of the update


class DescentCheck:
    """Refuses a step that reverses the updates of a whole optimizer, as any second optimizer does.

    Outside of jit there is no trace, so the next call compares one parameter's change with its update.
    """

    def __init__(self) -> None:
        self._last: _LastUpdate | None = None
        self._has_passed = False

    def __call__(
        self, updates: Grads, grads: Grads, params: Params, state: OptState, new_state: OptState
    ) -> Any:
        """Returns the updates, which lowering or the next call will check."""
        directions, weights = jax.tree.leaves(updates), jax.tree.leaves(params)
        if is_traced(directions):
            return refuse_if_reversed(updates, grads, params, _REVERSED)
        if self._has_passed or not weights or len(weights) != len(directions):
            return updates
        # Outside jit, the next call shows whether the largest parameter has moved along the last update or against it.
        if self._last and self._last.state_leaf is jax.tree.leaves(state)[0]:
            along = (weights[self._last.position] - self._last.weights) * self._last.signs
            if along.sum() < -0.9 * abs(along).sum():  # Over 95% of the movement went against the update.
                raise ValueError(_REVERSED)
            self._has_passed = bool(along.any())  # a warm-up begins at a rate of 0
        i = max(range(len(weights)), key=lambda i: jnp.size(weights[i]))
        last = _LastUpdate(jax.tree.leaves(new_state)[0], i, jnp.copy(weights[i]), jnp.sign(directions[i]))
        self._last = None if self._has_passed else last
        return updates
