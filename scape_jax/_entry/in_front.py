"""How a transformation is called that turns each worker's own gradients into others, in front of an optimizer."""

import functools
from typing import Any

import jax
import optax

from pallas_kernels.workers._mesh.user_mesh import is_bound
from scape_jax._compat import running_chains
from scape_jax._core.chain import Optimizer
from scape_jax._core.worker_types import AxisName, axes_of
from scape_jax._entry import slips
from scape_jax._entry.entering import Answer, Entry, asking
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
        if asking.get():
            return None
        return entry(axes_of(axis_name or _axis_behind())).init(params)

    def update(updates: Any, state: Any, params: Any = None, **extra: Any) -> Any:
        own = next(filter(is_own, jax.tree.leaves(updates, is_leaf=is_own)), None)
        workers = axes_of(axis_name) or (own.axes if own else ())
        if axis_name is None and not (workers and is_bound(workers)):
            _check_workers(own, state, name)
        return entry(workers).call("update", updates, state, params, **extra)

    made.in_front = True
    return made


def _axis_behind() -> AxisName:
    """Inside `init`: the axis_name of the optimizer in the nearest optax.chain that has one of ours.

    None if there is none, or the chain cannot be seen. Then `update` asks for the argument, if it gets several workers'.
    """
    token = asking.set(True)
    try:
        for chain in running_chains("init_fn"):
            inits = chain.get("init_fns") or [tx.init for _, tx in chain.get("transforms", ())]
            for init in inits if "params" in chain else ():
                jax.eval_shape(lambda init=init, params=chain["params"]: init(params))
    except Answer as found:
        return found.args[0]
    finally:
        asking.reset(token)
    return None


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
            f"{name} got the gradients of {own.value.shape[0]} workers, but has the state of one. Build it with "
            f"axis_name={axis!r}, and call init under the mesh."
        )
