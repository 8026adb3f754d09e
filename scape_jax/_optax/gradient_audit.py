"""Refuses a user's step that takes per-worker gradients for their mean, and warns if `compress` sends frozen parameters.

Both can depend on lines after the exchange, so the finished trace is inspected.
"""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Var

from _scape_common._compat import trace_readers, tracer_variable
from _scape_common.arrays.trees import named_leaves
from _scape_common.trace_hook import attach_check, check_of
from _scape_common.typing import Grads
from scape_jax import _compat
from scape_jax._core.flax_boxes import OVERWRITTEN
from scape_jax._optax.diagnostics import EXCHANGE_FIRST_ADVICE
from scape_jax._optax.gradient_flow import GradientFlow, Kind, computes_gradients, contains, shape_of
from scape_jax._optax.per_worker_gradient import SCOPE

MAX_FROZEN_SHARE = 0.1  # of the entries; less is not worth a warning
_OPTIMIZER_ADVICE = (
    "The optimizer clips by its clip_norm=, skips steps that are not finite, and has the norm in its new state: "
    "`optax.tree.get(opt_state, 'grad_norm')`. To work with the mean gradient, use scape_jax.compress."
)


def _is_exchange(eqn: JaxprEqn) -> bool:
    return contains(eqn, lambda inner: check_of(inner) is not None)


def _describe_misuse(flow: GradientFlow) -> str | None:
    """Returns an error message for the user's first line that treats a per-worker gradient as the mean, or None."""
    checks = [] if flow.combines_flags else flow.finite_checks
    lines = [line for eqn in flow.misuses + checks if (line := _compat.user_line(eqn))]
    if not lines:
        return None
    message = (
        f"{lines[0]} uses gradients that have not been averaged. They are per-worker gradients, so a norm, clipping, a "
        "check for non-finite values, a mask or an index does not mean what it did in the dense step. "
    )
    message += EXCHANGE_FIRST_ADVICE if flow.is_quantized else _OPTIMIZER_ADVICE
    if checks and not flow.has_worker_axis:
        message += (
            " For a built-in check, as in DynamicScale, add `is_finite = jax.lax.pmin(is_finite, axis_name)`."
        )
    return message


@dataclasses.dataclass(eq=False)
class _Audit:
    """Holds what is needed to inspect a step once it has been traced.

    Attributes:
      sizes: the name and the number of entries of each gradient leaf.
      inputs: the variables of these leaves, as the exchange got them.
      readers: return the equations of the exchange's trace and of those around it, as far as they are available.
      is_per_worker: whether the leaves have a worker axis, which also identifies them among a jit's arguments.
      constants: the NumPy arrays among the constants of the exchange's trace.
      returns_mean: whether the exchange is `compress`, and not a whole optimizer.
    """

    sizes: list[tuple[str, int]]
    inputs: list[Any]
    readers: list[Callable[[], list[JaxprEqn]]]
    is_per_worker: bool
    constants: dict[Var, np.ndarray]
    returns_mean: bool
    error: str | None = None

    def __repr__(self) -> str:
        return "audit"

    def find_sources(self, eqns: list[JaxprEqn]) -> set[Var]:
        """Returns the unmodified gradients in a trace from which the exchange's inputs were computed."""
        inputs = {x for x in self.inputs if isinstance(x, Var)}
        pending, sources = set(inputs), set()
        for eqn in reversed(eqns):
            needed_results = pending.intersection(eqn.outvars)
            pending -= needed_results
            if _is_exchange(eqn):
                # The exchange may be inside a jit or a cond, and its gradients outside.
                if eqn.primitive.name in ("jit", "cond") and contains(eqn, lambda x: check_of(x) is self):
                    pending.update(x for x in eqn.invars if isinstance(x, Var))
            elif needed_results and contains(eqn, computes_gradients):
                sources |= needed_results
            elif needed_results:
                pending.update(x for x in eqn.invars if isinstance(x, Var))
        if self.is_per_worker and not sources and self in map(check_of, eqns):
            sources = pending  # the gradients are arguments of this trace
        # The loss and the auxiliary values come from the same call.
        shapes = set(map(shape_of, inputs)) - {()}
        return {x for x in sources if shape_of(x) in shapes}

    def follow_gradients(self, eqns: list[JaxprEqn]) -> GradientFlow:
        """Classifies a trace's values from the gradients on, skipping the exchange and our own transformations."""
        flow = GradientFlow(self.find_sources(eqns), self.is_per_worker, self.constants, self.returns_mean)
        for eqn in eqns if flow.sources else ():
            if SCOPE not in str(eqn.source_info.name_stack) and not _is_exchange(eqn):
                flow.visit(eqn, caller=eqn)
        return flow

    def report(self, used: tuple[int, ...]) -> None:
        """Raises or warns, given the indices of the mean's leaves that the step uses."""
        flows = [self.follow_gradients(read_equations()) for read_equations in self.readers]
        self.readers = []  # the jaxpr outlives the traces, and must not keep their tracers alive
        self.error = next(filter(None, map(_describe_misuse, flows)), self.error)
        if self.error:
            raise ValueError(self.error)
        trained = {i for i in used if all(flow.kind(self.inputs[i]) is not Kind.ZERO for flow in flows)}
        frozen = {name: size for i, (name, size) in enumerate(self.sizes) if i not in trained}
        fraction = sum(frozen.values()) / max(sum(size for _, size in self.sizes), 1)
        if self.returns_mean and trained and fraction > MAX_FROZEN_SHARE:
            _compat.warn(
                f"{fraction:.0%} of the entries that scape_jax.compress sends belong to frozen parameters, such as "
                f"{max(frozen, key=frozen.__getitem__)!r}, whose gradient is unused or always zero. To save their traffic "
                'and residual, write optax.partition({"train": tx, "frozen": optax.set_to_zero()}, labels), with compress '
                "inside tx. If you call compress separately, wrap both it and the optimizer in this way."
            )


def audit_exchange(
    inputs: Sequence[jax.Array], mean: Grads, is_per_worker: bool, returns_mean: bool
) -> Grads:
    """Tags the result of exchanging the gradient leaves `inputs`, so that lowering finds mistakes in the step."""
    leaves = jax.tree.leaves(mean)
    if not leaves or not isinstance(leaves[0], jax.core.Tracer):
        return mean
    # Otherwise jax.grad has summed the gradients, which has its own warning.
    is_unreduced = is_per_worker or jax.sharding.get_abstract_mesh().manual_axes or _compat.is_in_pmap()
    audit = _Audit(
        sizes=[(name, 0 if name.startswith(OVERWRITTEN) else x.size) for name, x in named_leaves(mean)],
        inputs=[tracer_variable(x) for x in inputs],
        readers=trace_readers(leaves[0]) if is_unreduced else [],
        is_per_worker=is_per_worker,
        constants={k: x for k, x in _compat.trace_constants(leaves[0]).items() if isinstance(x, np.ndarray)},
        returns_mean=returns_mean,
    )
    return attach_check(mean, audit)
