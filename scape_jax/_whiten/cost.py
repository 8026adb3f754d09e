"""Estimates the memory and FLOPs of whitening from the shapes of the parameters."""

from typing import NamedTuple

from _scape_common.typing import Params
from scape_jax._core.matrices import leaf_matrices
from scape_jax._whiten.inverse_root import newton_schulz_scales
from scape_jax._whiten.transformation import EVERY


class Cost(NamedTuple):
    """Holds the cost of whitening for one worker.

    Attributes:
      state_bytes: what stays between steps.
      scratch_bytes: what the roots of one parameter need while they are recomputed.
      operations: of the products in every step.
      root_operations: of the roots, as a mean over the steps.
      moved_bytes: read and written in a step: five passes over the gradients, and two over the state.
    """

    state_bytes: int
    scratch_bytes: int
    operations: float
    root_operations: float
    moved_bytes: int


def whitening_cost(params: Params) -> Cost:
    """Estimates the cost of whitening for the arrays or ShapeDtypeStructs that one device holds."""
    kinds = [kind for kind in leaf_matrices(params) if kind]
    squares = [k.count * k.short**2 for k in kinds]  # entries of each leaf's factors, and of their roots
    lengths = sum(k.count * k.long for k in kinds if not k.is_embedding)
    state = (4 + 2) * sum(squares) + 4 * lengths  # Roots are in bfloat16, and all else in float32.
    # A product takes 2 operations for each term. A step has two products, and an iteration of a root three.
    one_iteration = sum(3 * 2.0 * k.count * k.short**3 for k in kinds)
    return Cost(
        state_bytes=state,
        scratch_bytes=4 * 4 * max(squares, default=0),  # four matrices in float32
        operations=sum(2 * 2.0 * k.count * k.short**2 * k.long for k in kinds),
        root_operations=one_iteration * len(newton_schulz_scales()) / EVERY,
        moved_bytes=sum(5 * 4 * k.count * k.short * k.long for k in kinds) + 2 * state,
    )
