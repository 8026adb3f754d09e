"""Checks that a state belongs to its step: to its optimizer, its model and its number of workers.

It looks at structure and shapes, before anything is compiled.
"""

import math
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from jax.sharding import PartitionSpec

from pallas_kernels.workers._arrays.trees import difference, kind_of
from pallas_kernels.workers._mesh.replica import Replica, axes_in, is_spec, state_specs
from scape_jax._core.worker_types import AxisName, axes_of

_OWN = "Use what init(params) or the step before returned."


class OwnState:
    """Checks the states that are given to one step; states with the step's own shapes cost a comparison.

    Args:
      like: ShapeDtypeStructs of the step's own state.
      specs: its PartitionSpecs.
      workers: the workers' mesh axes.
      num_workers: W.
    """

    def __init__(self, like: Any, specs: Any, workers: tuple[str, ...], num_workers: int):
        self.like, self.specs, self._num_workers = like, specs, num_workers
        self._kind = kind_of(like)
        # For each leaf whether it has the axis of workers.
        self._per_worker = [
            bool(set(axes_in(spec)) & set(workers)) for spec in jax.tree.leaves(specs, is_leaf=is_spec)
        ]

    def check(self, state: Any) -> None:
        """Raises ValueError if `state` is not of this step, and says in what it differs."""
        if kind_of(state) == self._kind:
            return
        rule = f"opt_state must be this step's own, for its optimizer, its model and its {self._num_workers} workers"
        if _is_of_a_round(state):
            raise ValueError(
                f"{rule}, got the state of a round, a {type(state).__name__}. Give that to the round that made it; its "
                "mean_params(state) are parameters for init."
            )
        differs = difference(state, self.like)
        if jax.tree.structure(state) != jax.tree.structure(self.like):
            raise ValueError(f"{rule}, got one of another optimizer or model: {differs}. {_OWN}")
        pairs = zip(jax.tree.leaves(state), jax.tree.leaves(self.like), strict=True)
        shapes = [(np.shape(x), y.shape) for x, y in pairs]
        own = [pair for pair, per_worker in zip(shapes, self._per_worker, strict=True) if per_worker]
        if all(len(actual) == len(expected) + 1 for actual, expected in shapes):
            raise ValueError(
                f"{rule}, got one from inside a round, with an axis of its workers before all others: {differs}. "
                "Give the whole state to the round that made it."
            )
        if own and all(actual == expected[1:] for actual, expected in own):
            raise ValueError(
                f"{rule}, got one worker's part, without the axis of workers: {differs}. Inside shard_map each worker's "
                "part keeps that axis, with size 1."
            )
        counts = {actual[0] if actual else 0 for actual, _ in own}
        if len(counts) == 1 and (count := counts.pop()) != self._num_workers:
            raise ValueError(
                f"{rule}, got one of {count} workers: {differs}. scape_jax.resize_workers(opt_state, {self._num_workers}) "
                "converts it without losing what waits to be sent."
            )
        raise ValueError(f"{rule}, got one of another model or of other settings: {differs}. {_OWN}")


def own_state(
    init: Callable[[Any], Any],
    mapped: Callable[..., Any],
    params: Any,
    param_specs: Any,
    mesh: Any,
    axis_name: AxisName,
    replica: Replica | None,
) -> OwnState:
    """The state that `init` makes on all devices of the mesh; nothing is run.

    mapped: (function, in_specs, out_specs) -> that function on each device.
    """
    workers = axes_of(axis_name)
    # A first trace for the structure of the state, from which its specs follow; a second one for its global shapes.
    local = jax.eval_shape(mapped(init, (param_specs,), PartitionSpec()), params)
    specs = state_specs(local, (), (axis_name,), replica)
    like = jax.eval_shape(mapped(init, (param_specs,), specs), params)
    return OwnState(like, specs, workers, math.prod(mesh.shape[a] for a in workers))


def _is_of_a_round(state: Any) -> bool:
    """gasloc_jax.RoundState, which this package does not know."""
    return {"params", "inner", "outer"} <= set(getattr(type(state), "_fields", ()))


def check_own_part(state: Any, init: Callable[[Any], Any], updates: Any, parts: Any) -> None:
    """Checks inside shard_map that `state` is what `init` makes for such gradients. Costs nothing once traced.

    parts: as given to `update`; if a worker has several devices, the step has compared the whole state.

    Raises:
      ValueError: the state is for another number of workers, for another model, or not sharded over the workers.
    """
    if parts is not None:
        return
    like = jax.eval_shape(init, updates)
    if kind_of(state) != kind_of(like):
        raise ValueError(
            "an optimizer's state must be this worker's part of the state for this model and this number of workers, got "
            f"another one: {difference(state, like)}. Shard it by scape_jax.state_specs(opt_state), and convert a state of "
            "another number of workers by scape_jax.resize_workers."
        )
