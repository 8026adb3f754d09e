"""Isolates this package's use of stack frames, on which only warnings depend, and of private names of JAX."""

import contextlib
import copy
import functools
import inspect
import os
import warnings
from collections.abc import Callable, Iterator
from types import FrameType
from typing import Any

import jax
from jax.extend.core import JaxprEqn, Var

from _scape_common.imports import api_error, try_import, warn_api_changed

OUR_LIBRARIES = ("scape_jax", "gasloc_jax", "pallas_kernels", "_scape_common")
LIBRARIES = (*OUR_LIBRARIES, "optax", "jax", "flax", "equinox", "haiku", "jmp", "contextlib")
_POD_NAME_SECS = 300  # until the name of the first host must resolve


def iter_frames() -> Iterator[tuple[str, FrameType]]:
    """Yields the top-level package and the frame of each caller, from the innermost outwards."""
    here = inspect.currentframe()
    frame = here and here.f_back
    while frame is not None:
        yield str(frame.f_globals.get("__name__")).partition(".")[0], frame
        frame = frame.f_back


def warn(message: str) -> None:
    """Warns at the line of the user's code. `skip_file_prefixes` would stop at a dataclass's generated methods."""
    depth = next((i for i, (package, _) in enumerate(list(iter_frames())) if package not in LIBRARIES), 1)
    warnings.warn(message, stacklevel=depth + 1)


def lower_primitives(closed: Any) -> Any:
    """Returns a closed jaxpr in which the primitives of hijax are replaced by what they compute. JAX has no public way."""
    if not closed.is_high:
        return closed
    from jax._src.interpreters.partial_eval import lower_jaxpr2

    return lower_jaxpr2(closed)


def _unbatched(x: Any) -> Any:
    """Returns the tracer that holds all entries of one under `vmap`, which runs workers that share a device."""
    while type(x).__name__ == "BatchTracer":
        x = getattr(x, "val", None)
    return x


def tracer_variable(x: Any) -> Var | None:
    """Returns the jaxpr variable for which a tracer stands, or None."""
    variable = getattr(_unbatched(x), "val", None) if isinstance(x, jax.core.Tracer) else None
    return variable if isinstance(variable, Var) else None


def trace_readers(x: Any) -> list[Callable[[], list[JaxprEqn]]]:
    """Returns functions that list the equations of a tracer's trace and of those around it, including later equations.

    The functions hold tracers, so there are none while JAX checks for leaked ones.
    """
    readers = []
    with contextlib.suppress(AttributeError):  # also raised beyond the outermost trace
        trace = _unbatched(x)._trace
        while not jax.check_tracer_leaks.value:
            # JAX replaces the frame's list when the trace ends, and a shallow copy keeps the filled one.
            readers.append(copy.copy(trace.frame).get_eqns)
            trace = trace.parent_trace
    return readers


def discharge_references(closed: Any) -> tuple[Any, list[Any]]:
    """Replaces a closed jaxpr's reads and writes of `jax.Ref`s by pure operations. JAX has no public way to do that.

    Returns:
      The pure jaxpr, and the references that the function closes over and writes. The jaxpr's outputs are the function's
      own, followed by the new value of each of these references. Its `consts` still hold the references themselves, so
      read their values before you evaluate it.
    """
    reference_effects = ("Read", "Write", "Accum", "InternalMutable")
    if not any(type(x).__name__.startswith(reference_effects) for x in closed.effects):
        return closed, []
    from jax._src.state.discharge import discharge_state

    # JAX discharges only arguments, so the constants become arguments first, and constants again at the end.
    with_arguments = jax.make_jaxpr(lambda consts, args: jax.core.eval_jaxpr(closed, consts, *args))
    pure = discharge_state(with_arguments([x.aval for x in closed.constvars], closed.in_avals))
    constvars, invars = pure.invars[: len(closed.consts)], pure.invars[len(closed.consts) :]
    # After the function's own results comes each reference's last value, which is its first if it is only read.
    results, last_values = pure.outvars[: len(closed.outvars)], pure.outvars[len(closed.outvars) :]
    references = [(x, var) for x, var in zip(closed.consts, constvars, strict=True) if isinstance(x, jax.Ref)]
    pairs = zip(references, last_values, strict=True)
    written = [(reference, last) for (reference, first), last in pairs if last is not first]
    jaxpr = pure.replace(
        constvars=[*pure.constvars, *constvars],
        consts=[*pure.consts, *closed.consts],
        invars=invars,
        outvars=[*results, *(last for _, last in written)],
    )
    return jaxpr, [reference for reference, _ in written]


def coordination() -> tuple[Any, int, int] | None:
    """Returns JAX's private (coordination client, rank, process count) without starting devices, or None if alone."""
    if not jax.distributed.is_initialized():
        return None
    try:
        state = try_import("jax._src.distributed").global_state
        return state.client, state.process_id, state.num_processes
    except AttributeError as error:
        raise RuntimeError(api_error("JAX", "a run can have only one process")) from error


@functools.cache
def tpu_pod() -> tuple[str, int, int] | None:
    """Returns the coordinator, the number of hosts and this one's index in a TPU pod, or None for a single host.

    JAX's public detection would also start its service, without TLS. It asks the cloud's metadata only on a host with TPUs.
    """
    clusters = try_import("jax._src.clusters", "GkeTpuCluster", "GceTpuCluster")
    if clusters is None:
        warn_api_changed("JAX", "the hosts of a TPU pod must be joined by hand")
    if clusters is None or jax.config.jax_platforms == "cpu":
        return None
    pod = next((x for x in (clusters.GkeTpuCluster, clusters.GceTpuCluster) if x.is_env_present()), None)
    if pod is None:
        return None
    # Hosted notebooks have one host, and no metadata in which JAX could look for further slices.
    is_one_slice = "TPU_SKIP_MDS_QUERY" in os.environ and "MEGASCALE_NUM_SLICES" not in os.environ
    if is_one_slice and len(pod._get_worker_list_in_slice()) == 1:
        return None
    if (count := pod.get_process_count()) == 1:
        return None
    address = pod.get_coordinator_address(_POD_NAME_SECS, os.environ.get("JAX_COORDINATOR_PORT"))
    return address, count, pod.get_process_id()


def set_gloo_address(address: str) -> None:
    """Makes gloo listen at this address, for which JAX has no setting."""
    jaxlib = getattr(try_import("jax._src.lib"), "_jax", None)
    if jaxlib is None or not hasattr(jaxlib, "make_gloo_tcp_collectives"):
        warn_api_changed("JAX", "hosts reach each other only by what their names resolve to")
        return
    jaxlib.make_gloo_tcp_collectives = functools.partial(jaxlib.make_gloo_tcp_collectives, hostname=address)
