"""Helpers for the parts of scripts/gpu/check.py: limits, and programs from the forms of an operation."""

import dataclasses
import functools
import itertools
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax

from pallas_kernels._arg_specs import Call
from pallas_kernels._dispatch import unavailable_reason
from scripts.gpu._calls import Op

KERNELS = ("pallas", "triton")
REFERENCE = "xla"

Row = dict[str, Any]
OUT_OF_TIME = {"status": "not run", "detail": "out of time"}


@dataclasses.dataclass(frozen=True)
class Limits:
    """Limits of a task.

    Attributes:
      quick: use small shapes on a CPU, with interpreted kernels.
      repeats: timed runs of each kernel.
      until: the time.time() when the task must end; it leaves out repeats and shapes.
    """

    quick: bool
    repeats: int
    until: float = math.inf

    @property
    def over(self) -> bool:
        return time.time() > self.until

    def turns(self) -> Iterator[int]:
        """Counts the repeats of a timing. Once the time is over, it stops after the third."""
        return itertools.takewhile(lambda turn: turn < 3 or not self.over, range(self.repeats))


def quick_shape(op: Op) -> str:
    """Ten rows, of which the last is shorter; or 13 entries where Mosaic's interpreter would call Python for each."""
    return "tiny" if "tiny" in op.calls else "odd_tail"


def memory_limit() -> float:
    """Returns the bytes that JAX may allocate on the device, or infinity if it does not say."""
    return (jax.devices()[0].memory_stats() or {}).get("bytes_limit") or math.inf


def brief(error: BaseException) -> str:
    """Describes an error in one line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())}"[:600]


def compile_function(function: Callable[..., Any], *shapes: Any, donate: tuple[int, ...] = ()) -> Any:
    """Compiles a function for these shapes."""
    return jax.jit(function, donate_argnums=donate).lower(*shapes).compile()


def form(op: Op, call: Call, implementation: str, quick: bool) -> Callable[..., Any]:
    """Binds the static arguments of an operation; if quick, kernels are interpreted."""
    options = {"interpret": True} if quick and implementation in KERNELS else {}
    return functools.partial(op.function, **call.static, implementation=implementation, **options)


def absent(row: Row, error: NotImplementedError) -> Iterator[Row]:
    """Yields a row that says why a kernel cannot run here, unless there is no such kernel."""
    kernel = row["implementation"]
    if f"has no {kernel!r} kernel" in str(error):
        return
    # Compilers raise this type too, and then the kernel has failed.
    is_missing = kernel == "triton" and unavailable_reason(kernel)
    is_refused = f"no {kernel!r} kernel for this call" in str(error)
    yield row | {"status": "not here" if is_missing or is_refused else "error", "detail": str(error)}
