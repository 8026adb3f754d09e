"""Wraps transformations, such as whitening, that change per-worker gradients before the optimizer's exchange."""

import functools
from typing import Any

import jax
import optax

from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.user_mesh import is_bound
from _scape_common.typing import Grads, OptState, Params
from scape_jax._compat import initializing_chains
from scape_jax._core.chain import Optimizer
from scape_jax._optax import diagnostics
from scape_jax._optax.auto_shard_map import AxisFound, ShardMapDispatcher, probing_axis
from scape_jax._optax.per_worker_gradient import is_per_worker_gradient


def make_preprocessor(tx: optax.GradientTransformationExtraArgs, axis_name: AxisName, name: str) -> Optimizer:
    """Wraps a per-worker transformation that does not communicate, so that it runs inside or outside `shard_map`.

    Args:
      axis_name: None for that of the optimizer in the same chain.
      name: for messages.
    """

    @functools.cache
    def dispatcher(workers: tuple[str, ...]) -> ShardMapDispatcher:
        axis = workers[0] if len(workers) == 1 else (workers or None)
        return ShardMapDispatcher(tx, axis, learning_rate=None, compresses=True, optimizer=optimizer)

    def init(params: Params) -> Any:
        if probing_axis.get():
            return None
        return dispatcher(axis_tuple(axis_name or _infer_axis_from_chain())).init(params)

    def update(updates: Grads, state: OptState, params: Params = None, **extra: Any) -> Any:
        """Runs the transformation for the workers of `axis_name`, or else for those that the gradients name."""
        nodes = jax.tree.leaves(updates, is_leaf=is_per_worker_gradient)
        gradient = next(filter(is_per_worker_gradient, nodes), None)
        workers = axis_tuple(axis_name) or (gradient.axes if gradient else ())
        if axis_name is None and not (workers and is_bound(workers)):
            _check_workers(gradient, state, name)
        return dispatcher(workers).call("update", updates, state, params, **extra)

    optimizer = Optimizer(init, update).with_fields(preprocesses=True)
    return optimizer


def _infer_axis_from_chain() -> AxisName:
    """Returns the axis_name of our optimizer in the optax.chain whose `init` is running, or None if none is found.

    In the latter case, `update` asks for the argument if it gets the gradients of several workers.
    """
    try:
        with probing_axis.set(True):
            for chain in initializing_chains():  # the local variables of each one's init
                if "params" not in chain:
                    continue
                # optax.chain has the first, and optax.named_chain the second.
                inits = chain.get("init_fns") or [tx.init for _, tx in chain.get("transforms", ())]
                for init in inits:  # ours raises AxisFound
                    jax.eval_shape(functools.partial(init, chain["params"]))
    except AxisFound as found:
        return found.args[0]
    return None


def _check_workers(gradient: Any, state: OptState, name: str) -> None:
    """Raises ValueError if the gradients and the state disagree on whether there are several workers."""
    per_worker = [getattr(state, field) for field in getattr(state, "per_worker", ())]
    rows = {x.shape[0] for x in jax.tree.leaves(per_worker)}
    if gradient is None and max(rows, default=1) > 1:
        raise ValueError(
            f"{name} has a state for each of {max(rows)} workers, but got gradients that are already summed over them. "
            "It must come before the optimizer. " + diagnostics.conversion_advice("data")
        )
    if gradient is not None and rows == {1} and gradient.stacked.shape[0] > 1:
        axis = gradient.axes[0] if len(gradient.axes) == 1 else gradient.axes
        raise ValueError(
            f"{name} got the gradients of {gradient.stacked.shape[0]} workers, but has the state of one. Build it with "
            f"axis_name={axis!r}, and call init under the mesh."
        )
