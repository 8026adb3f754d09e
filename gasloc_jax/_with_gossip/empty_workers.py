"""Gives a worker whose rows have no targets a zero gradient, where its masked mean would be 0 / 0."""

import dataclasses
from typing import Any

import jax.numpy as jnp
from jax import lax

from _scape_common.split.graph import Apply, Bind, Graph, Nested, Op, Value
from _scape_common.split.liveness import Liveness
from _scape_common.split.row_rules import is_float


def guard_divisions(graph: Graph, batch: list[Value], state: list[Value]) -> Graph:
    """Returns the graph in which a division takes a count of 0 for 1, or `graph` itself if it divides by none.

    A count is a single number that follows from the batch, but from no weights.
    """
    liveness = Liveness(graph)
    of_model = liveness.followers(filter(is_float, state), through_rows=True)
    counts = {
        x for x in liveness.followers(batch, through_rows=True) - of_model if getattr(x.aval, "size", 0) == 1
    }
    divisions = {x for x in graph.values if x.name == "div" and is_float(x) and x.inputs[1] in counts}

    def guard(op: Op) -> Op:
        if isinstance(op, Nested):
            return dataclasses.replace(op, bodies=[list(map(guard, body)) for body in op.bodies])
        is_chosen = isinstance(op, Bind) and divisions.intersection(op.outputs)
        return Apply(op.eqn, op.names, op.outputs, _divide) if is_chosen else op

    return dataclasses.replace(graph, ops=list(map(guard, graph.ops))) if divisions else graph


def _divide(_: Any, total: Any, count: Any) -> Any:
    return lax.div(total, jnp.where(count == 0, jnp.ones_like(count), count))
