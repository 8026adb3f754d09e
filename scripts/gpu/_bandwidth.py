"""Compares the bandwidth of single kernels with that of a copy, for scripts/gpu/check.py.

To time a kernel, one program runs several calls in a row, enough to take about a millisecond. After a warm-up, the host
measures the time from its start to its end. So dispatch and launch of each call overlap with the calls before it. Runs of
the kernel and of a copy take turns, and each share is a ratio of neighbouring runs, so a drifting clock rate changes little.
"""

import functools
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels._arg_specs import Call
from scripts.gpu._calls import OPS, Op
from scripts.gpu._prng import make_key
from scripts.gpu._run import (
    KERNELS,
    OUT_OF_TIME,
    REFERENCE,
    Limits,
    Row,
    absent,
    brief,
    compile_function,
    form,
    memory_limit,
    quick_shape,
)

# A call is large if its first array has this many entries; a mask has the fewest, in words.
LARGE = 1 << 19
# Bytes that one timed program moves, in about a millisecond on an H200.
PROGRAM_BYTES = 4e9


def in_a_row(op: Op, call: Call, run: Callable[..., Any], times: int) -> Callable[..., Any]:
    """Makes a program of `times` calls, which returns the arrays that were written in place, and all other outputs.

    Calls that write in place use the result of the call before. For other operations, a list with one copy for each call
    takes the place of the smallest array: XLA would keep only one of several equal calls, even behind an optimization
    barrier.
    """
    follows, varied = op.follows(call), smallest(call)

    def program(*arrays):
        arrays, outputs = list(arrays), []
        versions = arrays[varied]
        for i in range(times):
            if not follows:
                arrays[varied] = versions[i]
            out = jax.tree.leaves(run(*arrays))
            for number, output in follows.items():
                arrays[number] = out[output].reshape(arrays[number].shape)
            outputs.append([x for output, x in enumerate(out) if output not in follows.values()])
        return [arrays[number] for number in follows], outputs[-1] if follows else outputs

    return program


def smallest(call: Call) -> int:
    """The position of the array with the fewest bytes."""
    return min(range(len(call.arrays)), key=lambda i: call.arrays[i].size * call.arrays[i].dtype.itemsize)


def several(op: Op, call: Call, arrays: tuple[Any, ...], times: int) -> tuple[Any, ...]:
    """Converts the arrays of one call to the arguments of the program by `in_a_row`."""
    if op.follows(call):
        return arrays
    varied = smallest(call)
    array = arrays[varied]
    copies = [jnp.copy(array) if isinstance(array, jax.Array) else array for _ in range(times)]
    return (*arrays[:varied], copies, *arrays[varied + 1 :])


class Repeated:
    """A program of several calls, which can run repeatedly on the same arrays."""

    def __init__(self, op: Op, call: Call, implementation: str, quick: bool, draw: Callable[..., Any]):
        self.bytes = op.moved(call)
        # Calls that are not in place keep what they move, and the reference needs temporary memory besides.
        fitting = max(1, memory_limit() / 5 / self.bytes)
        self.times = 2 if quick else int(min(32, fitting, max(4, math.ceil(PROGRAM_BYTES / self.bytes))))
        self.follows = tuple(op.follows(call))
        run = form(op, call, implementation, quick and implementation != REFERENCE)
        shapes = several(op, call, call.arrays, self.times)
        self.program = compile_function(in_a_row(op, call, run, self.times), *shapes, donate=self.follows)
        self.arrays = list(several(op, call, draw(make_key(1)), self.times))
        self.secs()

    def secs(self) -> float:
        """Seconds of one call."""
        start = time.perf_counter()
        replaced, _ = jax.block_until_ready(self.program(*self.arrays))
        taken = time.perf_counter() - start
        for number, array in zip(self.follows, replaced, strict=True):
            self.arrays[number] = array
        return taken / self.times


class Copy:
    """Computes x + 1 in place on a buffer larger than any cache, to measure the bandwidth that a kernel can reach."""

    def __init__(self, quick: bool):
        self.x = jnp.zeros((1 << 16 if quick else 1 << 28,), jnp.float32)
        self.times = 4

        def program(x):
            for _ in range(self.times):
                x = jax.lax.optimization_barrier(x + 1.0)
            return x

        self.program = compile_function(program, self.x, donate=(0,))
        self.bytes_per_sec()

    def bytes_per_sec(self) -> float:
        """Runs the program; returns its bandwidth."""
        start = time.perf_counter()
        self.x = jax.block_until_ready(self.program(self.x))
        return self.times * 2 * self.x.nbytes / (time.perf_counter() - start)


def bandwidth(name: str, limits: Limits) -> Iterator[Row]:
    """Measures an operation's kernels and its plain-JAX form on the large shapes, next to a copy."""
    op, copy = OPS[name], Copy(limits.quick)
    for spec, call in op.calls.items():
        if spec != quick_shape(op) if limits.quick else call.arrays[0].size < LARGE:
            continue
        draw = jax.jit(functools.partial(op.inputs, call))
        for implementation in (REFERENCE,) if limits.quick else (*KERNELS, REFERENCE):
            row = {"op": name, "spec": spec, "implementation": implementation, "bytes": op.moved(call)}
            if limits.over:
                yield row | OUT_OF_TIME
                continue
            try:
                yield row | _time_against_copy(
                    Repeated(op, call, implementation, limits.quick, draw), copy, limits
                )
            except NotImplementedError as error:
                yield from absent(row, error)
            except Exception as error:
                yield row | {"status": "error", "detail": brief(error)}


def _time_against_copy(run: Repeated, copy: Copy, limits: Limits) -> Row:
    secs, copies = [], []
    for _ in limits.turns():
        copies.append(copy.bytes_per_sec())
        secs.append(run.secs())
    reached = run.bytes / np.array(secs)
    share = reached / np.array(copies)
    return {
        "status": "timed",
        "median_ms": float(np.median(secs) * 1e3),
        "gb_per_sec": float(np.median(reached) / 1e9),
        "copy_gb_per_sec": float(np.median(copies) / 1e9),
        "of_copy": float(np.median(share)),
        "of_copy_min": float(share.min()),
        "of_copy_max": float(share.max()),
        "repeats": len(secs),
        "calls_in_a_row": run.times,
    }
