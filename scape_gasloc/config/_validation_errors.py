"""Collects wrong settings and reports them together, one per line."""

from __future__ import annotations

import contextlib
import contextvars
import difflib
from collections.abc import Iterator, Sequence

_gathered: contextvars.ContextVar[list[str] | None] = contextvars.ContextVar("gathered", default=None)


@contextlib.contextmanager
def gathered() -> Iterator[list[str]]:
    """Collects the problems recorded in the block and raises them as one ValueError. Only the outermost block raises."""
    outer = _gathered.get()
    if outer is not None:
        yield outer
        return
    problems: list[str] = []
    token = _gathered.set(problems)
    try:
        yield problems
    finally:
        _gathered.reset(token)
    if len(problems) == 1:
        raise ValueError(problems[0])
    if problems:
        raise ValueError(f"{len(problems)} settings are wrong:\n  " + "\n  ".join(problems))


def record_problem(problem: str) -> None:
    """Adds a problem to those of the surrounding `gathered`, or raises it if there is none."""
    problems = _gathered.get()
    if problems is None:
        raise ValueError(problem)
    if problem not in problems:  # an option parser makes a section more than once
        problems.append(problem)


def require(condition: bool, problem: str) -> bool:
    """Records `problem` unless `condition` holds, and returns the condition. NaN fails every comparison."""
    if not condition:
        record_problem(problem)
    return condition


def did_you_mean(name: str, known: Sequence[str]) -> str:
    """Returns " Did you mean 'x'?" with the closest known name, or "" if none is close."""
    near = difflib.get_close_matches(str(name), [str(k) for k in known], n=1)
    return f" Did you mean {near[0]!r}?" if near else ""
