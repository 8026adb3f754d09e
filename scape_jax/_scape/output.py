"""Tells a step of either rule what to return for each leaf."""

import dataclasses
from collections.abc import Callable, Sequence
from typing import Any

import jax

from scape_jax._core.leaf_mask import LeafMask


@dataclasses.dataclass(frozen=True)
class OutputSpec:
    """Specifies each leaf's output, which is theta - eta (u + lam theta) or only the update.

    `leaf` makes it in plain JAX; kernels make the same from the other fields.
    """

    # (leaf index, mask, u on the kept entries, ok) -> the result
    leaf: Callable[[int, LeafMask, jax.Array, jax.Array], jax.Array]
    update: bool  # return the update instead of the new parameters
    dtypes: list[Any]  # of the results
    eta: Any
    lam: list[Any] | None  # weight decay of each leaf; None if there is none
    theta: list[jax.Array]  # may be missing for an update without decay
    # With master weights: whether each leaf is stored as s phi, and s before the step.
    scaled: Sequence[bool] = ()
    old_scale: Any = None
