"""Defines the pytree node for per-worker gradients, and inspects which operations a user has applied to them.

An optimizer that does not expect a worker axis would silently broadcast a bare array into the parameters. A pytree node
passes through leafwise maps, but fails wherever it is combined with a parameter.
"""

import functools
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

import jax
import numpy as np

from _scape_common.typing import Shaped
from scape_jax._compat import literal_value, optax_callers, tracer_origin

# The name of the jitted function that computes the gradients. Provenance searches stop at it.
SOURCE = "gradients_of_workers"
SCOPE = "scape_jax"  # the named scope of our transformations, which may read per-worker gradients

UNARY_LINEAR = {
    "convert_element_type", "copy", "name", "neg", "pvary", "reshard", "sharding_constraint", "stop_gradient",
}  # fmt: skip

_ADVICE = (
    "Give it to an optimizer of scape_jax with the same axis_name, before any transformation that reads parameters or a "
    "state. For an optimizer of optax, chain scape_jax.compress(axis_name) or scape_jax.all_reduce_gradients(axis_name) "
    "before it. To add up micro-batches, replace your loop over batches of the shape (k, rows, ...) by these lines:\n"
    "    batch = jax.tree.map(lambda x: x.swapaxes(0, 1).reshape(-1, *x.shape[2:]), batches)\n"
    "    loss, grads = scape_jax.value_and_grad(loss_fn, axis_name=axis_name, accumulate=k)(params, batch)\n"
    "They give the means over all k micro-batches, so do not divide by k."
)

# The gradients that were computed outside of jit, where no trace shows what happens to them.
_fresh = weakref.WeakValueDictionary[int, jax.Array]()


class _AdviceInRepr(type):
    """Puts advice into a class's repr, which is all that JAX shows of it in an error about mismatched pytrees."""

    def __repr__(cls) -> str:
        return f"<a per-worker gradient, from scape_jax.value_and_grad. {_ADVICE}>"


@jax.tree_util.register_pytree_with_keys_class
class PerWorkerGradient(metaclass=_AdviceInRepr):
    """Holds the unreduced gradients of one parameter on all workers.

    Attributes:
      stacked: (W, *shape), sharded over the workers.
      axes: the workers' mesh axes.
    """

    def __init__(self, stacked: Any, axes: tuple[str, ...], *, is_fresh: bool = True):
        self.stacked, self.axes = stacked, axes
        if is_fresh and isinstance(stacked, jax.Array) and not isinstance(stacked, jax.core.Tracer):
            _fresh[id(stacked)] = stacked

    def tree_flatten_with_keys(self) -> tuple[Any, Any]:
        return [(jax.tree_util.GetAttrKey("value"), self.stacked)], self.axes

    @classmethod
    def tree_unflatten(cls, axes: tuple[str, ...], children: Any) -> Any:
        (value,) = children
        # optax computes labels and masks from the gradients, and applies them to the parameters.
        if not isinstance(value, str | bool | np.bool_):
            return cls(value, axes, is_fresh=False)
        if optax_callers():
            raise ValueError(
                "a function for labels or a mask was mapped over gradients of scape_jax.value_and_grad, whose arrays have "
                "one more axis and one more key in their path than the parameters. Give optax its result for the "
                "parameters, as in optax.partition(transforms, labels(params))."
            )
        return value

    @property
    def value(self) -> Any:
        """Returns the gradients (W, *shape) to a user who asks for them, and so does not take them for their mean."""
        with jax.named_scope(SCOPE):
            return self.stacked.copy() if isinstance(self.stacked, jax.core.Tracer) else self.stacked

    @property
    def shape(self) -> tuple[int, ...]:
        """Returns the parameter's shape, without the worker axis, for masks and labels that depend on it."""
        return self.stacked.shape[1:]

    @property
    def ndim(self) -> int:
        return len(self.shape)

    def __repr__(self) -> str:
        return f"PerWorkerGradient({self.stacked!r}, axes={self.axes})"

    def __radd__(self, parameter: Any) -> Any:
        """Rejects `optax.apply_updates` with an unreduced gradient, unless `optax.set_to_zero` has zeroed it."""
        if _is_zero(self.stacked):
            return parameter
        raise ValueError(f"a per-worker gradient was added to a replicated array. {_ADVICE}")

    def _refuse(self, _: Any) -> NoReturn:
        raise TypeError(f"a per-worker gradient was taken for an array. {_ADVICE}")

    __add__ = __sub__ = __mul__ = __rmul__ = __truediv__ = astype = _refuse


def is_per_worker_gradient(x: object) -> bool:
    return isinstance(x, PerWorkerGradient)


def was_changed_outside_jit(x: object) -> bool:
    return isinstance(x, PerWorkerGradient) and bool(_fresh) and id(x.stacked) not in _fresh


def _tracer_inputs(x: Any) -> Sequence[Any]:
    """Returns the operands from which the current trace computed `x`, or none for arguments and fresh gradients."""
    _, params, inputs = tracer_origin(x)
    return () if params.get("name") == SOURCE else inputs


def _producing_primitive(x: Any) -> str | None:
    return tracer_origin(x)[0] if _tracer_inputs(x) else None


def gives_zero(primitive: str | None, are_zero: Iterator[bool]) -> bool:
    """Returns whether an operation's result is zero, given which of its operands are."""
    if primitive == "mul":
        return any(are_zero)
    return primitive in (*UNARY_LINEAR, "broadcast_in_dim", "reshape", "div") and next(are_zero)


def _is_zero(x: Any) -> bool:
    if not isinstance(x, jax.core.Tracer):
        return not bool(x.any())
    if (literal := literal_value(x)) is not None:
        return not np.any(literal)
    return gives_zero(_producing_primitive(x), map(_is_zero, _tracer_inputs(x)))


def _ancestors(start: Sequence[Any], follows: Callable[[jax.Array, jax.Array], bool]) -> Iterator[Any]:
    """Yields the given tracers and their ancestors, once each, along the edges (value, input) that `follows` accepts."""
    seen, waiting = set(), list(start)
    while waiting:
        x = waiting.pop()
        if id(x) not in seen:
            seen.add(id(x))
            yield x
            waiting += [y for y in _tracer_inputs(x) if follows(x, y)]


def _same_shape(x: Shaped, y: Shaped) -> bool:
    return x.shape == y.shape


def is_averaged(x: object, axes: tuple[str, ...]) -> bool:
    """Returns whether a traced gradient is the result of `lax.pmean` or `lax.psum` over the axes."""
    is_scaling = functools.partial(_is_elementwise_edge, ("div", "mul", "convert_element_type", "pvary"))
    return any(
        (_producing_primitive(y) or "").startswith("psum") and set(tracer_origin(y)[1]["axes"]) >= set(axes)
        for y in _ancestors([x], is_scaling)
    )


def _is_elementwise_edge(primitives: tuple[str, ...], x: object, y: Any) -> bool:
    return _producing_primitive(x) in primitives and _same_shape(x, y)
