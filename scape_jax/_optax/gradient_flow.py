"""Follows per-worker gradients through a finished trace, to find the operations that take them for their mean."""

import enum
from collections.abc import Callable
from typing import Any

import numpy as np
from jax.extend.core import JaxprEqn, Literal, Var, jaxprs_in_params

from scape_jax._optax.per_worker_gradient import SOURCE, UNARY_LINEAR, gives_zero


class Kind(enum.Enum):
    """Classifies a traced value."""

    GRADIENT = enum.auto()  # per-worker, and its mean is what the dense step would have had
    FINITE_FLAG = enum.auto()  # computed from whether one worker's gradient is finite
    ZERO = enum.auto()
    OTHER = enum.auto()


def shape_of(atom: Any) -> tuple[int, ...]:
    return getattr(atom.aval, "shape", ())


def contains(eqn: JaxprEqn, matches: Callable[[JaxprEqn], bool]) -> bool:
    """Returns whether an equation, or one in the functions that it calls, matches."""
    bodies = jaxprs_in_params(eqn.params)
    return matches(eqn) or any(contains(inner, matches) for body in bodies for inner in body.eqns)


def computes_gradients(eqn: JaxprEqn) -> bool:
    """Returns whether an equation is our `value_and_grad` or part of a backward pass."""
    return eqn.params.get("name") == SOURCE or "transpose(" in str(eqn.source_info.name_stack)


class GradientFlow:
    """Classifies the values of a trace, equation by equation.

    Attributes:
      sources: the unmodified gradients.
      has_worker_axis: whether they hold the rows of all workers, as under `jit`.
      constants: known values, up to casts and broadcasts.
      is_quantized: whether the exchange fills entries that a mask has set to zero.
      misuses: the equations that do not commute with the exchange.
      finite_checks: those that test gradients for overflow, which is right if the step `combines_flags` of all workers.
    """

    def __init__(
        self, sources: set[Var], has_worker_axis: bool, constants: dict[Var, np.ndarray], is_quantized: bool
    ):
        self.sources, self.has_worker_axis, self.is_quantized = sources, has_worker_axis, is_quantized
        self.kinds = dict.fromkeys(sources, Kind.GRADIENT)
        self.constants = dict(constants)
        self.misuses: list[JaxprEqn] = []
        self.finite_checks: list[JaxprEqn] = []
        self.combines_flags = False

    def kind(self, atom: Var | Literal) -> Kind:
        if isinstance(atom, Literal):
            return Kind.OTHER if np.any(atom.val) else Kind.ZERO
        return self.kinds.get(atom, Kind.OTHER)

    def visit(self, eqn: JaxprEqn, caller: JaxprEqn) -> None:
        """Classifies an equation's results. `caller` is the outermost equation around it, which has the user's line."""
        operands = [self.kind(x) for x in eqn.invars]
        is_cast = eqn.primitive.name in ("convert_element_type", "broadcast_in_dim", "pvary")
        if is_cast and (value := self._constant(eqn.invars[0])) is not None:
            self.constants[eqn.outvars[0]] = value
        if self.is_quantized and self._masks_entries(eqn, operands) and not computes_gradients(caller):
            self.misuses.append(caller)
        if eqn.primitive.name in ("jit", "shard_map"):
            (body,) = jaxprs_in_params(eqn.params)
            self.kinds.update(zip(body.invars, operands, strict=True))
            for inner in body.eqns:
                self.visit(inner, caller)
            results = [self.kind(x) for x in body.outvars]
        else:
            results = [self._classify(eqn, operands, caller)] * len(eqn.outvars)
        for var, kind in zip(eqn.outvars, results, strict=True):
            self.kinds[var] = Kind.GRADIENT if var in self.sources and kind is not Kind.ZERO else kind

    def _constant(self, atom: Var | Literal) -> np.ndarray | None:
        return np.asarray(atom.val) if isinstance(atom, Literal) else self.constants.get(atom)

    def _masks_entries(self, eqn: JaxprEqn, operands: list[Kind]) -> bool:
        """Returns whether `eqn` may set single entries of a gradient to zero.

        A quantized exchange would fill such zeros with noise. It keeps only rows and columns that are zero throughout.
        """
        is_product = eqn.primitive.name == "mul" or eqn.params.get("name") == "_where"
        if not is_product or Kind.GRADIENT not in operands or Kind.OTHER not in operands:
            return False
        mask = eqn.invars[operands.index(Kind.OTHER)]
        if (value := self._constant(mask)) is None:  # unknown: suspect it if it spans rows and columns
            return sum(n > 1 for n in shape_of(mask)[-2:]) == 2
        # The pattern of zeros varies along both the rows and the columns.
        return value.ndim > 1 and all(np.diff(value != 0, axis=axis).any() for axis in (-1, -2))

    def _classify(self, eqn: JaxprEqn, operands: list[Kind], caller: JaxprEqn) -> Kind:
        """Returns the kind of a primitive's results, and records any misuse, finite check or reduction of flags."""
        name = eqn.primitive.name
        if gives_zero(name, (x is Kind.ZERO for x in operands)):
            return Kind.ZERO
        if Kind.GRADIENT in operands:
            if name == "is_finite":
                self.finite_checks.append(caller)
                return Kind.FINITE_FLAG
            if Kind.FINITE_FLAG not in operands and self._commutes_with_mean(name, operands):
                return Kind.GRADIENT
            # A pmean that was kept has its own warning, and its result may be read.
            if not name.startswith("psum") and not contains(caller, computes_gradients):
                self.misuses.append(caller)
        elif Kind.FINITE_FLAG in operands:
            reduces_workers = name in ("reduce_and", "reduce_or") and 0 in eqn.params["axes"]
            if not (reduces_workers if self.has_worker_axis else name in ("pmin", "pmax")):
                return Kind.FINITE_FLAG
            self.combines_flags = True
        return Kind.OTHER

    def _commutes_with_mean(self, primitive: str, operands: list[Kind]) -> bool:
        """Returns whether applying an operation to each worker's gradient and then averaging equals the reverse order."""
        if primitive == "mul":
            return operands.count(Kind.GRADIENT) == 1  # scaling is linear, a product of gradients is not
        if primitive == "div":
            return operands[1] is not Kind.GRADIENT
        if primitive in ("add", "add_any", "sub", "select_n"):
            # Adding another value is fine if all workers add the same. With a worker axis it is refused: it may be noise,
            # which would be drawn for each worker and shrink in the mean, unlike noise that is added to the mean.
            values = operands[1:] if primitive == "select_n" else operands  # without the predicate
            return not self.has_worker_axis or Kind.OTHER not in values
        return primitive in UNARY_LINEAR
