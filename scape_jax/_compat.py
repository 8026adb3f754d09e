"""Isolates this package's read-only uses of stack frames and JAX internals, on which no numerical result depends.

Each function says why there is no public way. Where what it looks for is gone it finds nothing, and its caller then gives no
advice, or asks for an argument.
"""

import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Literal, Var

from _scape_common._compat import LIBRARIES, OUR_LIBRARIES, iter_frames
from _scape_common._compat import warn as warn


def optax_callers() -> list[str]:
    """Returns the qualified names of the optax functions on the stack, since wrappers are otherwise invisible."""
    return [frame.f_code.co_qualname for package, frame in iter_frames() if package == "optax"]


def initializing_chains() -> Iterator[dict[str, Any]]:
    """Yields copies of the local variables of each optax chain whose `init` is on the stack.

    A chain tells its links nothing of each other. Only the default of `whiten`'s axis depends on this.
    """
    for package, frame in iter_frames():
        if package == "jax":  # beyond lies another trace
            return
        if package == "optax" and frame.f_code.co_qualname.endswith("chain.<locals>.init_fn"):
            yield dict(frame.f_locals)


def is_in_nnx_optimizer() -> bool:
    """Returns whether `nnx.Optimizer.update` is on the stack, since it passes plain trees."""
    return any(
        package == "flax" and frame.f_code.co_qualname == "Optimizer.update"
        for package, frame in iter_frames()
    )


def is_in_pmap() -> bool:
    """Returns whether `pmap` is on the stack, since from the inside it looks like any `shard_map`."""
    return any(Path(frame.f_code.co_filename).match("jax/_src/pmap.py") for _, frame in iter_frames())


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


def trace_constants(x: Any) -> dict[Var, Any]:
    """Returns the constants that a tracer's trace has so far."""
    try:
        return dict(x._trace.frame.constvar_to_val)
    except AttributeError:
        return {}


def _path_prefixes(packages: tuple[str, ...]) -> tuple[str, ...]:
    files = (getattr(sys.modules.get(name), "__file__", None) for name in packages)
    return tuple(file.removesuffix("__init__.py") for file in files if file)


def user_line(eqn: JaxprEqn) -> str | None:
    """Returns the file and line outside JAX and its libraries at which an equation was traced, or None if we traced it."""
    ours, libraries = _path_prefixes(OUR_LIBRARIES), _path_prefixes(LIBRARIES)
    for frame in getattr(eqn.source_info.traceback, "frames", ()):
        if frame.file_name.startswith(ours):
            return None
        if not frame.file_name.startswith(libraries):
            return f"{frame.file_name}:{frame.line_num}"
    return None


def is_ours(eqn: JaxprEqn) -> bool:
    """Returns whether this project's code has traced an equation itself, and not by way of optax or a user's function."""
    files = (x.file_name for x in getattr(eqn.source_info.traceback, "frames", ()))
    skipped = _path_prefixes(("jax",))
    return next((x for x in files if not x.startswith(skipped)), "").startswith(_path_prefixes(OUR_LIBRARIES))


def program_results(ctx: Any) -> list[tuple[Any, str]]:
    """Returns the type and the sharding axes of each result of the program that is being lowered.

    The axes are text, in which "?" means that XLA chooses. A trace does not see the out_shardings of its jit.
    """
    try:
        functions = ctx.module_context.module.body.operations
        main = next(f for f in functions if str(f.attributes["sym_name"]) == '"main"')
        results = []
        for result_type, attributes in zip(main.type.results, main.attributes["res_attrs"], strict=True):
            axes = "?"
            if "sdy.sharding" in attributes:
                axes = "".join(re.findall(r"\{.*?\}", str(attributes["sdy.sharding"])))
            results.append((result_type, axes))
        return results
    except AttributeError, KeyError, StopIteration:
        return []


def program_devices(ctx: Any) -> int:
    """Returns the device count of the program that is being lowered, since a trace does not see its in_shardings."""
    return getattr(getattr(ctx.module_context, "axis_context", None), "num_devices", 1)
