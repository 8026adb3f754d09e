"""Tasks that scripts/gpu/check.py runs in a separate process: checks and times of kernels."""

import functools
import os
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from scripts.gpu._bandwidth import bandwidth
from scripts.gpu._calls import OPS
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
    quick_shape,
)

# Relative to an entry's size plus the mean size: a few rounding errors of float32, or two of bfloat16.
TOLERANCES = {"float32": 1e-5, "bfloat16": 2.0**-7}

# Exit code of a process that sent all its rows, and then found the device unusable.
UNUSABLE = 3


def describe_device() -> Row:
    """Describes the device, which may be a CPU."""
    device = jax.devices()[0]
    return {
        "platform": device.platform,
        "device": device.device_kind,
        "compute_capability": str(getattr(device, "compute_capability", "")),
        "devices": jax.device_count(),
    }


def bits(x: jax.Array) -> jax.Array:
    """The bits of floating-point numbers as integers."""
    if not jnp.issubdtype(x.dtype, jnp.floating):
        return x
    return jax.lax.bitcast_convert_type(x, jnp.dtype(f"uint{8 * x.dtype.itemsize}"))


@functools.partial(jax.jit, static_argnums=2)
def compare(got: jax.Array, want: jax.Array, exact: bool) -> tuple[jax.Array, jax.Array, jax.Array]:
    """Returns the number of wrong entries, the position of the first, and the largest relative error."""
    got, want = got.reshape(-1), want.reshape(-1)
    g, w = got.astype(jnp.float32), want.astype(jnp.float32)
    size = jnp.abs(w) + jnp.nanmean(jnp.where(jnp.isfinite(w), jnp.abs(w), jnp.nan))
    error = jnp.where((g == w) | (jnp.isnan(g) & jnp.isnan(w)), 0.0, jnp.abs(g - w) / size)
    error = jnp.where(jnp.isnan(error), jnp.inf, error)
    wrong = bits(got) != bits(want) if exact else error > TOLERANCES[want.dtype.name]
    return jnp.sum(wrong, dtype=jnp.int32), jnp.argmax(wrong), jnp.max(error, initial=0.0)


def judge(got: Any, want: Any, inexact: tuple[int, ...]) -> Row:
    """Compares all outputs; returns the status "equal" or "wrong", and what differs."""
    errors = []
    largest = 0.0
    for i, (x, y) in enumerate(zip(jax.tree.leaves(got), jax.tree.leaves(want), strict=True)):
        if (x.shape, x.dtype) != (y.shape, y.dtype):
            errors.append(f"output {i} is {x.dtype} {x.shape}, must be {y.dtype} {y.shape}")
            continue
        wrong, at, error = map(np.asarray, compare(x, y, i not in inexact))
        largest = max(largest, float(error)) if i in inexact else largest
        if wrong:
            a, b = (np.asarray(array.reshape(-1)[int(at)]) for array in (x, y))
            errors.append(f"{wrong} of {x.size} entries of output {i} differ; entry {at} is {a}, must be {b}")
    return {"status": "wrong" if errors else "equal", "detail": "; ".join(errors), "max_error": largest}


def check(name: str, limits: Limits, rest: bool = False) -> Iterator[Row]:
    """Compares each kernel of an operation with its reference on one small shape, or on the `rest` of its shapes."""
    op = OPS[name]
    first = quick_shape(op) if limits.quick else "odd_tail"
    chosen = {spec: call for spec, call in op.calls.items() if (spec != first) == rest}
    with ThreadPoolExecutor(min(8, os.cpu_count() or 1)) as pool:
        programs: dict[tuple[str, str], Future[Any]] = {}
        for spec, call in chosen.items():
            draw = functools.partial(op.inputs, call)
            programs[spec, "inputs"] = pool.submit(compile_function, draw, make_key(0))
            for implementation in (REFERENCE, *KERNELS):
                run = form(op, call, implementation, limits.quick)
                programs[spec, implementation] = pool.submit(compile_function, run, *call.arrays)
        for spec in chosen:
            if limits.over:
                pool.shutdown(wait=False, cancel_futures=True)
                yield {"op": name, "spec": spec, "implementation": "all"} | OUT_OF_TIME
            else:
                yield from _check_shape(name, spec, programs)


def _check_shape(name: str, spec: str, programs: Mapping[tuple[str, str], Future[Any]]) -> Iterator[Row]:
    """Holds the inputs and at most two results, so that the largest shape fits a card of 8 GB."""
    base = {"op": name, "spec": spec}
    try:
        inputs = programs[spec, "inputs"].result()(make_key(len(spec)))
        want = jax.block_until_ready(programs[spec, REFERENCE].result()(*inputs))
    except Exception as error:  # the other shapes run anyway
        yield base | {"implementation": REFERENCE, "status": "error", "detail": brief(error)}
        return
    for kernel in KERNELS:
        row = base | {"implementation": kernel}
        try:
            yield row | judge(programs[spec, kernel].result()(*inputs), want, OPS[name].inexact)
        except NotImplementedError as error:
            yield from absent(row, error)
        except Exception as error:
            yield row | {"status": "error", "detail": brief(error)}


def rows_of_task(task: str, limits: Limits) -> Iterator[Row]:
    """Runs a task, which is "device", "check OP", "check OP rest" or "bandwidth OP"."""
    kind, _, name = task.partition(" ")
    name, _, rest = name.partition(" ")
    if kind == "device":
        yield describe_device()
    elif limits.over:
        yield not_run(task)
    elif kind == "check":
        yield from check(name, limits, bool(rest))
    else:
        yield from bandwidth(name, limits)


def not_run(task: str) -> Row:
    """Returns the row of a task for which the time did not suffice."""
    return {"op": task.split()[1], "spec": "all", "implementation": "all"} | OUT_OF_TIME


def work(tasks: list[tuple[str, Limits]], connection: Any) -> None:
    """Runs the tasks and sends (task, row) for each row, then (task, None)."""
    for task, limits in tasks:
        try:
            for row in rows_of_task(task, limits):
                connection.send((task, row))
        except Exception as error:
            connection.send((task, {"status": "error", "detail": brief(error)}))
        connection.send((task, None))
        if not still_works():  # after an illegal access, the other tasks need a new process
            os._exit(UNUSABLE)


def still_works() -> bool:
    """Whether the device still takes work. After a fault, CUDA fails every later call of the process."""
    try:
        np.asarray(jnp.zeros((8,)) + 1.0)
    except Exception:
        return False
    return True
