"""Runs `@triton.jit` kernels in Triton's slow CPU interpreter for tests, inside `jit` and without PyTorch."""

import threading
from collections.abc import Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from pallas_kernels import _compat

# The interpreter keeps the number of the program, and patches `triton.language`, in global variables.
_one_at_a_time = threading.Lock()


def interpret(
    kernel: Any,
    programs: int,
    operands: Sequence[Any],
    old: Mapping[int, jax.Array],
    shapes: Sequence[jax.ShapeDtypeStruct],
    constants: Mapping[str, Any],
) -> Sequence[jax.Array]:
    """Interprets kernel(*operand pointers, *output pointers, **constants), and returns its outputs.

    Args:
      kernel: a `@triton.jit` function of a process with TRITON_INTERPRET=1.
      programs: number of programs.
      operands: flat arrays.
      old: output number -> the flat array that it replaces.
      shapes: of the outputs.
      constants: the kernel's other arguments.
    """
    from triton.runtime import interpreter

    _compat.patch_interpreter(interpreter)

    def run(*arrays: Any) -> list[np.ndarray]:
        """Runs the kernel on the host. `arrays` are the operands, and then the first contents of the in-place outputs."""
        copies = [np.array(x) for x in arrays]
        inputs, in_place = copies[: len(operands)], dict(zip(old, copies[len(operands) :], strict=True))
        outs = [in_place[i] if i in in_place else _poisoned_output(shape) for i, shape in enumerate(shapes)]
        # The interpreter also computes masked lanes.
        with _one_at_a_time, np.errstate(all="ignore"):
            kernel[(programs,)](*map(_Buffer, [*inputs, *outs]), **constants)
        return outs

    return jax.pure_callback(run, list(shapes), *operands, *old.values())


def _poisoned_output(shape: jax.ShapeDtypeStruct) -> np.ndarray:
    """Returns an output buffer that is filled with junk, since a test could mistake zeros for results."""
    size, itemsize = shape.shape[0], jnp.dtype(shape.dtype).itemsize
    return np.full(size * itemsize, 1 if shape.dtype == bool else 0xA5, np.uint8).view(shape.dtype)


class _Buffer:
    """Gives a NumPy array the few methods of a torch tensor that the interpreter calls."""

    def __init__(self, array: np.ndarray):
        self.array = array
        self.shape = array.shape
        self.dtype = f"torch.{array.dtype.name}"

    def data_ptr(self) -> int:
        return self.array.ctypes.data

    def untyped_storage(self) -> _Buffer:
        return self

    def cpu(self) -> _Buffer:
        return self

    def new_empty(self, *_: Any, **__: Any) -> _Buffer:
        return _Buffer(self.array[:0])

    def set_(self, storage: _Buffer, *_: Any) -> None:
        self.array, self.shape = storage.array, storage.shape

    def storage_offset(self) -> int:
        return 0

    def size(self) -> tuple[int, ...]:
        return self.shape

    def stride(self) -> tuple[int, ...]:
        return (1,)

    def copy_(self, other: _Buffer) -> None:
        """Does nothing, since `cpu` has returned the array itself."""
