"""Detects an outer optimizer that is misused: outside of its axis, on a mesh that ignores nodes, or in an optax chain."""

import jax
from jax import lax

from _scape_common._compat import warn
from _scape_common.mesh.nodes import FLAT_MESH, count_nodes, node_mesh_advice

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


def chained_message(axis_name: str | None) -> str:
    return (
        "an outer optimizer of gasloc_jax is in one chain with an inner optimizer, so the loss would climb: it takes the "
        "pseudo-gradient of many local steps, and its updates are added to the parameters. "
        + USAGE_ADVICE.format(axis=axis_name or "data")
    )
