"""Clips SCAPE's gradients, and decides whether to take the step.

The paper clips the mean on the mask. That includes the residuals, so whatever is clipped away is lost to error feedback.
With `rule="compensated"` each worker clips its local gradient instead, before it joins the residual. The clipped gradient
is never written out: the passes that read the gradient apply the factor.
"""

from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.arrays.finite import nonfinite_flag
from _scape_common.mesh.replica import Parts
from pallas_kernels.moment_pass.reference import LARGEST
from scape_jax._core.exchange import Control, StepStats, reduce_within_worker
from scape_jax._core.norms import clip_factor, sum_of_squares
from scape_jax._core.varying import mark_replicated
from scape_jax._scape.options import ScapeOptions
from scape_jax._scape.types import ClippedControl, Step, StepControl


def clip_locally(
    opts: ScapeOptions, grads: list[jax.Array], control: Control, parts: Parts | None
) -> ClippedControl:
    """Adds this worker's squared gradient norm and clip factor to its control scalars, reading each gradient once."""
    grads = [g.astype(jnp.float32) for g in grads]
    if opts.drops_nonfinite:  # such entries count as zero, and must not scale the others down
        grads = [jnp.where(jnp.abs(g) < LARGEST, g, 0.0) for g in grads]
    squares = sum_of_squares(grads, None if parts is None else parts.copies)
    if control.nonfinite is None and not opts.drops_nonfinite:  # the norm reveals inf and NaN at no cost
        control = control._replace(nonfinite=nonfinite_flag(squares))
    if parts is not None:
        squares = jax.lax.psum(squares, parts.axes)
    return ClippedControl(*control, squares, clip_factor(jnp.sqrt(squares), opts.clip_norm))


def decide_step(step: Step, squares: jax.Array, control: StepControl) -> tuple[StepStats, jax.Array, Any]:
    """Returns (statistics, whether to take the step, the factor by which the mean gradient must still be clipped).

    `squares` is the squared norm of the mean gradient, and `control` holds the scalars that the exchange has reduced.
    """
    opts = step.opts
    if isinstance(control, Control):  # no worker has clipped, so the mean is clipped as in the paper
        stats, ok = opts.decide_step(squares, control, step.stats, step.parts)
        return stats, ok, stats.clip_factor
    # The compensated rule: workers have clipped already. Their average norm and factor are reported, and the mean gets 1.
    axes = () if step.parts is None else step.parts.axes
    worker_squares, factor = (mark_replicated(x, axes) for x in (control.squares, control.clip_factor))
    squares, reduced = reduce_within_worker(squares, Control(*control[:2]), step.parts)
    # Only if the mean's norm is not finite does it replace the workers', so that the step is skipped.
    stats, ok = opts.decide_step(
        jnp.where(jnp.isfinite(squares), worker_squares, squares), reduced, step.stats, None
    )
    return stats._replace(clip_factor=factor), ok, jnp.ones((), jnp.float32)
