"""Computes the mean model, one worker's model and the consensus distance from a round's state."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.sharding import PartitionSpec

from _scape_common.adapters.model_state import broadcast_from, exact_mean, synchronize_state
from _scape_common.arrays.trees import drop_leading_axis
from _scape_common.mesh.replica import Parts
from _scape_common.typing import Specs
from gasloc_jax._round.layout import Layout
from gasloc_jax._round.local_step import InnerState
from gasloc_jax._round.worker_round import RoundState


class Reductions:
    """Caches the jitted reductions of a round's state over its workers.

    Args:
      layout: of the round.
      one_at_a_time: wait for each program to end.
    """

    def __init__(self, layout: Layout, one_at_a_time: bool):
        self._layout, self._one_at_a_time = layout, one_at_a_time
        self._programs: dict[str, Any] = {}

    def mean(self, state: RoundState) -> Any:
        """Returns the mean of the workers' models."""
        layout = self._layout

        def mean(tree):
            total = lax.psum(jax.tree.map(lambda x: x[0].astype(jnp.float32), tree), layout.axis_name)
            return jax.tree.map(lambda x, like: (x / layout.num_workers).astype(like.dtype), total, tree)

        def reduce_rest(rest):
            # These are the axes of the workers and of an island's devices.
            of_device = drop_leading_axis(drop_leading_axis(rest))
            return exact_mean(of_device, (layout.axis_name, *layout.inner_axes))

        return self._reduce_model("mean", mean, reduce_rest, state)

    def worker_model(self, state: RoundState, worker: int) -> Any:
        """Broadcasts one worker's model to all."""
        layout = self._layout

        def pick(tree, worker):
            is_chosen = lax.axis_index(layout.axis_name) == worker
            summands = jax.tree.map(lambda x: jnp.where(is_chosen, x[0], 0).astype(x.dtype), tree)
            return lax.psum(summands, layout.axis_name)

        def reduce_rest(rest, worker):
            rest = synchronize_state(drop_leading_axis(drop_leading_axis(rest)), layout.inner_axes)
            return broadcast_from(rest, lax.axis_index(layout.axis_name) == worker, (layout.axis_name,))

        return self._reduce_model("pick", pick, reduce_rest, state, np.int32(worker))

    def distance(self, state: RoundState) -> jax.Array:
        """Returns the root mean square distance of the workers' parameters from their mean."""
        name, num_workers, replica = self._layout.axis_name, self._layout.num_workers, self._layout.replica

        def distance(tree):
            leaves, total = jax.tree.leaves(tree), jnp.zeros((), jnp.float32)
            parts = Parts((), (1,) * len(leaves)) if replica is None else replica.parts
            for x, copies in zip(leaves, parts.copies, strict=True):
                x = x[0].astype(jnp.float32)
                total += jnp.sum(jnp.square(x - lax.psum(x, name) / num_workers)) / copies
            return jnp.sqrt(lax.psum(total, (name, *parts.axes)) / num_workers)

        return self._run_cached("distance", distance, lambda state: state.params, state, PartitionSpec())

    def _reduce_model(
        self, name: str, reduce_params: Callable, reduce_rest: Callable, state: RoundState, *args: Any
    ) -> Any:
        """Reduces the parameters and the non-trainable state with one function each, and combines them into a model."""
        params = self._run_cached(
            name, reduce_params, lambda state: state.params, state, self._layout.model, *args
        )
        if not isinstance(state.inner, InnerState):
            return params
        rest = self._run_cached(
            f"{name} of the rest", reduce_rest, lambda state: state.inner.rest, state, PartitionSpec(), *args
        )
        return rest.join(params)

    def _run_cached(
        self,
        name: str,
        fn: Callable,
        part: Callable[[RoundState], Any],
        state: RoundState,
        out_specs: Specs,
        *args: Any,
    ) -> Any:
        """Runs `fn` on one field of the state under `shard_map`, jitting it once for each `name`."""
        if name not in self._programs:
            in_specs = (part(self._layout.state(state)), *[PartitionSpec()] * len(args))
            self._programs[name] = jax.jit(self._layout.shard_map(fn, in_specs, out_specs))
        out = self._programs[name](part(state), *args)
        return jax.block_until_ready(out) if self._one_at_a_time else out
