"""Finds which of several equal chunks a slice takes.

The answer must hold at two batch sizes: that of the base trace, from which the graph has its shapes, and that of a part,
which is one worker's micro-batch. `x.axis` is the batch axis of a value, and `x.constant` a literal's values in two traces.
"""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np

from _scape_common.split.graph import Bind, Scan, Sizes, Value, reachable
from _scape_common.split.row_indices import COPIES, unwrapped

_ARITHMETIC = {"add": np.add, "mul": np.multiply}


def chunk_of(x: Value, op: Bind, axis: int, loops: Mapping[Value, Scan], sizes: Sizes) -> int | Scan | None:
    """Returns the number of the chunk that `x` is, or the loop that takes each chunk in turn, or None if it is neither.

    Args:
      x, op: the result of a slice, dynamic slice, split or unstack, and that operation.
      axis: along which its operand is cut.
      loops: the loop of each carry and scanned slice.
    """
    length = x.inputs[0].aval.shape[axis]
    if x.name in ("split", "unstack"):
        return op.outputs.index(x) if len({y.aval.shape for y in op.outputs}) == 1 else None
    size, loop = x.aval.shape[axis], None

    # Each pair has the value in the base trace and that on a part, since one of them may fit by chance.
    def in_both(n: float, grows: bool) -> tuple[float, float]:
        return n, n * sizes.part / sizes.base if grows else n

    if x.name == "slice":
        starts = [params["start_indices"][axis] for params in (op.eqn.params, op.params())]
    else:
        start = x.inputs[1 + axis]
        sources = reachable([start], lambda y: [] if y in loops else y.inputs)
        loop = next((loops[y] for y in sources if y in loops), None)
        starts = [_evaluate(start, loop, sizes, on_part) for on_part in (False, True)]
    # A chunk's number is its start over its size. In a loop, that is an array with an entry for each iteration.
    numbers = [np.divide(first, n) for first, n in zip(starts, in_both(size, x.axis == axis), strict=True)]
    if loop:
        counts = in_both(length / size, x.is_per_device)
        takes_each_in_turn = all(map(np.array_equal, numbers, map(np.arange, counts), strict=True))
        return loop if takes_each_in_turn else None
    in_base, on_part = numbers
    is_chunk = in_base == on_part and in_base % 1 == 0 and not x.is_per_device
    return int(in_base) if is_chunk else None


def _evaluate(x: Value, loop: Scan | None, sizes: Sizes, on_part: bool) -> Any:
    """Returns an integer's value in each iteration of a loop, or NaN if that takes more than sums and products.

    The value is that at the size of a part if `on_part`, and otherwise that in the base trace.
    """
    x = unwrapped(x)
    if x.constant is not None:
        return sizes.of_part(*x.constant) if on_part and x.axis is None else x.constant[0]
    if loop:
        iterations = np.arange(loop.length if on_part else loop.eqn.params["length"])
        if x.name == "iota" and x.aval.ndim == 1:
            return iterations
        if x in loop.carries:  # Only a counter is understood, to which each iteration adds the same.
            start, result = x.inputs
            if result.name != "add" or result.inputs[0] is not x or loop.eqn.params["reverse"]:
                return math.nan
            increment = _evaluate(result.inputs[1], None, sizes, on_part)
            return _evaluate(start, None, sizes, on_part) + iterations * increment
    if x.name in _ARITHMETIC:
        return _ARITHMETIC[x.name](*(_evaluate(y, loop, sizes, on_part) for y in x.inputs))
    is_copy = x.name in (*COPIES, "broadcast_in_dim") and len(x.inputs) == 1
    return _evaluate(x.inputs[0], loop, sizes, on_part) if is_copy else math.nan
