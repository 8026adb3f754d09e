"""A member as a whole: one model out of its workers, devices and processes, and one change to all of them.

Only its first process is connected to the swarm. What that one learns or decides, the others get from here.
"""

import json
from collections.abc import Callable
from typing import Any, TypeVar

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jax.sharding import Mesh, NamedSharding, PartitionSpec

from _scape_common.adapters.initial_params import place_host_array

T = TypeVar("T")
_DECISION_BYTES = 4096


class Whole:
    """Moves trees between the state of a round, whose arrays have an axis W, and the first process. All call it alike."""

    def __init__(self, mesh: Mesh):
        self._everywhere, self._is_several = NamedSharding(mesh, PartitionSpec()), mesh.is_multi_process
        self.is_first = not self._is_several or jax.process_index() == 0
        self._mean = jax.jit(_mean, out_shardings=self._everywhere)
        self._drift = jax.jit(_drift, out_shardings=self._everywhere)
        self._programs: dict[Any, Callable] = {}

    def decided(self, decide: Callable[[], T]) -> T:
        """The plain JSON that the first process returns. All raise its ValueError or OSError."""
        if not self._is_several:
            return decide()
        text, problem = "", None
        if self.is_first:
            try:
                text = json.dumps({"value": decide()})
            except (ValueError, OSError) as error:
                text, problem = json.dumps({"problem": str(error)[:600]}), error
        sent = np.frombuffer(text.encode().ljust(_DECISION_BYTES), np.uint8)
        found = json.loads(np.asarray(multihost_utils.broadcast_one_to_all(sent), np.uint8).tobytes())
        if "problem" in found:
            raise problem or ValueError(found["problem"])
        return found["value"]

    def mean(self, tree: Any) -> Any:
        """The mean over the workers in float32, and worker 0's whole numbers, on one device of this process."""
        return jax.tree.map(lambda x: x.addressable_data(0), jax.block_until_ready(self._mean(tree)))

    def drift(self, before: Any, after: Any) -> list[float]:
        """`moved`, `size` and `shrunk` of a `Drift`, for the means of these parameters."""
        return np.asarray(self._drift(before, after).addressable_data(0)).tolist()

    def added(self, tree: Any, change: Any) -> Any:
        """`tree`, which is donated, with the first process's float32 `change` added for each worker."""
        return self._changed(_add, tree, change)

    def replaced(self, tree: Any, new: Any) -> Any:
        """`tree` with the first process's `new`, which is like its `mean`, for each worker."""
        return self._changed(_replace, tree, new)

    def _changed(self, rule: Callable, tree: Any, new: Any) -> Any:
        if self._is_several:
            zeros = lambda x: np.zeros(x.shape, x.dtype)  # noqa: E731
            new = new if self.is_first else jax.tree.map(zeros, like_mean(tree))
            new = jax.tree.map(
                lambda x: place_host_array(np.asarray(x), self._everywhere),
                multihost_utils.broadcast_one_to_all(new),
            )
        else:
            new = jax.device_put(new, self._everywhere)
        shardings = jax.tree.map(lambda x: x.sharding, tree)
        key = (rule, jax.tree.structure(tree), *jax.tree.leaves(shardings))
        if key not in self._programs:
            self._programs[key] = jax.jit(
                lambda *trees: jax.tree.map(rule, *trees),
                out_shardings=shardings,
                donate_argnums=(0,) if rule is _add else (),
            )
        return jax.block_until_ready(self._programs[key](tree, new))


def like_mean(tree: Any) -> Any:
    """Shapes and dtypes of `Whole.mean`."""
    return jax.eval_shape(_mean, jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype), tree))


def _mean(tree: Any) -> Any:
    def mean(x: jax.Array) -> jax.Array:
        x = jax.device_put(x, jax.memory.Space.Device)
        return x.astype(jnp.float32).mean(axis=0) if jnp.issubdtype(x.dtype, jnp.floating) else x[0]

    return jax.tree.map(mean, tree)


def length(tree: Any) -> jax.Array:
    """Of all arrays as one vector, float32 (); a large number if that overflows."""
    return jnp.minimum(jnp.sqrt(sum(jnp.sum(jnp.square(x)) for x in jax.tree.leaves(tree))), 1e30)


def _drift(before: Any, after: Any) -> jax.Array:
    xs, ys = (jax.tree.leaves(_mean(tree)) for tree in (before, after))
    old, new = (jnp.stack([length(x) for x in leaves]) for leaves in (xs, ys))
    # By entries, not by length: the scales of norms are few, and longer than all matrices together.
    shares = np.array([x.size for x in xs], np.float32)
    shrunk = jnp.where(new < old, 1 - new / old, 0.0) @ (shares / shares.sum())
    return jnp.nan_to_num(jnp.stack([length(list(map(jnp.subtract, ys, xs))), length(new), shrunk]), nan=1e30)


def _add(x: jax.Array, change: jax.Array) -> jax.Array:
    return (x + change[None]).astype(x.dtype)


def _replace(x: jax.Array, new: jax.Array) -> jax.Array:
    return jnp.broadcast_to(new.astype(x.dtype), x.shape)
