"""Which parameters are matrices, and how each is read as a stack of them. The shapes of stored states depend on it."""

import dataclasses
import math
import re
from typing import Any

import jax.numpy as jnp

from pallas_kernels.workers._arrays.trees import named_leaves
from scape_jax._core.layout import is_named_dense

_EMBEDDING = re.compile(r"(?<!un)embed|(^|/)w[tp]e($|/)", re.IGNORECASE)
_TO_HEADS = re.compile(r"(^|/)(query|key|value|[qkv]_proj)/kernel")
_FROM_HEADS = re.compile(r"(^|/)(out|o_proj)/kernel")


@dataclasses.dataclass(frozen=True)
class Matrices:
    """A parameter as `count` matrices. Everything here is static.

    Attributes:
      is_embedding: whether its longer side is left as it is. A step that is as long for a rare token as for a frequent one
        is what the optimizers make of it anyway, and a tied head would get too much of the noise of rare tokens.
      is_unclear: whether its last two axes do not look like the matrix. It then passes unchanged. It keeps a state all the
        same, which stored states have for it.
    """

    count: int
    rows: int
    columns: int
    is_embedding: bool
    is_unclear: bool = False

    @property
    def short(self) -> int:
        return min(self.rows, self.columns)

    @property
    def long(self) -> int:
        return max(self.rows, self.columns)


def matrices_of(tree: Any) -> list[Matrices | None]:
    """For each leaf; None for vectors, norm scales, biases and whatever is no real floating-point array."""
    return [_matrices(name, jnp.shape(x), jnp.result_type(x)) for name, x in named_leaves(tree)]


def _matrices(name: str, shape: tuple[int, ...], dtype: Any) -> Matrices | None:
    if len(shape) < 2 or is_named_dense(name) or not jnp.issubdtype(dtype, jnp.floating):
        return None
    *stack, rows, columns = shape
    # Stacked layers, experts and the window of a convolution come first. Attention has heads in an axis of their own.
    if stack and stack[-1] > rows and _TO_HEADS.search(name):  # (inputs, heads, size of a head)
        rows, columns = stack.pop(), rows * columns
    elif stack and stack[-1] * rows == columns and _FROM_HEADS.search(name):  # (heads, size, outputs)
        rows *= stack.pop()
    if min(rows, columns) < 2 or 0 in stack:
        return None
    # An axis of heads or layers is shorter than the matrix's sides. One in front that is longer is such a side itself.
    longest = max(stack, default=0)
    is_window = (
        ("conv" in name.lower() or stack[-1:] == stack[-2:-1]) and longest <= columns and rows != columns
    )
    is_unclear = longest > min(rows, 4 * columns) and not (is_window or "lora" in name.lower())
    return Matrices(math.prod(stack), rows, columns, bool(_EMBEDDING.search(name)), is_unclear)
