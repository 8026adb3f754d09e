"""Defines the training interface that the loop drives, and implements it for data-parallel steps.

The loop asks how many steps come next, has their batches read and the steps taken, and collects what was measured and sent.
`params` and `opt_state` mean nothing to it; a checkpoint holds both. Training in rounds is in rounds.py.
"""

import dataclasses
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import jax

import scape_jax
from _scape_common.typing import Batch, OptState, Params
from scape_gasloc import models
from scape_gasloc.checkpoint import Restored
from scape_gasloc.config import OptimizerConfig
from scape_gasloc.data._loader import BatchLoader
from scape_gasloc.evaluate import place
from scape_gasloc.train._overlap import overlap_start
from scape_gasloc.train._setup import Setup
from scape_jax import step_stats

_LONG_WARM_UP = 50  # steps, which take about as long as a compilation
NEW_TOKENS = "new_tokens"  # among the measurements of an advance that is not one whole batch


@dataclasses.dataclass(frozen=True)
class Sent:
    """Holds the bytes that a worker sent in the latest steps.

    Attributes:
      dense_bytes: what a dense all-reduce in each of these steps would have sent.
      line: further values for metrics.jsonl.
    """

    total_bytes: float
    dense_bytes: float
    line: dict[str, Any]


class Collected(NamedTuple):
    """Holds measurements on their way to the host. `records` waits for them, unless they have arrived."""

    records: Callable[[], list[dict[str, Any]]]
    has_arrived: Callable[[], bool] = lambda: True


class Method(Protocol):
    """Defines how workers train. One "advance" is a step, or a round of several steps."""

    in_flight: int
    """How many advances the host may be ahead of the devices; 0 if each returns when it is done."""
    max_lead: int = 0
    """How many advances a process may be ahead of the log's slowest one; 0 if all meet in every advance anyway."""
    may_jump: bool = False
    """Whether `between_advances` may skip steps and their data. The first advance may then be the only one to log."""

    def start_at(self, step: int, note: Callable[[str], Any]) -> None:
        """Prepares to train from `step`, or raises ValueError. From now on `note` gets messages for the user."""

    def begin(self, params: Params) -> tuple[Any, Any]:
        """Returns (params, opt_state) before the first step, from the parameters of one model."""

    def abstract(self) -> tuple[Any, Any]:
        """Returns the shapes and shardings of `begin`'s result, without allocating."""

    def resize(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        """Converts the state of another number of workers to that of this run; traced by JAX."""

    def steps_ahead(self, step: int) -> int:
        """Returns how many steps the next advance takes, after `step` steps."""

    def read(self, loader: BatchLoader, steps: int) -> Any:
        """Reads the batches of the next `steps` steps and places them on the devices."""

    def advance(
        self, params: Params, opt_state: OptState, batch: Batch, steps: int
    ) -> tuple[Any, Any, dict[str, Any]]:
        """Takes the steps. Returns params, opt_state and measurements for `collect`; the old arrays are donated.

        The first call after `start_at` begins with `before_first`.
        """

    def before_first(self, params: Params, opt_state: OptState, batch: Batch, left: int) -> None:
        """Tells the user what is compiled, and compiles programs for the `left` remaining steps that are needed later."""

    def collect(self, window: list[dict[str, Any]]) -> Collected:
        """Copies the measurements of several advances to the host, with at least `loss` and `skipped`.

        All processes call it for the same advances, of which the last may have the results of `telemetry` and `times` too.
        With a `max_lead`, only rank 0 gets the records.
        """

    def bytes_sent(self, step: int, steps: int) -> Sent:
        """Returns the bytes sent in the `steps` steps up to `step`. Call it once per advance, since it may keep totals."""

    def sent_per_step(self, step: int) -> Sent:
        """Returns the bytes sent in step `step`, or that step's share of its round."""

    def skipped_steps(self, opt_state: OptState) -> int:
        """Returns the number of steps that all workers skipped together, or 0 if they count locally."""

    def failure(self, step: int, opt_state: OptState) -> str | None:
        """Returns an error message if all `step` steps were skipped. All processes must call it."""

    def telemetry(self, opt_state: OptState) -> dict[str, Any]:
        """Returns metrics of the optimizer state for metrics.jsonl."""

    def times(self) -> dict[str, Any]:
        """Returns the latest advance's timings for metrics.jsonl."""

    def model(self, params: Params, opt_state: OptState) -> Any:
        """Returns the parameters to evaluate, on every device."""

    def disagreement(
        self, params: Params, opt_state: OptState, batches: Batch, should_stop: Callable[[], bool]
    ) -> dict[str, float] | None:
        """Measures how far the workers' models are apart; None if `should_stop` interrupted it."""

    def get_state(self) -> dict[str, Any]:
        """Returns the host-side state as plain JSON. All processes call it after the same step."""

    def set_state(self, state: Mapping[str, Any]) -> None:
        """Restores what `get_state` returned."""

    def resume(self, saved: Restored) -> tuple[Any, Any]:
        """Returns a checkpoint's (params, opt_state) as this run goes on from them. It follows `set_state`."""
        return saved.params, saved.opt_state

    # The rest is for workers who train with others that come and go.

    def enter(
        self, params: Params, opt_state: OptState, note: Callable[[str], Any], on_wait: Callable[[], Any]
    ) -> None:
        """Joins the other members before the first advance. `on_wait` must be called before each wait for them."""
        return None

    def between_advances(self, params: Params, opt_state: OptState, step: int) -> tuple[Any, Any, int]:
        """Returns the state and step to continue from, which may be later after catching up."""
        return params, opt_state, step

    def finish(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        """Returns the state to save and evaluate once all steps are taken."""
        return params, opt_state

    def steps_to_keep(self, saved: Sequence[int]) -> list[int]:
        """Returns those of the `saved` steps whose checkpoints must not be removed."""
        return []

    def leave(self) -> None:
        """Leaves the other members when no more advances follow. It may be called twice."""
        return None


class DataParallel(Method):
    """All workers hold the same parameters and exchange in every step, which is a scape_jax.TrainStep."""

    in_flight = 2

    def __init__(self, setup: Setup):
        self._setup = setup
        self._note: Callable[[str], Any] = print
        # `start_at` sets these, except `_steps_after_first`. The first two tell `_prepare_programs` when to compile.
        self._steps_to_compile_for = 0  # the steps left in the run; 0 once the first has begun
        self._steps_after_first = 0  # the steps left, while the final density's compilation is deferred
        self._steps_until_overlap = 0  # counts down, and is negative once overlap has begun
        self._resumes_at_end = False  # whether the restored checkpoint is that of the last step

    def start_at(self, step: int, note: Callable[[str], Any]) -> None:
        self._note, self._steps_to_compile_for = note, self._setup.config.run.steps - step
        self._steps_until_overlap = overlap_start(self._setup.config) - step
        self._resumes_at_end = step == self._setup.config.run.steps

    def begin(self, params: Params) -> tuple[Any, Any]:
        opt_state = self._setup.step.init(params)
        return self._setup.step.place(params), opt_state

    def abstract(self) -> tuple[Any, Any]:
        step, params = self._setup.step, models.abstract_params(self._setup.model)
        return step.abstract_params(params), step.abstract_state(params)

    def resize(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        mesh, optimizer = self._setup.config.mesh, self._setup.config.optimizer
        return params, resize_workers(opt_state, mesh.data, optimizer)

    def steps_ahead(self, step: int) -> int:
        return 1

    def read(self, loader: BatchLoader, steps: int) -> Any:
        return place(next(loader), self._setup.mesh, self._setup.batch_axes)

    def advance(
        self, params: Params, opt_state: OptState, batch: Batch, steps: int
    ) -> tuple[Any, Any, dict[str, Any]]:
        """Takes one step. Until overlap starts, its gradients are applied at once."""
        self._prepare_programs(params, opt_state, batch)
        params, opt_state, metrics = self._setup.step(params, opt_state, batch)
        if self._steps_until_overlap > 0:
            params, opt_state = self._setup.step.flush(params, opt_state)
        self._steps_until_overlap -= 1
        return params, opt_state, metrics

    def _prepare_programs(self, params: Params, opt_state: OptState, batch: Batch) -> None:
        """Before each step, tells the user if it will compile, and starts a background compilation when that
        is due.

        A run with a density warm-up needs a second program for the final density. That starts to compile
        before the first step, or before the second if the warm-up is long.
        """
        left, self._steps_to_compile_for = self._steps_to_compile_for, 0
        if left and self._can_defer_compile(left):  # the first step, with a long density warm-up ahead
            self._note("compiling the step ...")
            self._steps_after_first = left - 1
        elif left:  # the first step, which starts to compile both programs
            self.before_first(params, opt_state, batch, left)
        elif self._steps_after_first:  # the second step, which starts the deferred compilation
            self._precompile_final_step(params, opt_state, batch, self._steps_after_first)
            self._steps_after_first = 0
        elif self._setup.config.optimizer.overlap and self._steps_until_overlap == -1:
            # The first step with pending gradients may compile, for which a note extends the watchdog's deadline.
            self._note("starting to overlap ...")

    def before_first(self, params: Params, opt_state: OptState, batch: Batch, left: int) -> None:
        needs_two = self._precompile_final_step(params, opt_state, batch, left)
        what = "two programs, for the first steps and for the final density" if needs_two else "the step"
        if self._setup.config.optimizer.overlap and self._steps_until_overlap > 0:
            self._note(f"overlap starts after the warm-up, at step {overlap_start(self._setup.config)}")
        self._note(f"compiling {what} ...")

    def _can_defer_compile(self, left: int) -> bool:
        """Returns whether the final-density program can compile after the first step. It would stall other processes."""
        config = self._setup.config
        warm_up_left = config._density_warmup_end - (config.run.steps - left)
        return jax.process_count() == 1 and _LONG_WARM_UP <= warm_up_left < left

    def _precompile_final_step(self, params: Params, opt_state: OptState, batch: Batch, left: int) -> bool:
        """Starts to compile the final density's program if the `left` steps need one. Returns whether they do."""
        # While the density falls, the steps need another program than afterwards. Compiled in the background, the second
        # program does not interrupt the run.
        text = "the density is final: waiting until its program is compiled ..."
        step = self._setup.step
        return step.compile_ahead(params, opt_state, batch, steps=left, on_wait=lambda: self._note(text))

    def collect(self, window: list[dict[str, Any]]) -> Collected:
        return Collected(lambda: jax.device_get(window))

    def bytes_sent(self, step: int, steps: int) -> Sent:
        wire = self._setup.step.wire_bytes(step - self._setup.config.optimizer.switched_at)
        line = {"wire_bytes": wire.total_bytes, "density": wire.density}
        return Sent(wire.total_bytes, wire.dense_total_bytes, line)

    def sent_per_step(self, step: int) -> Sent:
        return self.bytes_sent(step, 1)

    def skipped_steps(self, opt_state: OptState) -> int:
        return int(step_stats(opt_state).skipped)

    def failure(self, step: int, opt_state: OptState) -> str | None:
        if self.skipped_steps(opt_state) < step:
            return None
        return (
            f"all {step} steps were skipped: no gradient was finite on all workers. Use a smaller --schedule.learning_rate, "
            "and look at the data."
        )

    def telemetry(self, opt_state: OptState) -> dict[str, Any]:
        return self._setup.step.telemetry(opt_state)

    def times(self) -> dict[str, Any]:
        if not self._setup.config.optimizer.overlap:
            return {}
        secs = self._setup.step.passes_secs
        return {"passes_secs": secs} if secs else {}

    def model(self, params: Params, opt_state: OptState) -> Any:
        return self._setup.step.weights(params, opt_state)

    def disagreement(
        self, params: Params, opt_state: OptState, batches: Batch, should_stop: Callable[[], bool]
    ) -> dict[str, float] | None:
        return {}

    def get_state(self) -> dict[str, Any]:
        return {}

    def set_state(self, state: Mapping[str, Any]) -> None:
        pass

    def finish(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        if self._resumes_at_end:  # That checkpoint is not written again, and the summary must describe it.
            return params, opt_state
        return self._setup.step.flush(params, opt_state)


def resize_workers(opt_state: OptState, num_workers: int, optimizer: OptimizerConfig) -> Any:
    """Converts the state of the optimizer that the settings describe to another number of workers."""
    return scape_jax.resize_workers(opt_state, num_workers, block_size=optimizer._scape_block_size)
