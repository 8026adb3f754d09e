"""Tells what to write where an outer optimizer stands in an ordinary step: outside of its axis, or in a chain.

In chain(adamw(...), gasloc(...)) both take something like a gradient and return a step against it, so that together they
climb. optax tells a transformation nothing about its neighbours: they are read from the running chain's frame, and tried on
arrays of one entry. Where that fails, nothing is known, and nothing is said.
"""

import contextlib
import functools
import warnings
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from gasloc_jax._compat import running_chains

WHAT_TO_WRITE = (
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


def num_workers_of(axis_name: str | None) -> int:
    """Workers on the axis; 1 without an axis.

    Raises:
      UnboundAxis: the axis is not bound here.
    """
    try:
        return 1 if axis_name is None else lax.axis_size(axis_name)
    except NameError as cause:
        error = UnboundAxis(
            f"axis_name must name an axis of the surrounding shard_map or pmap, got {axis_name!r}, which is not bound here. "
            "An outer optimizer acts once in many steps, on a model of each worker's own, so it is no optimizer of a single "
            f"step, alone or in a chain. {WHAT_TO_WRITE.format(axis=axis_name)} In a shard_map of your own, call init "
            "inside it too."
        )
        error.axis_name = str(axis_name)
        raise error from cause


def is_outer_state(x: Any) -> bool:
    """Whether it is the state of an outer optimizer here."""
    return getattr(type(x), "_fields", ())[:1] == ("round",) and type(x).__module__.startswith("gasloc_jax.")


def warn_if_chained(axis_name: str | None) -> None:
    """Warns if the calling `update` runs in a chain whose other links turn a gradient round, as an optimizer does."""
    for links, states, own, updates in running_chains():
        # After the outer step a plain factor is the user's own business, and a chain of outer steps is no inner optimizer.
        others = [i for i, state in enumerate(states) if i < own or (i > own and jax.tree.leaves(state))]
        theirs = [states[i] for i in others]
        if not others or any(map(is_outer_state, jax.tree.leaves(theirs, is_leaf=is_outer_state))):
            continue
        leaves, treedef = jax.tree.flatten((updates, theirs))
        kinds = tuple((np.ndim(x), getattr(x, "dtype", np.float32)) for x in leaves)
        if _turns_round(tuple(links[i] for i in others), treedef, kinds):
            warnings.warn(
                "an outer optimizer of gasloc_jax stands in one optax.chain with an inner optimizer, so the loss will "
                "climb: it takes the drift of many local steps, with the sign of a gradient, not an optimizer's update. "
                + WHAT_TO_WRITE.format(axis=axis_name or "data"),
                stacklevel=3,
            )
            return


@functools.lru_cache(maxsize=16)
def _turns_round(links: tuple[Any, ...], treedef: Any, kinds: tuple[Any, ...]) -> bool:
    """Whether these links make a negative update of a positive gradient, other than by the factor -1.

    That factor alone turns a worker's drift into its pseudo-gradient, which is right.
    """

    def tried() -> jax.Array:
        # Counts of 1 are past the start of a warm-up, and 0.5 is a rate as well as a decay.
        scalar = lambda dtype: 0.5 if jnp.issubdtype(dtype, jnp.floating) else 1  # noqa: E731
        params, states = treedef.unflatten(
            [jnp.full((1,) * rank, 0 if rank else scalar(dtype), dtype) for rank, dtype in kinds]
        )
        updates = jax.tree.map(jnp.ones_like, params)
        for link, state in zip(links, states, strict=True):
            try:
                updates, _ = link(updates, state, params, value=jnp.ones(()))
            except (NameError, TypeError, ValueError):
                # It needs its workers, or its real shapes, as SCAPE does. One that keeps moments counts as an optimizer.
                if any(x.ndim for x in jax.tree.leaves(state)):
                    updates = jax.tree.map(lambda x: -0.5 * x, updates)
        return jnp.stack([x.astype(jnp.float32).sum() for x in jax.tree.leaves(updates)])

    # Another thread is outside of the caller's trace and mesh, so that it gets numbers.
    with contextlib.suppress(Exception), ThreadPoolExecutor(1) as thread:
        found = thread.submit(lambda: jax.device_get(jax.jit(tried)())).result()
        return bool(found.sum() < 0 and (found != -1).any())
    return False
