"""Compiles a program in the background, while another one is compiled or runs.

`jit` keeps the result of `lower(...).compile()` and uses it at the first call with the same types and shardings. So only the
waiting changes: a call with others, or under another JAX setting, compiles as usual.
"""

import concurrent.futures
import threading
from collections.abc import Callable
from typing import Any

import jax

from _scape_common.typing import PyTree, Shaped


class BackgroundCompilation:
    """Starts compiling `program` for the types of `arguments`, whose values are not read and may be donated."""

    def __init__(self, program: Any, arguments: Any, on_wait: Callable[[], Any] | None = None):
        self._on_wait = on_wait
        self._done: concurrent.futures.Future[None] = concurrent.futures.Future()
        like = jax.tree.map(_to_shape_dtype_struct, arguments)
        # Not a daemon: a compiler cut off by the end of the interpreter takes the process down with it (SIGABRT).
        threading.Thread(
            target=self._compile, args=(program, like), name="compile-ahead", daemon=False
        ).start()

    def _compile(self, program: Any, like: PyTree) -> None:
        try:
            program.lower(*like).compile()
            self._done.set_result(None)
        except BaseException as error:  # is raised in the thread that needs the program
            self._done.set_exception(error)

    def wait(self) -> None:
        """Returns once the program is compiled; raises what its compilation raised."""
        if not self._done.done() and self._on_wait is not None:
            self._on_wait()
        self._done.result()


def _to_shape_dtype_struct(x: Shaped) -> Any:
    if not isinstance(x, jax.Array):
        return x  # numpy: the program decides where it goes, as in a call
    sharding = x.sharding if x.committed else None
    return jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding, weak_type=x.weak_type)
