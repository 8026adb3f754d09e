"""Refuses a step that loops over the axis along which its batch is split, if a worker's share of that loop is wrong.

A batch of shape (micro-batches, rows, ...) is the usual cause. JAX would clamp an index that runs past a worker's entries.

`rows.whole` is the step's graph on the global batch, or the error that prevented it, and `rows.part` that on one worker's
shard. A value's `axis` is its split axis, if it has one, and a scan's `length` is that on one worker.
"""

import collections
import math
from typing import Any

from _scape_common.split.graph import Graph, Scan, Value, While, is_float, reachable
from _scape_common.split.liveness import Liveness
from gasloc_jax._with_gossip.rows import Rows


def check_split_axis(rows: Rows, axis_name: str) -> None:
    """Raises ValueError if the step's new state depends on having all entries along the split axis."""
    if rows.num_workers == 1:
        return
    if _needs_all_entries(rows):
        raise ValueError(
            "the step loops over the axis of its batch that is split among the workers, as over micro-batches or time, but "
            "each worker has only a part of that axis. If the rows lie along the second axis, place the batch by "
            f"jax.device_put(batch, jax.P(None, {axis_name!r})) under jax.set_mesh. If it is a loop over the rows, take its "
            "length and its divisor from len(batch)."
        )


def _needs_all_entries(rows: Rows) -> bool:
    """Returns whether the step's loops carry state over the split axis, index past a worker's part, or divide by all."""
    if isinstance(rows.whole, Exception):  # as for a Python loop, whose trace grows with the entries
        return _has_fixed_divisor(rows, growth=1.5)
    graph = rows.whole.graph
    used = reachable(graph.outputs[: rows.num_state], lambda x: x.inputs)
    scans = [op for op in graph.ops if isinstance(op, Scan) and op.length != op.eqn.params["length"]]
    # Of the scans over the split axis, a carry `is_cut` if it neither stays constant nor only accumulates.
    carries = [x for op in scans for x in op.carries if x in used and x.axis is None]
    if any(x.is_cut and is_float(x) for x in carries) or _reads_past_end(graph, used):
        return True
    backward = rows.backward(graph)
    accumulates = any("jvp(" not in str(op.names) and backward.intersection(op.inner) for op in scans)
    return accumulates and _has_fixed_divisor(rows)


def _reads_past_end(graph: Graph, used: set[Value]) -> bool:
    """Returns whether a loop of the step indexes the batch past the end of a worker's shard."""
    starts: dict[Value, set[int]] = collections.defaultdict(set)
    for x in used:
        takes_an_entry = x.name in ("slice", "dynamic_slice", "gather") and x.axis is None
        if not takes_an_entry or (source := x.inputs[0]).axis is None:
            continue
        params = x.source[-1].params
        shard_length = source.length * graph.sizes.part // graph.sizes.base
        if x.name == "slice":  # in a Python loop
            starts[source].add(params["start_indices"][source.axis])
            if len(starts[source]) > 1 and max(starts[source]) >= shard_length:
                return True
        per_iteration = params["slice_sizes"][source.axis] if "slice_sizes" in params else 0
        loops = [op for op in graph.ops if isinstance(op, Scan | While) and x in op.inner]
        lengths = [op.length if isinstance(op, Scan) else math.inf for op in loops]
        if any(length * per_iteration > shard_length for length in lengths):
            return True
    return False


def _has_fixed_divisor(rows: Rows, growth: float = 0) -> bool:
    """Returns whether the step scales its gradients by the same constants for the global batch as for a worker's shard.

    Args:
      growth: also require that the global batch's backward passes have this many times more operations.
    """
    if rows.part is None or (dense := rows.program_for(rows.count)) is None:
        return False

    def factors(graph: Graph) -> set[Any]:
        scaled = Liveness(graph).followers(rows.backward(graph), through_rows=True)
        constants = (y.constant for x in scaled if x.name in ("mul", "div") for y in x.inputs)
        return {x[0].tobytes() for x in constants if x}

    of_shard, of_batch = rows.part.graph, dense.graph
    grows = len(rows.backward(of_batch)) > growth * len(rows.backward(of_shard))
    return grows and factors(of_shard) == factors(of_batch) and not rows.divides_by_count
