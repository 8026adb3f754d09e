"""How a transformation is called that turns each worker's own gradients into others, in front of an optimizer."""

import functools
from typing import Any

import jax
import optax

from pallas_kernels.workers._mesh.user_mesh import is_bound
from scape_jax._core.chain import Optimizer
from scape_jax._core.worker_types import AxisName, axes_of
from scape_jax._entry import neighbours, slips
from scape_jax._entry.entering import Entry
from scape_jax._entry.own_gradient import is_own


def in_front(tx: optax.GradientTransformationExtraArgs, axis_name: AxisName, name: str) -> Optimizer:
    """`tx`, which is written for one worker and exchanges nothing, for wherever it is called.

    Args:
      axis_name: None for that of the optimizer in the same chain.
      name: for messages.
    """
    made = Optimizer(lambda params: init(params), lambda *args, **extra: update(*args, **extra))

    @functools.cache
    def entry(workers: tuple[str, ...]) -> Entry:
        return Entry(tx, workers[0] if len(workers) == 1 else workers or None, None, True, made)

    def init(params: Any) -> Any:
        if neighbours.is_asking():
            return None
        return entry(axes_of(axis_name or neighbours.axis_behind())).init(params)

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> Any:
        own = next(filter(is_own, jax.tree.leaves(updates, is_leaf=is_own)), None)
        workers = axes_of(axis_name) or (own.axes if own else ())
        if axis_name is None and not (workers and is_bound(workers)):
            _check_workers(own, state, name)
        return entry(workers).call("update", updates, state, params, **extra)

    made.in_front = True
    return made


def _check_workers(own: Any, state: Any, name: str) -> None:
    """Raises ValueError if the gradients and the state disagree on whether there are several workers."""
    rows = {
        x.shape[0] for x in jax.tree.leaves([getattr(state, f) for f in getattr(state, "per_worker", ())])
    }
    if own is None and max(rows, default=1) > 1:
        raise ValueError(
            f"{name} has a state for each of {max(rows)} workers, but got gradients that are already summed over them. "
            "It must stand in front of the optimizer. " + slips.two_lines("data")
        )
    if own is not None and rows == {1} and own.value.shape[0] > 1:
        axis = own.axes[0] if len(own.axes) == 1 else own.axes
        raise ValueError(
            f"{name} got the gradients of {own.value.shape[0]} workers, but has the state of one. Put it in one optax.chain "
            f"with an optimizer of scape_jax, or build it with axis_name={axis!r}, and call init under the mesh."
        )
