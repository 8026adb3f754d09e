"""What `value_and_grad` returns for a parameter, and the checks of what a user's code has done to it on its way.

A bare array with an axis of workers would be broadcast into the parameters by any optimizer that does not expect it. As a
node of the tree it passes through whatever treats gradients one by one, and fails wherever it meets a parameter.
"""

import functools
from collections.abc import Iterator, Sequence
from typing import Any

import jax
import numpy as np

from scape_jax._compat import literal_of, optax_callers, origin, warn

# The name of the jitted function that makes them, at which a search for their origin ends.
SOURCE = "gradients_of_workers"

_ADVICE = (
    "Give it to an optimizer of scape_jax with the same axis_name, before any transformation that reads parameters or a "
    "state. For an optimizer of optax, chain scape_jax.compress(axis_name) or scape_jax.all_reduce_gradients(axis_name) "
    "before it. To add up micro-batches, use accumulate= of value_and_grad."
)


class _Explained(type):
    """JAX's errors about a tree of the wrong structure show the type, and give no other chance to say what to do."""

    def __repr__(cls) -> str:
        return f"<each worker's own gradient, from scape_jax.value_and_grad. {_ADVICE}>"


@jax.tree_util.register_pytree_with_keys_class
class OwnGradient(metaclass=_Explained):
    """The gradients of one parameter on all workers.

    Attributes:
      value: (W, *shape), of which each worker holds its own row.
      axes: the workers' mesh axes.
    """

    def __init__(self, value: Any, axes: tuple[str, ...]):
        self.value, self.axes = value, axes

    def tree_flatten_with_keys(self) -> tuple[Any, Any]:
        return [(jax.tree_util.GetAttrKey("value"), self.value)], self.axes

    @classmethod
    def tree_unflatten(cls, axes: tuple[str, ...], children: Any) -> Any:
        (value,) = children
        # optax computes labels and masks from the gradients, and applies them to the parameters.
        if not isinstance(value, str | bool | np.bool_):
            return cls(value, axes)
        if any(name.endswith("update_fn") for name in optax_callers()):
            warn(
                "a function for labels or a mask was mapped over gradients of scape_jax.value_and_grad, whose arrays have "
                "one more axis and one more key in their path than the parameters. Give optax its result for the "
                "parameters, as in optax.partition(transforms, labels(params))."
            )
        return value

    @property
    def shape(self) -> tuple[int, ...]:
        """That of the parameter, for code that chooses by it."""
        return self.value.shape[1:]

    @property
    def ndim(self) -> int:
        return len(self.shape)

    def __repr__(self) -> str:
        return f"OwnGradient({self.value!r}, axes={self.axes})"

    def __radd__(self, parameter: Any) -> Any:
        """`optax.apply_updates` with what no optimizer of ours has seen: right only after `optax.set_to_zero`."""
        if _is_zero(self.value):
            return parameter
        raise ValueError(
            f"each worker's own gradient was added to an array that is the same on all. {_ADVICE}"
        )


def is_own(x: Any) -> bool:
    return isinstance(x, OwnGradient)


def _inputs(x: Any) -> Sequence[Any]:
    """The values from which the surrounding jit computes `x`; none for arguments, constants and fresh gradients."""
    _, params, inputs = origin(x)
    return () if params.get("name") == SOURCE else inputs


def _primitive(x: Any) -> str | None:
    return origin(x)[0] if _inputs(x) else None


def _is_zero(x: Any) -> bool:
    if not isinstance(x, jax.core.Tracer):
        return not bool(x.any())
    if (literal := literal_of(x)) is not None:
        return not np.any(literal)
    keeps_zero = ("broadcast_in_dim", "convert_element_type", "mul", "neg", "reshard", "sharding_constraint")
    return _primitive(x) in keeps_zero and any(map(_is_zero, _inputs(x)))


def _ancestors(start: Sequence[Any], follows: Any) -> Iterator[Any]:
    """The values, and all that they are computed from by edges (value, input) that `follows` accepts; each once."""
    seen, waiting = set(), list(start)
    while waiting:
        x = waiting.pop()
        if id(x) not in seen:
            seen.add(id(x))
            yield x
            waiting += [y for y in _inputs(x) if follows(x, y)]


def _same_shape(x: Any, y: Any) -> bool:
    return x.shape == y.shape


def mixes_workers(values: Sequence[Any]) -> bool:
    """Whether gradients (W, ...) depend on a number that was reduced from those of all workers, such as a global norm."""
    gradients = {id(x) for x in _ancestors(values, _same_shape)}
    num_workers = values[0].shape[0]

    def lacks_workers(x: Any) -> bool:
        return not x.shape or num_workers not in x.shape

    reduced = [x for x in _ancestors(values, lambda x, y: True) if lacks_workers(x)]
    return any(id(x) in gradients for x in _ancestors(reduced, lambda x, y: True))


def is_averaged(x: Any, axes: tuple[str, ...]) -> bool:
    """Whether a gradient inside a worker has just been through `lax.pmean` or `lax.psum` over the axes."""
    scales = functools.partial(_only_through, ("div", "mul", "convert_element_type", "pvary"))
    return any(
        (_primitive(y) or "").startswith("psum") and set(origin(y)[1]["axes"]) >= set(axes)
        for y in _ancestors([x], scales)
    )


def _only_through(primitives: tuple[str, ...], x: Any, y: Any) -> bool:
    return _primitive(x) in primitives and _same_shape(x, y)
