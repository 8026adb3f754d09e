"""The loop of a run: batch, step or round, then log, evaluation, comparison and checkpoint when each is due."""

import math
import time

from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.distributed._processes import is_first
from scape_gasloc.evaluate import Evaluation
from scape_gasloc.report.metrics import MetricsWriter, NoWriter
from scape_gasloc.report.progress import announced
from scape_gasloc.train import _last_good
from scape_gasloc.train._guard import Guard
from scape_gasloc.train._hardware import memory_in_use, peak_share
from scape_gasloc.train._link_clock import SIMULATED, LinkClock
from scape_gasloc.train._live_report import LiveReport
from scape_gasloc.train._log import RunLog
from scape_gasloc.train._run import Outcome, Run
from scape_gasloc.train._state import State, Trouble, save
from scape_gasloc.train._validation import record_validation, validate
from scape_gasloc.train.method import Sent
from scape_gasloc.train.summary import BEFORE, resume_hint, startup_text


class Loop:
    """The steps from `state` on. Every process has its own loop, and all call the same methods at the same steps.

    Args:
      began: time.perf_counter() at the start of this attempt.
    """

    def __init__(
        self, run: Run, state: State, checkpoints: Checkpoints, writer: MetricsWriter | NoWriter, began: float
    ):
        self._run, self._config, self._state, self._method = run, run.setup.config, state, state.method
        self._checkpoints, self._writer = checkpoints, writer
        self._began = began - state.totals["secs"]
        self._first_step = state.step
        self._guard = Guard(run.setup.mesh)
        self._report = LiveReport(run.held.files) if is_first() else None
        mesh = run.setup.mesh
        kind = mesh.devices.flat[0].device_kind
        self._log = RunLog(
            writer,
            run.progress,
            tokens_per_step=self._config.tokens_per_step,
            schedule=run.setup.schedule,
            start_step=state.step,
            skipped=self._method.skipped(state.opt_state) if state.step else 0,
            in_flight=self._method.in_flight,
            collect=self._method.collect,
            clock=self._link_clock(),
            peak_share=peak_share(run.setup.model, self._config.data.length, kind, mesh.size),
        )
        run.progress.note(startup_text(run.setup, run.folder, state))
        if state.told:
            run.progress.note(state.told)

    def _link_clock(self) -> LinkClock | None:
        state, link = self._state, self._config.link
        if link.rates and (state.step == 0 or SIMULATED in state.totals):
            return LinkClock(self._config, self._run.setup.workers_per_device, state.step, state.totals)
        if link.rates:
            self._run.progress.note(
                f"link.bandwidth is ignored: the first {state.step} steps were taken without it"
            )
        state.totals.pop(SIMULATED, None)
        return None

    def steps(self) -> Trouble | None:
        """Takes the remaining steps, until a signal arrives or too many steps in a row were skipped."""
        config, state = self._config, self._state
        total, save_is_due = config.run.steps, False
        if config.checkpoint.parameters_from and state.step == 0 and BEFORE not in state.totals:
            with self._log.pause():
                start = self._validate(config.eval.final_batches)  # as at the end, to compare the two
                if start and math.isfinite(start.loss):  # The totals go into checkpoints as JSON.
                    state.totals[BEFORE] = start.loss
        while state.step < total and not self._run.stop.here():
            trouble = self._trouble()
            if trouble is not None:
                return trouble
            before = state.step
            self._write_line(before, self._advance())
            if _passed(config.eval.every, before, state.step) and state.step < total:
                with self._log.pause():
                    self._validate(config.eval.batches)
            if _passed(config.run.compare_every, before, state.step):
                self._compare_devices()
            save_is_due |= _passed(config.checkpoint.every, before, state.step)
            if save_is_due and state.step < total:
                with self._log.pause():
                    # While steps are skipped, a new checkpoint would replace one from before the trouble.
                    if not self._log.skipped_in_row and self._trouble() is None:
                        with announced("saving", self._run.progress.note):
                            self._save()
                        save_is_due = False
            if state.step < total and not self._run.stop.here():
                before = state.step
                caught_up = self._method.between_advances(state.params, state.opt_state, state.step)
                state.params, state.opt_state, state.step = caught_up
                if state.step > before:
                    self._run.progress.jumped()
                save_is_due |= _passed(config.checkpoint.every, before, state.step)
        self._log.flush()
        return self._trouble()

    def _advance(self) -> Sent:
        """Takes one step or round."""
        state, method = self._state, self._method
        self._run.watchdog.doing("first step" if state.step == self._first_step else "step")
        steps = method.steps_ahead(state.step)
        batch = method.read(state.loader, steps)
        state.params, state.opt_state, measured = method.advance(state.params, state.opt_state, batch, steps)
        self._run.stop.nothing_to_save(False)
        state.step += steps
        sent = method.sent(state.step, steps)
        self._log.add(state.step, measured, sent.total_bytes)
        return sent

    def _write_line(self, before: int, sent: Sent) -> None:
        """Adds up what was sent since step `before`, and writes a line of metrics when one is due."""
        state, method = self._state, self._method
        state.totals["bytes_sent"] += sent.total_bytes
        state.totals["dense_bytes"] += sent.dense_bytes
        is_edge = state.step == self._config.run.steps or (method.logs_first and before == self._first_step)
        if _passed(self._config.log.every, before, state.step) or is_edge:
            telemetry = method.telemetry(state.opt_state) if self._config.log.telemetry else {}
            known = {**state.bytes_so_far, **sent.line, **method.times(), **telemetry}
            self._log.line(state.step, {**known, "memory_bytes": memory_in_use()})
            self._checkpoints.check_written()

    def _validate(self, batches: int) -> Evaluation | None:
        """Evaluates the model and records the result; None if a signal interrupted it."""
        run = self._run

        def should_stop() -> bool:
            run.watchdog.doing("evaluation")  # each batch has a deadline of its own
            return run.stop.here()

        run.watchdog.doing("evaluation")
        with announced("evaluating", self._run.progress.note):
            result = validate(run.setup, self._state, batches, should_stop)
        if result is not None:
            record_validation(self._state, result, self._writer, run.progress)
            if self._report is not None and 0 < self._state.step < self._config.run.steps:
                self._report.refresh()
        return result

    def _compare_devices(self) -> None:
        """Raises ValueError if devices that must hold equal arrays do not."""
        self._run.watchdog.doing("comparison")
        problem = self._guard.difference((self._state.params, self._state.opt_state))
        if problem:
            saved = self._checkpoints.steps
            back = f"the checkpoint of step {saved[-1]}: --resume" if saved else "a new run"
            raise ValueError(
                f"replicas must be equal after step {self._state.step}, but {problem}. This state was not saved. Check that "
                f"device, leave its node out, and continue from {back}."
            )

    def _save(self) -> None:
        self._count_secs()
        self._run.watchdog.doing("checkpoint")
        state, saved = self._state, self._checkpoints.steps
        if warning := _last_good.judge(state.totals, state.step, self._log.recent_loss, saved):
            self._run.progress.note(warning)
        save(self._run.setup, self._state, self._checkpoints)

    def _count_secs(self) -> None:
        self._state.totals["secs"] = time.perf_counter() - self._began

    def _trouble(self) -> Trouble | None:
        """Whether too many steps in a row were skipped, as of the last line; the same in all processes."""
        (skipped, sound_step), limit = self._log.longest_skip, self._config.run.most_skipped
        if not 0 < limit <= skipped:
            return None
        text = (
            f"{skipped} {self._method.unit}s in a row were skipped, for a gradient that is not finite or a loss far above "
            "the usual one"
        )
        rollbacks = int(self._state.totals["rollbacks"])
        return Trouble(sound_step + 1, rollbacks, self._state.loader.get_state(), text)

    def may_go_back(self, trouble: Trouble) -> bool:
        """Whether a rollback is left, no signal has arrived, and there is a whole checkpoint from before the trouble."""
        if trouble.rollbacks >= self._config.run.rollbacks or self._run.stop.received is not None:
            return False
        self._run.watchdog.doing("checkpoint")
        self._checkpoints.wait()
        self._checkpoints.look()
        try:
            self._checkpoints.newest_whole(self._run.progress.note, before=trouble.first_step)
        except ValueError:
            return False
        return True

    def end(self, trouble: Trouble | None) -> Outcome | Evaluation:
        """Saves the state. Returns the final evaluation if all steps were taken, else how the run ended."""
        state, stop, folder = self._state, self._run.stop, self._run.folder
        self._log.flush()
        if state.step == self._config.run.steps and trouble is None:
            state.params, state.opt_state = self._method.finish(state.params, state.opt_state)
        else:
            self._method.leave()  # so that nobody waits for it while it saves
        with announced("saving", self._run.progress.note):
            with self._log.pause():
                self._save()
            self._checkpoints.wait()  # the messages below promise that the checkpoint is on disk
        self._run.watchdog.doing("evaluation")
        failure = self._method.failure(state.step, state.opt_state) if stop.received is None else None
        if failure is None and trouble is not None:
            failure = (
                f"{trouble.text} (run.most_skipped). What was trained is saved at step {state.step}. Use a smaller "
                "--schedule.learning_rate, look at the data there, or start a run that goes back by itself, by "
                "--run.rollbacks 3."
            )
        if self._report is not None:
            self._report.wait()
        if failure:
            return Outcome(folder, state.step, None, 1, failure)
        final = self._validate(self._config.eval.final_batches) if stop.received is None else None
        if final is None:
            self._run.progress.note(f"saved step {state.step}; {resume_hint(folder)}")
            return Outcome(folder, state.step, None, stop.exit_code)
        self._count_secs()
        return final


def _passed(every: int, before: int, now: int) -> bool:
    """Whether a multiple of `every` lies in (before, now]; never if `every` is 0."""
    return bool(every) and now // every > before // every
