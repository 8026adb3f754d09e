"""Exits a command quietly when its output pipe is closed, as after `| head`."""

import contextlib
import os
import select
import sys
from collections.abc import Iterator

SIGPIPE = 13  # Windows has no such signal.
EXIT_CODE = 128 + SIGPIPE


def silence_closed_pipes() -> bool:
    """Redirects stdout and stderr to /dev/null if their pipe is closed. Returns whether either was."""
    closed = [descriptor for descriptor in (1, 2) if _is_pipe_closed(descriptor)]
    with open(os.devnull, "w") as nowhere:
        for descriptor in closed:
            os.dup2(nowhere.fileno(), descriptor)
        # The trainer may have moved Python's output to another descriptor. A replaced sys.stdout may have none.
        with contextlib.suppress(AttributeError, OSError, ValueError):
            descriptor = sys.stdout.fileno()
            if _is_pipe_closed(descriptor):
                os.dup2(nowhere.fileno(), descriptor)
                return True
    return bool(closed)


def _is_pipe_closed(descriptor: int) -> bool:
    if not hasattr(select, "poll"):  # Windows cannot tell.
        return True
    poll = select.poll()
    poll.register(descriptor, select.POLLOUT)
    return any(events & (select.POLLERR | select.POLLHUP) for _, events in poll.poll(0))


def exit_if_closed(error: BaseException) -> None:
    """Exits if a closed output caused the error. A connection to another process raises the same kind."""
    if isinstance(error, BrokenPipeError) and silence_closed_pipes():
        sys.exit(EXIT_CODE)


@contextlib.contextmanager
def until_closed() -> Iterator[None]:
    """Wraps a command so that it exits quietly when its output pipe is closed."""
    failed = False
    try:
        yield
    except BaseException as error:
        exit_if_closed(error)
        failed = not isinstance(error, SystemExit) or bool(error.code)
        raise
    finally:
        try:
            if sys.stdout is not None:
                sys.stdout.flush()  # At Python's exit, a failure would be printed.
        except BrokenPipeError:
            was_closed = silence_closed_pipes()
            if was_closed and not failed:  # A failure keeps its own exit code.
                sys.exit(EXIT_CODE)
        except OSError:  # Python reports a full disk when it tries again.
            pass
