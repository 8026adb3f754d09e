"""Isolates this package's read-only use of stack frames, on which only warnings depend."""

import inspect
import warnings
from collections.abc import Iterator
from types import FrameType

OUR_LIBRARIES = ("scape_jax", "gasloc_jax", "pallas_kernels", "_scape_common")
LIBRARIES = (*OUR_LIBRARIES, "optax", "jax", "flax", "equinox", "haiku", "jmp", "contextlib")


def iter_frames() -> Iterator[tuple[str, FrameType]]:
    """Yields the top-level package and the frame of each caller, from the innermost outwards."""
    here = inspect.currentframe()
    frame = here and here.f_back
    while frame is not None:
        yield str(frame.f_globals.get("__name__")).partition(".")[0], frame
        frame = frame.f_back


def warn(message: str) -> None:
    """Warns at the line of the user's code. Before Python 3.12 `warnings.warn` cannot skip frames by their package."""
    depth = next((i for i, (package, _) in enumerate(list(iter_frames())) if package not in LIBRARIES), 1)
    warnings.warn(message, stacklevel=depth + 1)
