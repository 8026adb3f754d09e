"""Gives a worker whose rows have no targets a zero gradient, where its masked mean would be 0 / 0."""

import dataclasses
from typing import Any

import jax.numpy as jnp
from jax import lax

from _scape_common.split.graph import Apply, Bind, Graph, Nested, Op, Value, is_float, reachable
from _scape_common.split.liveness import Liveness


def guard_divisions(graph: Graph, batch: list[Value], state: list[Value], backward: set[Value]) -> Graph:
    """Returns the graph with each division by a count of 0 turned into one by 1, or `graph` itself if it has none.

    A count is a single number that follows from the batch or from random draws, and from weights only by a comparison.
    Divisions that the new state does not need are left alone, since a 0 among the results would pass for a loss.
    `batch` and `state` are the graph's arguments, and `backward` the values of its backward passes. A value's readers are
    computed directly from it, and its followers in any number of steps.
    """
    liveness = Liveness(graph)
    from_model = reachable(filter(is_float, state), lambda x: filter(is_float, liveness.readers[x]))
    from_model |= liveness.followers(backward & from_model, through_rows=True)
    from_batch = liveness.followers([*batch, *graph.draws], through_rows=True)
    counts = {x for x in from_batch - from_model if getattr(x.aval, "size", 0) == 1}
    used = reachable(graph.outputs[: len(state)], lambda x: x.inputs)
    divisions = {x for x in used if x.name == "div" and is_float(x) and x.inputs[1] in counts}

    def guard(op: Op) -> Op:
        if isinstance(op, Nested):
            return dataclasses.replace(op, bodies=[list(map(guard, body)) for body in op.bodies])
        is_chosen = isinstance(op, Bind) and divisions.intersection(op.outputs)
        return Apply(op.eqn, op.names, op.outputs, _divide) if is_chosen else op

    return dataclasses.replace(graph, ops=list(map(guard, graph.ops))) if divisions else graph


def _divide(_: Any, total: Any, count: Any) -> Any:
    return lax.div(total, jnp.where(count == 0, jnp.ones_like(count), count))
