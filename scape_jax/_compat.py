"""Isolates this package's read-only uses of stack frames and JAX internals, on which no numerical result depends.

Each function says why there is no public way. Where what it looks for is gone it finds nothing, and its caller then gives no
advice, or asks for an argument.
"""

import copy
import inspect
import re
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from types import FrameType
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Literal, Var

_LIBRARIES = ("scape_jax", "pallas_kernels", "_scape_common", "optax", "jax", "flax", "equinox", "contextlib")


def _iter_frames() -> Iterator[tuple[str, FrameType]]:
    """Yields the top-level package and the frame of each caller, from the innermost outwards."""
    here = inspect.currentframe()
    frame = here and here.f_back
    while frame is not None:
        yield str(frame.f_globals.get("__name__")).partition(".")[0], frame
        frame = frame.f_back


def warn(message: str) -> None:
    """Warns at the line of the user's code. Before Python 3.12 `warnings.warn` cannot skip frames by their package."""
    depth = next((i for i, (package, _) in enumerate(list(_iter_frames())) if package not in _LIBRARIES), 1)
    warnings.warn(message, stacklevel=depth + 1)


def optax_callers() -> list[str]:
    """Returns the qualified names of the optax functions on the stack, since wrappers are otherwise invisible."""
    return [frame.f_code.co_qualname for package, frame in _iter_frames() if package == "optax"]


def running_chains(function: str) -> Iterator[dict[str, Any]]:
    """Yields copies of the local variables of each optax chain whose "init_fn" or "update_fn" is on the stack.

    A chain tells its links nothing of each other.
    """
    names = [f"{chain}.<locals>.{function}" for chain in ("chain", "named_chain")]
    for package, frame in _iter_frames():
        if package == "jax":  # beyond lies another trace
            return
        if package == "optax" and frame.f_code.co_qualname in names:
            yield dict(frame.f_locals)


def is_in_pmap() -> bool:
    """Returns whether `pmap` is on the stack, since from the inside it looks like any `shard_map`."""
    return any(Path(frame.f_code.co_filename).match("jax/_src/pmap.py") for _, frame in _iter_frames())


def tracer_origin(x: Any) -> tuple[str | None, dict[str, Any], list[Any]]:
    """Returns the primitive, parameters and inputs that produced a tracer. JAX has no public view of an open trace."""
    try:
        return x.parent.primitive.name, x.parent.params, x.parent.in_tracers
    except AttributeError:
        return None, {}, []


def literal_value(x: Any) -> Any:
    """Returns the value of a tracer that stands for a constant, or None."""
    literal = getattr(x, "val", None) if isinstance(x, jax.core.Tracer) else None
    return literal.val if isinstance(literal, Literal) else None


def tracer_variable(x: Any) -> Var | None:
    """Returns the jaxpr variable for which a tracer stands, or None."""
    variable = getattr(x, "val", None) if isinstance(x, jax.core.Tracer) else None
    return variable if isinstance(variable, Var) else None


def trace_reader(x: Any) -> Callable[[], list[JaxprEqn]] | None:
    """Returns a function that lists the equations of a tracer's trace, including those that are added later.

    The function holds tracers, so there is none while JAX checks for leaked ones.
    """
    try:
        # JAX replaces the frame's list when the trace ends, and a shallow copy keeps the filled one.
        return None if jax.check_tracer_leaks.value else copy.copy(x._trace.frame).get_eqns
    except AttributeError:
        return None


def user_line(eqn: JaxprEqn) -> str:
    """Returns the file and line outside JAX and its libraries at which an equation was traced, or "the step"."""
    files = (getattr(sys.modules.get(name), "__file__", None) for name in _LIBRARIES)
    prefixes = tuple(file.removesuffix("__init__.py") for file in files if file)
    frames = getattr(eqn.source_info.traceback, "frames", ())
    return next(
        (f"{x.file_name}:{x.line_num}" for x in frames if not x.file_name.startswith(prefixes)), "the step"
    )


def program_results(ctx: Any) -> list[tuple[Any, str]]:
    """Returns the type and the sharding axes of each result of the program that is being lowered.

    "?" among these leaves one to XLA. A trace does not see the out_shardings of its jit.
    """
    try:
        functions = ctx.module_context.module.body.operations
        main = next(f for f in functions if str(f.attributes["sym_name"]) == '"main"')
        return [
            (
                kind,
                "".join(re.findall(r"\{.*?\}", str(given["sdy.sharding"])))
                if "sdy.sharding" in given
                else "?",
            )
            for kind, given in zip(main.type.results, main.attributes["res_attrs"], strict=True)
        ]
    except (AttributeError, KeyError, StopIteration):
        return []


def program_devices(ctx: Any) -> int:
    """Returns the device count of the program that is being lowered, since a trace does not see its in_shardings."""
    return getattr(getattr(ctx.module_context, "axis_context", None), "num_devices", 1)
