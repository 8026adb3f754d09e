"""Handles what surrounds every gradient exchange: clipping, step statistics and the decision to skip a step.

Two scalars are sent with the gradients, a non-finite flag and the loss. Every worker derives the same decision from their
sums, so that either all take a step or none does.
"""

import dataclasses
import enum
import functools
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax
from jax.typing import DTypeLike

from _scape_common.arrays.finite import any_nonfinite
from _scape_common.arrays.shared_code import split
from _scape_common.mesh.axis import AxisName, assume_replicated
from _scape_common.mesh.replica import Parts
from _scape_common.typing import Grads, OptState, Params
from scape_jax._core import collectives
from scape_jax._core.adams import output_dtypes
from scape_jax._core.checks import check_positive_or_none
from scape_jax._core.norms import clip_factor, sum_of_squares
from scape_jax._core.overlap import Overlap
from scape_jax._core.state_layout import check_local_state, match_leaves
from scape_jax._core.step_args import StepArgs

Implementation = Literal["xla", "pallas", "triton", None]


class StepStats(NamedTuple):
    """Holds the statistics of the last exchange, which are replicated on all workers.

    Attributes:
      loss: float32 (), mean over workers of the `value` that update() was given, else 0.
      grad_norm: float32 (), the global norm that clipping goes by: of the averaged gradient, in SCAPE's published rule
        of its kept entries with their residuals, and where each worker clips its local gradient, as in `scape` and `onebit`,
        the root mean square of their norms. NaN if the gradient of a worker was not finite and the step was taken all the
        same.
      clip_factor: float32 (), the factor that the gradient was multiplied by.
      skipped: int32 (), steps skipped so far because a gradient was not finite, or by skip_spike.
      usual_loss: float32 (), with skip_spike: the EMA of the losses, 0 before the first; else None.
    """

    loss: jax.Array
    grad_norm: jax.Array
    clip_factor: jax.Array
    skipped: jax.Array
    usual_loss: jax.Array | None = None

    def _convert(self, like: StepStats) -> StepStats:
        return match_leaves(self, like, ("usual_loss",))


LOSS_EMA_WEIGHT = 0.05  # of the newest loss, so the EMA covers about 20 steps


def is_communicating_state(state: OptState) -> bool:
    """Returns whether this is the state of a transformation that exchanges gradients."""
    return isinstance(getattr(state, "stats", None), StepStats)


class Role(enum.Enum):
    """Says what a transformation makes of the local gradients. A state's type names its own as the attribute `role`."""

    PREPROCESSOR = enum.auto()  # other local gradients, as `whiten` does
    EXCHANGE = enum.auto()  # their mean, for an optimizer that knows nothing of workers, as `compress` does
    OPTIMIZER = enum.auto()


def role_of(state: OptState) -> Role:
    return getattr(type(state), "role", Role.OPTIMIZER)


def communicating_states(opt_state: OptState) -> list[Any]:
    """Returns the states of all transformations in an optax state that exchange gradients."""
    return [
        x for x in jax.tree.leaves(opt_state, is_leaf=is_communicating_state) if is_communicating_state(x)
    ]


def step_stats(opt_state: OptState) -> StepStats:
    """Returns a step's statistics, preferring those of an optimizer after `compress` to those of `compress` itself."""
    states = communicating_states(opt_state)
    return next((x for x in states if role_of(x) is Role.OPTIMIZER), states[0]).stats


def extra_args_after_exchange(extra: StepArgs, state: OptState) -> StepArgs:
    """Returns the extra arguments for an optimizer that follows an exchange, with the mean loss for the local one.

    With a local loss or non-finite flag, the workers would not all skip the same steps.
    """
    after = extra.copy()
    after.pop("nonfinite", None)
    if extra.get("value") is not None:
        after["value"] = step_stats(state).loss
    return after


class Control(NamedTuple):
    """Holds the two float32 scalars that are sent with every exchange."""

    nonfinite: Any  # 1 if this worker's gradient is not finite, else 0; then the number of such workers
    loss: jax.Array  # this worker's, 0 if unknown; then the mean over workers


def pack_control(control: tuple[Any, ...]) -> jax.Array:
    """Stacks a `Control`, or a tuple that has further scalars after its two, into the float32 vector that is sent."""
    return jnp.stack([control[0], *(x.astype(jnp.float32) for x in control[1:])])


def unpack_control[AnyControl: tuple[Any, ...]](
    like: AnyControl, sums: jax.Array, num_workers: int
) -> AnyControl:
    """Returns the reduced scalars from the sum of the workers' vectors: the count of flags, and means of the others."""
    return type(like)(sums[0], *(sums[i] * (1.0 / num_workers) for i in range(1, len(like))))  # type: ignore[arg-type]


@dataclasses.dataclass(frozen=True)
class Gradients:
    """Holds one worker's flattened gradients and control scalars before the exchange."""

    leaves: list[jax.Array]  # as update() was given them
    float32: list[jax.Array]  # the same in float32
    treedef: Any
    control: Control
    parts: Parts | None  # the devices of this worker, if it spans several
    overlap: Overlap = dataclasses.field(default_factory=Overlap)

    def updates(self, values: Iterable[jax.Array], params: Params) -> Any:
        """Unflattens `values` like the gradients, cast to the dtypes of `params` or else of the gradients."""
        dtypes = output_dtypes(self.leaves, self.treedef, params)
        return self.treedef.unflatten([x.astype(t) for x, t in zip(values, dtypes, strict=True)])


@dataclasses.dataclass(frozen=True)
class Exchange:
    """Holds the clipping and skipping settings that all optimizers share, and applies them.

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
        check_positive_or_none("clip_norm", self.clip_norm, "Use None for no clipping.")
        check_positive_or_none("skip_spike", self.skip_spike, "Use None to skip no spikes.")

    def init_stats(self) -> StepStats:
        """Returns the statistics before the first step."""
        # Each is an array of its own, so that a state can be donated.
        zero = functools.partial(jnp.zeros, (), jnp.float32)
        usual_loss = None if self.skip_spike is None else zero()
        return StepStats(zero(), zero(), jnp.ones((), jnp.float32), jnp.zeros((), jnp.int32), usual_loss)

    def check(self, updates: Grads, state: OptState, init: Callable[[Any], Any], parts: Parts | None) -> Any:
        """Returns the converted state. Raises ValueError unless the gradients are local and it fits them."""
        collectives.check_local(updates, self.axis_name)
        return check_local_state(state, init, updates, parts)

    def gradients(
        self,
        updates: Grads,
        state: OptState,
        init: Callable[[Any], Any],
        extra_args: StepArgs,
        *,
        always_check_finite: bool = False,
    ) -> Gradients:
        """Checks the arguments of an optimizer's update() and prepares the gradients for the exchange.

        always_check_finite: check them even if that skips no step.
        """
        parts = extra_args.get("parts")
        collectives.check_local(updates, self.axis_name)
        check_local_state(state, init, updates, parts, converts=False)
        leaves, treedef = jax.tree.flatten(updates)
        float32 = [g.astype(jnp.float32) for g in leaves]
        check_finite = self.skip_nonfinite or always_check_finite
        control = make_control(float32, extra_args.get("nonfinite"), extra_args.get("value"), check_finite)
        return Gradients(leaves, float32, treedef, control, parts, extra_args.get("overlap", Overlap()))

    def decide_step(
        self, squares: jax.Array, control: Control, old: StepStats, parts: Parts | None
    ) -> tuple[StepStats, jax.Array]:
        """Computes the new statistics, including the clip factor, and a replicated bool for whether to take the step.

        squares: `sum_of_squares` of the averaged gradient. Communicates 8 bytes among the devices of a worker, if it has
        several.
        """
        squares, (num_nonfinite, loss) = reduce_within_worker(squares, control, parts)
        norm = jnp.sqrt(squares)
        is_finite = (num_nonfinite == 0) & jnp.isfinite(norm) if self.skip_nonfinite else jnp.ones((), bool)
        ok = is_finite
        loss_ema = old.usual_loss
        if loss_ema is not None:
            # Written so that a loss of NaN is not a spike: whether that stops the step is up to skip_nonfinite.
            ok = ok & ((loss_ema == 0) | ~(loss > loss_ema + self.skip_spike))
            # Spikes count too, so that a lasting rise is accepted. The limit keeps a huge one from hiding the next.
            rise = jnp.minimum(loss - loss_ema, 2 * self.skip_spike)
            updated_ema = jnp.where(loss_ema == 0, loss, loss_ema + LOSS_EMA_WEIGHT * rise)
            loss_ema = jnp.where(is_finite & jnp.isfinite(loss), updated_ema, loss_ema)
        skipped = old.skipped + (~ok).astype(jnp.int32)
        # If the step is taken anyway, the norm must show the problem, although the bad entry may not have been sent.
        reported_norm = norm if self.skip_nonfinite else jnp.where(num_nonfinite == 0, norm, jnp.nan)
        return StepStats(loss, reported_norm, clip_factor(norm, self.clip_norm), skipped, loss_ema), ok

    def clip_average(
        self, means: list[jax.Array], control: Control, old: StepStats, parts: Parts | None
    ) -> tuple[list[jax.Array], StepStats, jax.Array]:
        """Clips the averaged gradients, zeroing them in a skipped step, and returns (gradients, statistics, ok)."""
        squares = sum_of_squares(means, None if parts is None else parts.copies)
        stats, ok = self.decide_step(squares, control, old, parts)
        return [jnp.where(ok, stats.clip_factor * g, 0.0) for g in means], stats, ok

    def clip_local(
        self, gradients: Gradients, old: StepStats, dense: Sequence[int] = ()
    ) -> tuple[jax.Array, list[jax.Array], StepStats, jax.Array]:
        """Computes a clip factor from this worker's gradient norm, and agrees with the others on whether to step.

        dense: indices of the leaves that are averaged in the same all-reduce, after clipping.

        Returns:
          (this worker's clip factor, the averages of `dense`, statistics as means over workers, whether the step is taken).
        """
        squares, factor, control = self.local_norm(gradients)
        payload = [jnp.stack([squares, factor]), *(factor * gradients.float32[i] for i in dense)]
        (mean_squares_and_factor, *means), control = all_reduce_mean(
            payload, control, self.axis_name, bundle=bool(dense)
        )
        return factor, means, *self.decide_from_local_norms(mean_squares_and_factor, control, old)

    def local_norm(self, gradients: Gradients) -> tuple[jax.Array, jax.Array, Control]:
        """Returns this worker's squared gradient norm, clip factor and control scalars, reduced over its devices."""
        parts = gradients.parts
        squares = sum_of_squares(gradients.float32, None if parts is None else parts.copies)
        squares, control = reduce_within_worker(squares, gradients.control, parts)
        return squares, clip_factor(jnp.sqrt(squares), self.local_limit()), control

    def local_limit(self) -> Any:
        """Widens the limit, which is meant for the mean: noise makes a worker's gradient up to sqrt(W) times as long."""
        return (
            None if self.clip_norm is None else self.clip_norm * collectives.axis_size(self.axis_name) ** 0.5
        )

    def decide_from_local_norms(
        self, means: jax.Array, control: Control, old: StepStats
    ) -> tuple[StepStats, jax.Array]:
        """Returns (statistics, whether to take the step) from the workers' mean squared norm and mean clip factor."""
        stats, ok = self.decide_step(means[0], control, old, None)
        return stats._replace(clip_factor=means[1]), ok

    def zero_nonfinite(self, grads: list[jax.Array]) -> list[jax.Array]:
        """Zeroes non-finite entries, which would stay in a residual forever, unless such steps are skipped anyway."""
        return grads if self.skip_nonfinite else [jnp.where(jnp.isfinite(g), g, 0.0) for g in grads]


def reduce_within_worker(
    squares: jax.Array, control: Control, parts: Parts | None
) -> tuple[jax.Array, Control]:
    """Reduces the squared norm and the control scalars over the devices of one worker."""
    if parts is None:
        return squares, control
    squares, nonfinite = lax.psum((squares, control.nonfinite), parts.axes)
    return squares, Control(nonfinite, assume_replicated(control.loss, parts.axes))


def all_reduce_mean[AnyControl: tuple[Any, ...]](
    payload: list[jax.Array],
    control: AnyControl,
    axis_name: AxisName,
    dtype: DTypeLike | None = jnp.float32,
    bundle: bool = False,
    until: jax.Array | None = None,
) -> tuple[list[jax.Array], AnyControl]:
    """Averages the payload arrays and reduces the control scalars over the workers in a single `psum`.

    The arrays are sent in `dtype`, the scalars in float32. `bundle` packs everything of one dtype into one vector, so that
    no backend sends more than one message. Without it the arrays are handed over as they are, which spares a copy of all
    parameters in a dense step and leaves the combining to XLA. `until` is a flag of an overlapped step, which is true
    once the computation that hides this all-reduce is done.
    """
    num_workers = collectives.axis_size(axis_name)
    sent = [p.astype(dtype) for p in payload]
    scalars = pack_control(control)
    if until is not None and jnp.dtype(dtype) != jnp.float32:
        # They need an all-reduce of their own, which must not take the payload's place beside the computation.
        scalars = jnp.where(until, scalars, 0.0)
    if num_workers == 1 or not bundle:
        sent, scalars = collectives.all_reduce_sum((sent, scalars), axis_name, until)
    elif jnp.dtype(dtype) == jnp.float32:
        vector = collectives.all_reduce_sum(_bundle([*sent, scalars]), axis_name, until)
        *sent, scalars = _unbundle(vector, [*sent, scalars])
    else:
        vector, scalars = collectives.all_reduce_sum((_bundle(sent), scalars), axis_name, until)
        sent = _unbundle(vector, sent)
    means = [x.astype(jnp.float32) for x in sent]
    if num_workers > 1:
        means = [x * (1.0 / num_workers) for x in means]
    return means, unpack_control(control, scalars, num_workers)


def _bundle(arrays: list[jax.Array]) -> jax.Array:
    return jnp.concatenate([x.reshape(-1) for x in arrays])


def _unbundle(vector: jax.Array, like: list[jax.Array]) -> list[jax.Array]:
    pieces = split(vector, [x.size for x in like])
    return [piece.reshape(x.shape) for piece, x in zip(pieces, like, strict=True)]


def make_control(grads: list[jax.Array], nonfinite: Any, loss: Any, check_finite: bool) -> Control:
    """Builds this worker's non-finite flag and loss. By default the flag is computed, if wanted, and the loss is 0."""
    zero = jnp.zeros((), jnp.float32)
    if nonfinite is None:
        nonfinite = any_nonfinite(grads) if check_finite else zero
    return Control(nonfinite, zero if loss is None else loss)
