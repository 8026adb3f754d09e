"""One exchange of gradients: what a worker brings, how the average is clipped, and whether all workers take the step.

Two scalars travel with the gradients: a flag for values that are not finite, and the loss. Every worker computes the same
decision from their sums, so that all take a step or none does.
"""

import dataclasses
import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from pallas_kernels.workers._arrays.finite import any_nonfinite
from pallas_kernels.workers._mesh.replica import Parts
from scape_jax._core import collectives
from scape_jax._core.adams import output_dtypes
from scape_jax._core.checks import check_optional
from scape_jax._core.norms import clip_factor, sum_of_squares
from scape_jax._core.own_state import check_own_part
from scape_jax._core.worker_types import AxisName, equal_on_workers

Implementation = Literal["xla", "pallas", "triton", None]


class StepStats(NamedTuple):
    """Statistics of the last exchange, equal on all workers.

    Attributes:
      loss: float32 (), mean over workers of the `value` that update() was given, else 0.
      grad_norm: float32 (), the global norm that clipping goes by: of the averaged gradient, in SCAPE of its kept entries
        with their residuals, and where each worker clips its own gradient, as in `onebit`, the root mean square of their
        norms. NaN if the gradient of a worker was not finite and the step was taken all the same.
      clip_factor: float32 (), the factor that the gradient was multiplied by.
      skipped: int32 (), steps skipped so far because a gradient was not finite, or by skip_spike.
      usual_loss: float32 (), with skip_spike: running mean of the losses of the steps taken, 0 before the first; else None.
    """

    loss: jax.Array
    grad_norm: jax.Array
    clip_factor: jax.Array
    skipped: jax.Array
    usual_loss: jax.Array | None = None


USUAL_LOSS_WEIGHT = 0.05  # of the newest loss in the running mean: it covers about 20 steps


def communicates(state: Any) -> bool:
    """Whether this is the state of a transformation that exchanges gradients."""
    return isinstance(getattr(state, "stats", None), StepStats)


def is_in_front(state: Any) -> bool:
    """Whether this is the state of a transformation that remembers each worker's gradients before their exchange."""
    return getattr(type(state), "in_front", False)


def communicating_states(opt_state: Any) -> list[Any]:
    """All such states inside an optax state."""
    return [x for x in jax.tree.leaves(opt_state, is_leaf=communicates) if communicates(x)]


def step_stats(opt_state: Any) -> StepStats:
    """The statistics of a step. `compress` only hands on a gradient, so an optimizer of ours behind it says more."""
    states = communicating_states(opt_state)
    return next((x for x in states if not getattr(type(x), "hands_on", False)), states[0]).stats


def after_exchange(extra: dict[str, Any], state: Any) -> dict[str, Any]:
    """The further arguments of update for an optimizer that gets the result of the exchange whose new state this is.

    With each worker's own loss or flag, the workers would not all skip the same steps.
    """
    loss = {"value": step_stats(state).loss} if extra.get("value") is not None else {}
    return {name: x for name, x in extra.items() if name != "nonfinite"} | loss


class Control(NamedTuple):
    """The two float32 scalars that travel with every exchange."""

    nonfinite: Any  # 1 if this worker's gradient is not finite, else 0; then the number of such workers
    loss: jax.Array  # this worker's, 0 if unknown; then the mean over workers


@dataclasses.dataclass(frozen=True)
class Gradients:
    """One worker's gradients on their way into the exchange."""

    leaves: list[jax.Array]  # as update() was given them
    float32: list[jax.Array]  # the same in float32
    treedef: Any
    control: Control
    parts: Parts | None  # the devices of this worker, if it spans several

    def updates(self, values: Iterable[jax.Array], params: Any) -> Any:
        """A tree like the gradients from one array a leaf, in the dtypes of `params` (of the gradients if None)."""
        dtypes = output_dtypes(self.leaves, self.treedef, params)
        return self.treedef.unflatten([x.astype(t) for x, t in zip(values, dtypes, strict=True)])


@dataclasses.dataclass(frozen=True)
class Exchange:
    """Settings that every optimizer here has for its exchange.

    Attributes:
      axis_name: mesh axis (or axes) of the workers; None for one worker.
      clip_norm: largest global norm of the gradient, which is scaled down to it; None disables clipping.
      skip_nonfinite: skip the step on all workers if a gradient is not finite on any.
      skip_spike: skip it if the mean loss exceeds its recent mean by more than this many nats; None disables this.

    Raises:
      ValueError: a setting is outside its range.
    """

    axis_name: AxisName = None
    clip_norm: Any = 1.0
    skip_nonfinite: bool = True
    skip_spike: Any = None

    def __post_init__(self) -> None:
        check_optional("clip_norm", self.clip_norm, "Use None for no clipping.")
        check_optional("skip_spike", self.skip_spike, "Use None to skip no spikes.")

    def init_stats(self) -> StepStats:
        """Statistics before the first step."""
        # Each is an array of its own, so that a state can be donated.
        zero = functools.partial(jnp.zeros, (), jnp.float32)
        usual_loss = None if self.skip_spike is None else zero()
        return StepStats(zero(), zero(), jnp.ones((), jnp.float32), jnp.zeros((), jnp.int32), usual_loss)

    def check(self, updates: Any, state: Any, init: Callable[[Any], Any], parts: Parts | None) -> None:
        """Raises ValueError unless the gradients are this worker's own, and `state` is what `init` makes for them."""
        collectives.check_local(updates, self.axis_name)
        check_own_part(state, init, updates, parts)

    def gradients(
        self,
        updates: Any,
        state: Any,
        init: Callable[[Any], Any],
        extra_args: Mapping[str, Any],
        *,
        always_check_finite: bool = False,
    ) -> Gradients:
        """Checks the arguments of an optimizer's update() and prepares the gradients for the exchange.

        Of `extra_args` it reads `value`, this worker's loss; `nonfinite`, float32 () in place of a check of the
        gradients; and `parts`. always_check_finite: check them even if that skips no step.
        """
        parts = extra_args.get("parts")
        self.check(updates, state, init, parts)
        leaves, treedef = jax.tree.flatten(updates)
        float32 = [g.astype(jnp.float32) for g in leaves]
        check_finite = self.skip_nonfinite or always_check_finite
        control = control_of(float32, extra_args.get("nonfinite"), extra_args.get("value"), check_finite)
        return Gradients(leaves, float32, treedef, control, parts)

    def decide_step(
        self, squares: jax.Array, control: Control, old: StepStats, parts: Parts | None
    ) -> tuple[StepStats, jax.Array]:
        """(new statistics, with the clip factor; bool (), whether the step is taken), the same on every worker.

        squares: `sum_of_squares` of the averaged gradient. Communicates 8 bytes among the devices of a worker, if it has
        several.
        """
        squares, (num_nonfinite, loss) = _over_devices(squares, control, parts)
        norm = jnp.sqrt(squares)
        ok = (num_nonfinite == 0) & jnp.isfinite(norm) if self.skip_nonfinite else jnp.ones((), bool)
        usual = old.usual_loss
        if usual is not None:
            # Written so that a loss of NaN is no spike: whether that stops the step is up to skip_nonfinite.
            ok = ok & ((usual == 0) | ~(loss > usual + self.skip_spike))
            newest = jnp.where(usual == 0, loss, usual + USUAL_LOSS_WEIGHT * (loss - usual))
            usual = jnp.where(ok & jnp.isfinite(loss), newest, usual)
        skipped = old.skipped + (~ok).astype(jnp.int32)
        # A step that is taken all the same must not look sound: the bad entry may be one that was not sent.
        reported_norm = norm if self.skip_nonfinite else jnp.where(num_nonfinite == 0, norm, jnp.nan)
        return StepStats(loss, reported_norm, clip_factor(norm, self.clip_norm), skipped, usual), ok

    def clip_average(
        self, means: list[jax.Array], control: Control, old: StepStats, parts: Parts | None
    ) -> tuple[list[jax.Array], StepStats, jax.Array]:
        """(the averaged gradients, clipped, and 0 if the step is skipped; new statistics; whether it is taken)."""
        squares = sum_of_squares(means, None if parts is None else parts.copies)
        stats, ok = self.decide_step(squares, control, old, parts)
        return [jnp.where(ok, stats.clip_factor * g, 0.0) for g in means], stats, ok

    def clip_own(
        self, gradients: Gradients, old: StepStats, dense: Sequence[int] = ()
    ) -> tuple[jax.Array, list[jax.Array], StepStats, jax.Array]:
        """Decides as `decide_step`, for methods in which each worker clips its own gradient by its own norm.

        dense: numbers of the leaves that are averaged in the same all-reduce, after clipping.

        Returns:
          (this worker's clip factor, the averages of `dense`, statistics as means over workers, whether the step is taken).
        """
        squares, factor, control = self.own_norm(gradients)
        payload = [jnp.stack([squares, factor]), *(factor * gradients.float32[i] for i in dense)]
        (mean_of_both, *means), control = all_reduce_mean(
            payload, control, self.axis_name, bundle=bool(dense)
        )
        return factor, means, *self.decide_own(mean_of_both, control, old)

    def own_norm(self, gradients: Gradients) -> tuple[jax.Array, jax.Array, Control]:
        """(this worker's squared norm, its clip factor, its control scalars), the same on all its devices."""
        parts = gradients.parts
        squares = sum_of_squares(gradients.float32, None if parts is None else parts.copies)
        squares, control = _over_devices(squares, gradients.control, parts)
        return squares, clip_factor(jnp.sqrt(squares), self.clip_norm), control

    def decide_own(self, means: jax.Array, control: Control, old: StepStats) -> tuple[StepStats, jax.Array]:
        """`decide_step` from the workers' means of squared norm and clip factor."""
        stats, ok = self.decide_step(means[0], control, old, None)
        return stats._replace(clip_factor=means[1]), ok

    def for_residual(self, grads: list[jax.Array]) -> list[jax.Array]:
        """The gradients without what is not finite, which a residual would keep for good.

        No such gradient comes this far if it skips the step.
        """
        return grads if self.skip_nonfinite else [jnp.where(jnp.isfinite(g), g, 0.0) for g in grads]


def _over_devices(squares: jax.Array, control: Control, parts: Parts | None) -> tuple[jax.Array, Control]:
    """Squares and control scalars of a whole worker, from those of each of its devices."""
    if parts is None:
        return squares, control
    squares, nonfinite = lax.psum((squares, control.nonfinite), parts.axes)
    return squares, Control(nonfinite, equal_on_workers(control.loss, parts.axes))


def all_reduce_mean(
    payload: list[jax.Array],
    control: Control,
    axis_name: AxisName,
    dtype: Any = jnp.float32,
    bundle: bool = False,
) -> tuple[list[jax.Array], Control]:
    """ONE psum: the mean over workers of each payload array, float32, and the control scalars after the exchange.

    The arrays travel in `dtype`, the scalars in float32. `bundle` packs everything of one dtype into one vector, so that
    no backend sends more than one message. Without it the arrays are handed over as they are, which spares a copy of all
    parameters in a dense step and leaves the combining to XLA.
    """
    num_workers = collectives.axis_size(axis_name)
    sent = [p.astype(dtype) for p in payload]
    scalars = jnp.stack([control.nonfinite, control.loss.astype(jnp.float32)])
    if num_workers > 1 and bundle:
        with_scalars = jnp.dtype(dtype) == jnp.float32
        flat = [x.reshape(-1) for x in (*sent, *([scalars] if with_scalars else []))]
        total, alone = collectives.all_sum(
            (jnp.concatenate(flat), None if with_scalars else scalars), axis_name
        )
        ends = np.cumsum([x.size for x in flat])
        sent = [total[end - x.size : end].reshape(x.shape) for x, end in zip(sent, ends, strict=False)]
        scalars = total[-2:] if with_scalars else alone
    else:
        sent, scalars = collectives.all_sum((sent, scalars), axis_name)
    scale = 1.0 / num_workers
    means = [x.astype(jnp.float32) * scale if num_workers > 1 else x.astype(jnp.float32) for x in sent]
    return means, Control(scalars[0], scalars[1] * scale)


def control_of(grads: list[jax.Array], nonfinite: Any, loss: Any, check_finite: bool) -> Control:
    """The scalars of this worker, as given; None for a check of the gradients (if wanted), and for a loss of 0."""
    zero = jnp.zeros((), jnp.float32)
    if nonfinite is None:
        nonfinite = any_nonfinite(grads) if check_finite else zero
    return Control(nonfinite, zero if loss is None else loss)
