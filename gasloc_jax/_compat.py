"""Isolates this package's read-only use of stack frames, on which only a warning depends."""

from collections.abc import Iterator
from typing import Any

from _scape_common._compat import iter_frames


def running_chains() -> Iterator[tuple[Any, Any, int, Any]]:
    """Yields (update functions, states, current position, its input) for each optax.chain on the stack.

    A chain tells its links nothing of each other. If optax has other variables than these, no chain is found.
    """
    for package, frame in iter_frames():
        if package == "optax" and frame.f_code.co_name == "update_fn":
            found = dict(frame.f_locals)
            if {"update_fns", "state", "new_state", "updates"} <= set(found):
                yield found["update_fns"], found["state"], len(found["new_state"]), found["updates"]
