"""Reduces a member's workers to one model in its first process, and broadcasts that process's changes.

Only this leader process is connected to the swarm.
"""

import json
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.initial_params import place_host_array
from _scape_common.typing import Params, PyTree

_DECISION_BYTES = 4096


class Leader:
    """Moves pytrees between a round's per-worker state and the first process. All processes must call it together."""

    def __init__(self, mesh: Mesh):
        self._replicated, self._is_multi_process = NamedSharding(mesh, PartitionSpec()), mesh.is_multi_process
        self.is_first = not self._is_multi_process or jax.process_index() == 0
        self._mean = jax.jit(_mean_over_workers, out_shardings=self._replicated)
        self._drift = jax.jit(_drift_statistics, out_shardings=self._replicated)
        self._programs: dict[Any, Callable] = {}

    def broadcast_result[T](self, decide: Callable[[], T]) -> T:
        """Runs `decide` in the first process, and returns its JSON result or raises its error in all processes."""
        if not self._is_multi_process:
            return decide()
        text, problem = "", None
        if self.is_first:
            try:
                text = json.dumps({"value": decide()})
            except (ValueError, OSError) as error:
                text, problem = json.dumps({"problem": str(error)[:600]}), error  # cut to fit
        # A broadcast needs the same length in all processes.
        sent = np.frombuffer(text.encode().ljust(_DECISION_BYTES), np.uint8)
        result = json.loads(np.asarray(multihost_utils.broadcast_one_to_all(sent), np.uint8).tobytes())
        if "problem" in result:
            raise problem or ValueError(result["problem"])
        return result["value"]

    def mean(self, tree: PyTree) -> Any:
        """Averages a pytree over the workers in float32 onto one local device. Integers come from worker 0."""
        return jax.tree.map(lambda x: x.addressable_data(0), jax.block_until_ready(self._mean(tree)))

    def drift(self, before: Params, after: Params) -> list[float]:
        """Returns the update norm, the parameter norm and the relative shrinkage between two sets of parameters."""
        return np.asarray(self._drift(before, after).addressable_data(0)).tolist()

    def add_to_workers(self, tree: PyTree, change: Params) -> Any:
        """Adds the first process's float32 `change` to every worker's copy in `tree`, which is donated."""
        return self._broadcast_and_apply(_add_broadcast, tree, change)

    def set_on_workers(self, tree: PyTree, new: Params) -> Any:
        """Replaces every worker's copy in `tree` by the first process's `new`."""
        return self._broadcast_and_apply(_replace_broadcast, tree, new)

    def _broadcast_and_apply(self, rule: Callable, tree: PyTree, new: Params) -> Any:
        """Broadcasts rank 0's `new` to the member's processes, and maps rule(leaf, new leaf) over the tree."""
        if self._is_multi_process:
            if not self.is_first:
                new = jax.tree.map(lambda x: np.zeros(x.shape, x.dtype), mean_structs(tree))
            new = multihost_utils.broadcast_one_to_all(new)
            new = jax.tree.map(lambda x: place_host_array(np.asarray(x), self._replicated), new)
        else:
            new = jax.device_put(new, self._replicated)
        shardings = jax.tree.map(lambda x: x.sharding, tree)
        key = (rule, jax.tree.structure(tree), *jax.tree.leaves(shardings))
        if key not in self._programs:
            self._programs[key] = jax.jit(
                lambda *trees: jax.tree.map(rule, *trees),
                out_shardings=shardings,
                donate_argnums=(0,) if rule is _add_broadcast else (),
            )
        return jax.block_until_ready(self._programs[key](tree, new))


def mean_structs(tree: PyTree) -> Any:
    """Returns the shapes and dtypes of a per-worker pytree after averaging over the workers."""
    return jax.eval_shape(
        _mean_over_workers, jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), tree)
    )


def _mean_over_workers(tree: PyTree) -> Any:
    def mean(x: jax.Array) -> jax.Array:
        x = jax.device_put(x, jax.memory.Space.Device)
        return x.astype(jnp.float32).mean(axis=0) if jnp.issubdtype(x.dtype, jnp.floating) else x[0]

    return jax.tree.map(mean, tree)


def global_norm(tree: PyTree) -> jax.Array:
    """Returns the L2 norm of all arrays in a pytree, clamped to 1e30 if it overflows."""
    return jnp.minimum(jnp.sqrt(sum(jnp.sum(jnp.square(x)) for x in jax.tree.leaves(tree))), 1e30)


def _drift_statistics(before: Params, after: Params) -> jax.Array:
    """Returns the norms of the pseudo-gradient and of the new parameters, and the fraction by which leaves shrank."""
    old, new = (jax.tree.leaves(_mean_over_workers(tree)) for tree in (before, after))
    old_norms, new_norms = (jnp.stack([global_norm(x) for x in leaves]) for leaves in (old, new))
    # Weighted by size, not by norm: norm scales have few entries, but a larger norm than all matrices together.
    shares = np.array([x.size for x in old], np.float32)
    shrunk = jnp.where(new_norms < old_norms, 1 - new_norms / old_norms, 0.0) @ (shares / shares.sum())
    moved = global_norm(list(map(jnp.subtract, new, old, strict=True)))
    return jnp.nan_to_num(jnp.stack([moved, global_norm(new_norms), shrunk]), nan=1e30)


def _add_broadcast(x: jax.Array, change: jax.Array) -> jax.Array:
    return (x + change[None]).astype(x.dtype)


def _replace_broadcast(x: jax.Array, new: jax.Array) -> jax.Array:
    return jnp.broadcast_to(new.astype(x.dtype), x.shape)
