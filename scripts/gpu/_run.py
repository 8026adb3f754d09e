"""Helpers for the parts of scripts/gpu/check.py: limits, and programs from the forms of an operation."""

import dataclasses
import functools
import math
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax

from pallas_kernels import _pallas
from pallas_kernels._arg_specs import Call
from scripts.gpu._calls import Op

KERNELS = ("pallas", "triton")
REFERENCE = "xla"

Row = dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Limits:
    """Limits of a task.

    Attributes:
      quick: use small shapes on a CPU, with interpreted kernels.
      parameters: size of the model whose update is timed.
      repeats: timed runs of each kernel.
      until: the time.time() when the task must end; it leaves out repeats and shapes.
    """

    quick: bool
    parameters: int
    repeats: int
    until: float = math.inf

    @property
    def over(self) -> bool:
        return time.time() > self.until


def quick_shape(op: Op) -> str:
    """Ten rows, of which the last is shorter; or 13 entries where Mosaic's interpreter would call Python for each."""
    return "tiny" if "tiny" in op.calls and not _pallas.has_backend() else "odd_tail"


def brief(error: BaseException) -> str:
    """Describes an error in one line."""
    return f"{type(error).__name__}: {' '.join(str(error).split())}"[:600]


def compiled(function: Callable[..., Any], *shapes: Any, donate: tuple[int, ...] = ()) -> Any:
    """Compiles a function for these shapes."""
    return jax.jit(function, donate_argnums=donate).lower(*shapes).compile()


def form(op: Op, call: Call, implementation: str, quick: bool) -> Callable[..., Any]:
    """Binds the static arguments of an operation; if quick, kernels are interpreted."""
    options = {"interpret": True} if quick and implementation in KERNELS else {}
    return functools.partial(op.function, **call.static, implementation=implementation, **options)


def absent(row: Row, error: NotImplementedError) -> Iterator[Row]:
    """Yields a row that says why a kernel cannot run here, unless there is no such kernel."""
    if f"has no {row['implementation']!r} kernel" not in str(error):
        yield row | {"status": "not here", "detail": str(error)}


def key_like() -> Any:
    return jax.eval_shape(lambda: jax.random.key(0))
