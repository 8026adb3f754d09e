"""Estimates the memory and FLOPs of whitening from the shapes of the parameters."""

from _scape_common.typing import Params
from scape_jax._core.matrices import leaf_matrices
from scape_jax._core.method import Cost, Stage
from scape_jax._core.wire import num_entries
from scape_jax._whiten.inverse_root import newton_schulz_scales
from scape_jax._whiten.transformation import EVERY, whiten

_SCRATCH_BYTES = 6  # per parameter, for the whitened gradients, as XLA compiles a step for a GPU


def whitening_cost(params: Params, has_tensor_cores: bool) -> Cost:
    """Estimates the cost of whitening for the arrays or ShapeDtypeStructs that one device holds."""
    matrices = [kind for kind in leaf_matrices(params) if kind]
    squares = [m.count * m.short**2 for m in matrices]  # entries of each leaf's factors, and of their roots
    lengths = sum(m.count * m.long for m in matrices if not m.is_embedding)
    state = (4 + 2) * sum(squares) + 4 * lengths  # Roots are in bfloat16, and all else in float32.
    # A product takes 2 operations for each term. A step has two products, and an iteration of a root three.
    of_products = sum(2 * 2.0 * m.count * m.short**2 * m.long for m in matrices)
    of_roots = sum(3 * 2.0 * m.count * m.short**3 for m in matrices) * len(newton_schulz_scales()) / EVERY
    # Tensor cores take float32 at half their peak rate, and the roots' full precision at a sixteenth.
    tf32, full_precision = (2, 16) if has_tensor_cores else (1, 1)
    return Cost(
        state_bytes=state,
        # A root needs four matrices in float32.
        scratch_bytes=_SCRATCH_BYTES * num_entries(params) + 4 * 4 * max(squares, default=0),
        # A step passes five times over the gradients, and twice over the state.
        moved_bytes=sum(5 * 4 * m.count * m.short * m.long for m in matrices) + 2 * state,
        operations=tf32 * of_products + full_precision * of_roots,
    )


WHITEN = Stage(whiten, whitening_cost)
