"""Runs notebook cells in a worker process: `python -m scape_gasloc.launch._cell_worker`.

It joins the launcher's group, then reads lines of JSON from its standard input. {"number": n, "run": source} runs a cell in
a namespace that all cells share, {"number": n, "fetch": expression} returns a value, and {"number": n, "assign": names}
sets names. The answer to each is {"number": n, "error": text or null, "value": by `encode`}. All other lines of output are
what the cell printed.
"""

import ast
import base64
import contextlib
import io
import linecache
import os
import signal
import sys
import traceback
import types
from typing import Any

import cloudpickle
import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils

from _scape_common.hosts.gpu_cache import disable_unshared_cache
from _scape_common.memory.heap import keep_heap
from scape_gasloc.distributed import has_accelerators, join, require_same_devices, take_flags
from scape_gasloc.launch.workers import answer, commands


class _Pickler(cloudpickle.Pickler):
    """Turns JAX's arrays into NumPy's, so that the receiver starts no device. Of a global one it takes the first shard."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, jax.Array):
            local = value if value.is_fully_addressable else value.addressable_data(0)
            return np.asarray, (np.asarray(local),)
        return super().reducer_override(value)


def encode(value: Any) -> str:
    """Pickles a value as text. A notebook and its workers trust each other, and talk over pipes or their engines."""
    _Pickler(file := io.BytesIO()).dump(value)
    return base64.b64encode(file.getvalue()).decode()


def decode(text: str) -> Any:
    """Reverts `encode`."""
    return cloudpickle.loads(base64.b64decode(text))


class _CellRunner:
    """Runs cells one after the other. An interrupt ends the cell, never the process."""

    def __init__(self) -> None:
        self._running = False
        module = types.ModuleType("cells")  # dataclasses look up the module of a class
        sys.modules["cells"] = module
        self.names = vars(module)
        signal.signal(signal.SIGINT, self._on_sigint)

    def _on_sigint(self, number: int, frame: Any) -> None:
        if self._running:
            raise KeyboardInterrupt

    def execute(self, command: dict[str, Any]) -> tuple[str | None, Any]:
        """Runs a command and returns (traceback or None, value)."""
        try:
            self._running = True
            if "fetch" in command:
                return None, encode(eval(command["fetch"], self.names))
            if "assign" in command:
                self.names.update(decode(command["assign"]))
            else:
                self._exec_cell(command["run"], f"<%%workers cell {command['number']}>")
            return None, None
        except BaseException as error:  # SystemExit too: the others may be waiting for this process
            self._running = False  # a further interrupt must not end the process here
            return self._format_traceback(error), None
        finally:
            self._running = False

    def _exec_cell(self, source: str, name: str) -> None:
        """Runs a cell as a notebook does: the value of an expression in its last line is printed."""
        # Tracebacks take the cell's lines from this cache.
        linecache.cache[name] = (len(source), None, source.splitlines(keepends=True), name)
        tree = ast.parse(source, name)
        last = tree.body[-1] if tree.body else None
        if isinstance(last, ast.Expr):
            tree.body.pop()
        exec(compile(tree, name, "exec"), self.names)
        if isinstance(last, ast.Expr):
            value = eval(compile(ast.Expression(last.value), name, "eval"), self.names)
            if value is not None:
                print(repr(value))

    def _format_traceback(self, error: BaseException) -> str:
        """Formats an exception's traceback, starting at the cell's frame."""
        shown = traceback.TracebackException.from_exception(error)
        while shown.stack and shown.stack[0].filename == __file__:
            del shown.stack[0]
        return "".join(shown.format()).rstrip()


def _finish_computations() -> None:
    """Waits for what a cell has dispatched. A collective that only this worker began would else meet the next cell's."""
    for array in jax.live_arrays():
        with contextlib.suppress(RuntimeError, ValueError):  # raised again where the array is used
            array.block_until_ready()


def main() -> None:
    sys.stderr.flush()
    os.dup2(1, 2)  # one stream keeps all lines in order
    if not has_accelerators():  # beside those it gains nothing, and the host's memory would never shrink
        keep_heap()
    try:
        join(flags=take_flags(sys.argv[1:])[0], timeout_secs=90.0)
        require_same_devices()
    except ValueError as error:
        sys.exit(f"error: {error}")
    disable_unshared_cache()
    cells = _CellRunner()
    cells.names |= {"jax": jax, "jnp": jnp, "np": np}
    cells.names |= {"worker": jax.process_index(), "workers": jax.process_count()}
    multihost_utils.sync_global_devices("the first cell")  # connects the processes before the first cell
    # Answer 0 tells the notebook that this worker is ready.
    answer(number=0, error=None, value=f"{jax.local_device_count()} x {jax.local_devices()[0].device_kind}")
    for command in commands():
        error, value = cells.execute(command)
        if error is not None:  # now, since the wait below may never end
            answer(number=command["number"], error=error, is_busy=True)
        _finish_computations()
        answer(number=command["number"], error=error, value=value)


if __name__ == "__main__":
    main()
