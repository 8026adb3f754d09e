"""Detects an outer optimizer that is misused: outside of its axis, on a mesh that ignores nodes, or in an optax chain.

In chain(adamw(...), gasloc(...)) both transformations negate their input, so together they ascend. optax tells a
transformation nothing about its neighbours, so they are read from the running chain's frame and probed with one-entry
arrays. If that fails, there is no warning.
"""

import contextlib
import functools
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common._compat import warn
from _scape_common.mesh.nodes import FLAT_MESH, count_nodes, node_mesh_advice
from _scape_common.typing import PyTreeDef
from gasloc_jax._compat import running_chains

USAGE_ADVICE = (
    "Keep the inner optimizer alone in your training step, and wrap that step: step = gasloc_jax.with_gossip(step, "
    "gasloc_jax.gasloc(axis_name={axis!r}), local_steps=10), then state = step.init(state). For whole rounds, give the "
    "inner optimizer to gasloc_jax.make_local_step and the outer one to gasloc_jax.make_round."
)


class UnboundAxis(ValueError):
    """An outer optimizer was used outside of its workers.

    Attributes:
      axis_name: the axis that it asked for.
    """

    axis_name: str


def warn_if_flat(axis_name: str) -> None:
    """Warns if several workers of a node each send their own messages over its link."""
    workers, nodes = worker_count(axis_name), count_nodes(jax.sharding.get_abstract_mesh(), (axis_name,))
    if 1 < nodes < workers:
        warn(
            f"{FLAT_MESH}: {workers} workers on {nodes} nodes each send their own messages. "
            f"{node_mesh_advice(axis_name, nodes)} In make_round, give the outer optimizer island_axis='gpu'."
        )


def worker_count(axis_name: str | None) -> int:
    """Returns the number of workers on the axis, or 1 if `axis_name` is None.

    Raises:
      UnboundAxis: the axis is not bound here.
    """
    try:
        return 1 if axis_name is None else lax.axis_size(axis_name)
    except NameError as cause:
        error = UnboundAxis(
            f"axis_name must name an axis of the surrounding shard_map or pmap, got {axis_name!r}, which is not bound here. "
            "An outer optimizer acts once in many steps, on per-worker models, so it is not an optimizer for a single "
            f"step, alone or in a chain. {USAGE_ADVICE.format(axis=axis_name)} In a shard_map of your own, call init "
            "inside it too."
        )
        error.axis_name = str(axis_name)
        raise error from cause


def is_outer_state(x: object) -> bool:
    """Returns whether `x` is the state of one of this package's outer optimizers."""
    return getattr(type(x), "_fields", ())[:1] == ("round",) and type(x).__module__.startswith("gasloc_jax.")


def check_not_chained(axis_name: str | None) -> None:
    """Raises ValueError if the calling `update` runs in a chain whose other links negate the gradient, as optimizers do."""
    for update_fns, states, position, updates in running_chains():
        # After the outer step a plain factor is the user's own business, and a chain of outer steps is no inner optimizer.
        others = [
            i for i, state in enumerate(states) if i < position or (i > position and jax.tree.leaves(state))
        ]
        other_states = [states[i] for i in others]
        if not others or any(map(is_outer_state, jax.tree.leaves(other_states, is_leaf=is_outer_state))):
            continue
        leaves, treedef = jax.tree.flatten((updates, other_states))
        leaf_types = tuple((np.ndim(x), getattr(x, "dtype", np.float32)) for x in leaves)
        if _acts_as_optimizer(tuple(update_fns[i] for i in others), treedef, leaf_types):
            raise ValueError(
                "an outer optimizer of gasloc_jax is in one optax.chain with an inner optimizer, so the loss would "
                "climb: it takes the pseudo-gradient of many local steps, not an optimizer's update. "
                + USAGE_ADVICE.format(axis=axis_name or "data")
            )


@functools.lru_cache(maxsize=16)
def _acts_as_optimizer(update_fns: tuple[Any, ...], treedef: PyTreeDef, leaf_types: tuple[Any, ...]) -> bool:
    """Returns whether these transformations turn a positive gradient into a negative update other than -1 times it.

    The factor -1 alone correctly turns a worker's parameter change into its pseudo-gradient.
    """

    def probe() -> jax.Array:
        # Counts of 1 are past the start of a warm-up, and 0.5 is a rate as well as a decay.
        scalar = lambda dtype: 0.5 if jnp.issubdtype(dtype, jnp.floating) else 1  # noqa: E731
        params, states = treedef.unflatten(
            [jnp.full((1,) * rank, 0 if rank else scalar(dtype), dtype) for rank, dtype in leaf_types]
        )
        updates = jax.tree.map(jnp.ones_like, params)
        for update_fn, state in zip(update_fns, states, strict=True):
            try:
                updates, _ = update_fn(updates, state, params, value=jnp.ones(()))
            except NameError, TypeError, ValueError:
                # It needs its workers, or its real shapes, as SCAPE does. One that keeps moments counts as an optimizer.
                if any(x.ndim for x in jax.tree.leaves(state)):
                    updates = jax.tree.map(lambda x: -0.5 * x, updates)
        return jnp.stack([x.astype(jnp.float32).sum() for x in jax.tree.leaves(updates)])

    # Another thread is outside of the caller's trace and mesh, so it gets concrete values.
    with contextlib.suppress(Exception), ThreadPoolExecutor(1) as thread:
        responses = thread.submit(lambda: jax.device_get(jax.jit(probe)())).result()
        return bool(responses.sum() < 0 and (responses != -1).any())
    return False
