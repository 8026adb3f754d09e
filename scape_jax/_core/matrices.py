"""Views parameters as stacks of matrices, based on their shapes and names. Stored states depend on this."""

import dataclasses
import math
import re

import jax.numpy as jnp
from jax.typing import DTypeLike

from _scape_common.arrays.trees import named_leaves
from _scape_common.typing import PyTree
from scape_jax._core.layout import goes_by_name, has_norm_in_path, is_norm_or_bias

_EMBEDDING = re.compile(r"(?<!un)embed|(^|/)w[tp]e($|/)", re.IGNORECASE)
_TO_HEADS = re.compile(r"(^|/)(query|key|value|[qkv]_proj)/kernel")
_FROM_HEADS = re.compile(r"(^|/)(out|o_proj)/kernel")


@dataclasses.dataclass(frozen=True)
class Matrices:
    """Describes a parameter statically as `count` matrices.

    Attributes:
      is_embedding: whether whitening leaves its longer side unscaled. The optimizers already normalize the steps of rare
        tokens, and a tied head would get too much of their noise.
      is_unclear: whether its last two axes do not look like a matrix. It is then not whitened, but keeps a state for
        compatibility with stored ones.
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


def leaf_matrices(tree: PyTree) -> list[Matrices | None]:
    """Returns each leaf's view as matrices, or None for vectors, norm scales, biases and non-floating arrays."""
    is_norm = (lambda name, _: has_norm_in_path(name)) if goes_by_name(tree) else is_norm_or_bias
    return [
        None if is_norm(name, jnp.shape(x)) else infer_matrices(name, jnp.shape(x), jnp.result_type(x))
        for name, x in named_leaves(tree)
    ]


def infer_matrices(name: str, shape: tuple[int, ...], dtype: DTypeLike) -> Matrices | None:
    """Returns a parameter's view as matrices, or None if it has no such view."""
    if len(shape) < 2 or not jnp.issubdtype(dtype, jnp.floating):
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
    has_square_window = stack[-1:] == stack[-2:-1]
    is_conv = ("conv" in name.lower() or has_square_window) and longest <= columns and rows != columns
    is_unclear = longest > min(rows, 4 * columns) and not (is_conv or "lora" in name.lower())
    return Matrices(math.prod(stack), rows, columns, bool(_EMBEDDING.search(name)), is_unclear)
