"""Warns if a user's step reads per-worker gradients that `compress` has yet to average, or sends frozen parameters.

Both can depend on lines after the exchange, which have not been traced when it runs. So the mean gradient passes through an
identity primitive. Dead-code elimination records which of its results are unused, and its lowering inspects the full trace.
"""

import dataclasses
import enum
import itertools
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax.extend.core import JaxprEqn, Literal, Primitive, Var, jaxprs_in_params
from jax.interpreters import ad, batching, mlir, partial_eval

from _scape_common.arrays.trees import named_leaves
from _scape_common.typing import Grads
from scape_jax import _compat
from scape_jax._optax.diagnostics import EXCHANGE_FIRST_ADVICE
from scape_jax._optax.per_worker_gradient import SOURCE

SCOPE = "scape_jax"  # the named scope of our transformations, which may read per-worker gradients
MAX_FROZEN_SHARE = 0.1  # of the entries; less is not worth a warning

_UNARY_LINEAR = {
    "convert_element_type", "copy", "name", "neg", "pvary", "reshard", "sharding_constraint", "stop_gradient",
}  # fmt: skip


class _Kind(enum.Enum):
    """Classifies a traced value. A GRADIENT is per-worker, and its mean is what the dense step would have had."""

    GRADIENT = enum.auto()
    ZERO = enum.auto()
    OTHER = enum.auto()


def _commutes_with_mean(primitive: str, operands: list[_Kind]) -> bool:
    """Returns whether an operation on gradients is elementwise and linear, so that it may precede their average."""
    if primitive == "mul":
        return operands.count(_Kind.GRADIENT) == 1
    if primitive == "div":
        return operands[1] is not _Kind.GRADIENT
    if primitive in ("add", "add_any", "sub", "select_n"):
        return _Kind.OTHER not in operands[primitive == "select_n" :]
    return primitive in _UNARY_LINEAR


def _gives_zero(primitive: str, operands: list[_Kind]) -> bool:
    if primitive == "mul":
        return _Kind.ZERO in operands
    return primitive in (*_UNARY_LINEAR, "broadcast_in_dim", "reshape", "div") and operands[0] is _Kind.ZERO


class _GradientFlow:
    """Follows gradients and zeros through a trace, and records the operations that misread a per-worker gradient."""

    def __init__(self, sources: set[Var]):
        self.sources = sources
        self.kinds = dict.fromkeys(sources, _Kind.GRADIENT)
        self.misuses: list[JaxprEqn] = []

    def kind(self, atom: Var | Literal) -> _Kind:
        if isinstance(atom, Literal):
            return _Kind.OTHER if np.any(atom.val) else _Kind.ZERO
        return self.kinds.get(atom, _Kind.OTHER)

    def visit(self, eqn: JaxprEqn, caller: JaxprEqn) -> None:
        """Classifies an equation's results. `caller` is the outermost equation around it, which has the user's line."""
        name, operands = eqn.primitive.name, [self.kind(x) for x in eqn.invars]
        results = [_Kind.OTHER] * len(eqn.outvars)
        if name in ("jit", "shard_map"):
            (body,) = jaxprs_in_params(eqn.params)
            self.kinds.update(zip(body.invars, operands, strict=True))
            for inner in body.eqns:
                self.visit(inner, caller)
            results = [self.kind(x) for x in body.outvars]
        elif _gives_zero(name, operands):
            results = [_Kind.ZERO]
        elif _Kind.GRADIENT in operands and _commutes_with_mean(name, operands):
            results = [_Kind.GRADIENT]
        # A pmean that was kept has its own warning, and its result may be read.
        elif _Kind.GRADIENT in operands and not name.startswith("psum") and not _is_backward_pass(caller):
            self.misuses.append(caller)
        for var, kind in zip(eqn.outvars, results, strict=True):
            self.kinds[var] = _Kind.GRADIENT if var in self.sources and kind is _Kind.OTHER else kind


def _is_backward_pass(eqn: JaxprEqn) -> bool:
    return "transpose(" in str(eqn.source_info.name_stack)


@dataclasses.dataclass(eq=False)
class _Audit:
    """Holds what is needed to inspect a step once it has been traced.

    Attributes:
      sizes: the name and the number of entries of each gradient leaf.
      inputs: the variables of these leaves, as the exchange got them.
      read_trace: returns the equations of the trace, or is None if they are not available.
      is_per_worker: whether the leaves have a worker axis, which also identifies them among a jit's arguments.
      in_pmap: whether any backward pass gives per-worker gradients. Elsewhere only `value_and_grad` is known to.
    """

    sizes: list[tuple[str, int]]
    inputs: list[Any]
    read_trace: Callable[[], list[JaxprEqn]] | None
    is_per_worker: bool
    in_pmap: bool

    def __repr__(self) -> str:
        return "audit"

    def find_sources(self, eqns: list[JaxprEqn]) -> set[Var]:
        """Returns the unmodified gradients from which the exchange's inputs were computed."""
        pending, sources = {x for x in self.inputs if isinstance(x, Var)}, set()
        for eqn in reversed(eqns):
            if results := pending.intersection(eqn.outvars):
                pending -= results
                if eqn.params.get("name") == SOURCE or (self.in_pmap and _is_backward_pass(eqn)):
                    sources |= results
                else:
                    pending.update(x for x in eqn.invars if isinstance(x, Var))
        if self.is_per_worker and not sources:
            sources = pending
        # The loss and the auxiliary values come from the same call.
        shapes = {x.aval.shape for x in self.inputs if isinstance(x, Var)}  # type: ignore[attr-defined]
        return {x for x in sources if getattr(x.aval, "shape", None) in shapes}

    def report(self, used: tuple[int, ...]) -> None:
        """Emits the warnings, given the indices of the mean's leaves that the step uses."""
        eqns = self.read_trace() if self.read_trace else []
        self.read_trace = None  # the jaxpr outlives the trace, and must not keep its tracers alive
        flow = _GradientFlow(self.find_sources(eqns))
        for eqn in eqns if flow.sources else ():
            if SCOPE not in str(eqn.source_info.name_stack):
                flow.visit(eqn, eqn)
        if flow.misuses:
            _compat.warn(
                f"{_compat.user_line(flow.misuses[0])} uses gradients that scape_jax.compress has not averaged. They are "
                "per-worker gradients, so a norm, clipping, a check for non-finite values or an index does not mean what "
                f"it did in the dense step. {EXCHANGE_FIRST_ADVICE}"
            )
        trained = {i for i in used if flow.kind(self.inputs[i]) is not _Kind.ZERO}
        frozen = {name: size for i, (name, size) in enumerate(self.sizes) if i not in trained}
        share = sum(frozen.values()) / max(sum(size for _, size in self.sizes), 1)
        if trained and share > MAX_FROZEN_SHARE:
            _compat.warn(
                f"{share:.0%} of the entries that scape_jax.compress sends belong to frozen parameters, such as "
                f"{max(frozen, key=frozen.__getitem__)!r}, whose gradient is unused or always zero. To save their traffic "
                'and residual, write optax.partition({"train": tx, "frozen": optax.set_to_zero()}, labels), with compress '
                "inside tx."
            )


def audit_exchange(inputs: Sequence[jax.Array], mean: Grads, is_per_worker: bool) -> Grads:
    """Tags the mean of the gradient leaves `inputs`, so that lowering warns of mistakes in the surrounding step."""
    leaves, treedef = jax.tree.flatten(mean)
    if not leaves or not isinstance(leaves[0], jax.core.Tracer):
        return mean
    audit = _Audit(
        [(name, x.size) for name, x in named_leaves(mean)],
        [_compat.tracer_variable(x) for x in inputs],
        _compat.trace_reader(leaves[0]),
        is_per_worker,
        _compat.is_in_pmap(),
    )
    return treedef.unflatten(_audit_p.bind(*leaves, audit=audit, used=tuple(range(len(leaves)))))


def _drop_unused_leaves(is_used: list[bool], *arguments: Any) -> tuple[list[bool], JaxprEqn | None]:
    """Implements dead-code elimination. The equation is the last argument in every version of JAX."""
    eqn = arguments[-1]
    invars, outvars, used = (
        list(itertools.compress(x, is_used)) for x in (eqn.invars, eqn.outvars, eqn.params["used"])
    )
    params = eqn.params | {"used": tuple(used)}
    return is_used, eqn.replace(invars=invars, outvars=outvars, params=params) if used else None


def _lower_audit(ctx: Any, *leaves: Any, audit: _Audit, used: tuple[int, ...]) -> Sequence[Any]:
    audit.report(used)
    return leaves


_audit_p = Primitive("audit_gradients")
_audit_p.multiple_results = True
_audit_p.def_impl(lambda *leaves, **_: leaves)
_audit_p.def_abstract_eval(lambda *leaves, **_: leaves)
mlir.register_lowering(_audit_p, _lower_audit)
partial_eval.dce_rules[_audit_p] = _drop_unused_leaves
batching.primitive_batchers[_audit_p] = lambda leaves, axes, **params: (
    _audit_p.bind(*leaves, **params),
    axes,
)
ad.primitive_jvps[_audit_p] = lambda leaves, tangents, **_: (list(leaves), list(tangents))
