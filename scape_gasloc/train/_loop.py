"""Runs the training loop, with logging, evaluation, replica checks and checkpoints when each is due."""

import contextlib
import functools
import math
import threading
import time
from pathlib import Path

from scape_gasloc import report
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.evaluate import Evaluation
from scape_gasloc.report.metrics import MetricsWriter, NoWriter
from scape_gasloc.report.progress import announce_if_slow
from scape_gasloc.train import _last_good
from scape_gasloc.train._communication_share import CommunicationShare
from scape_gasloc.train._hardware import mfu_per_token, peak_memory
from scape_gasloc.train._host_folders import LogMirror
from scape_gasloc.train._link_clock import SIMULATED, LinkClock
from scape_gasloc.train._replica_check import ReplicaChecker
from scape_gasloc.train._run_context import Outcome, Run
from scape_gasloc.train._state import SkipStreak, State, save
from scape_gasloc.train._step_log import RunLog
from scape_gasloc.train._validation import record_validation, validate, validate_sources
from scape_gasloc.train.method import NEW_TOKENS, Sent
from scape_gasloc.train.summary import BEFORE, resume_hint, startup_text

_FIRST_REPORT_SECS, _REPORT_SECS = 60.0, 600.0


class Loop:
    """Trains from `state` onwards, deciding alike on all ranks. `began` is the attempt's start, by time.perf_counter()."""

    def __init__(
        self, run: Run, state: State, checkpoints: Checkpoints, writer: MetricsWriter | NoWriter, began: float
    ):
        self._run, self._config = run, run.setup.config
        self._state, self._method = state, state.method
        self._checkpoints, self._writer = checkpoints, writer
        self._began = began - state.totals["secs"]  # so that the time of earlier attempts counts
        self._first_step = state.step
        mesh = run.setup.mesh
        self._replica_checker = ReplicaChecker(mesh)
        self._report = LiveReport(run.locked.files) if run.locked.disks.is_primary else None
        self._log_mirror = LogMirror(run.locked.files, run.locked.disks)
        kind = mesh.devices.flat[0].device_kind
        self._log = RunLog(
            writer,
            run.progress,
            tokens_per_step=self._config.tokens_per_step,
            schedule=run.setup.schedule,
            start_step=state.step,
            skipped=self._method.skipped_steps(state.opt_state) if state.step else 0,
            in_flight=self._method.in_flight,
            collect=self._method.collect,
            max_lead=self._method.max_lead,
            clock=self._make_link_clock(),
            communication=CommunicationShare(self._config, run.link),
            mfu_per_token=mfu_per_token(run.setup.model, self._config.data.length, kind, mesh.size),
        )
        self._print_startup()

    def _print_startup(self) -> None:
        run, state = self._run, self._state
        run.progress.note(startup_text(run.setup, run.folder, state, run.locked.disks.share))
        if run.link:
            run.progress.note(f"{'link':<10} {run.link}")
        if run.locked.disks.are_separate:
            run.progress.note(f"the hosts do not share {run.folder}: each saves its state on its own disk")
        if state.resume_note:
            run.progress.note(state.resume_note)

    def _make_link_clock(self) -> LinkClock | None:
        """Returns the simulated link's clock, or None. Without one, it removes the simulated time from the totals."""
        state, link = self._state, self._config.link
        if link.rates and (state.step == 0 or SIMULATED in state.totals):
            return LinkClock(self._config, self._run.setup.workers_per_device, state.step, state.totals)
        if link.rates:
            self._run.progress.note(
                f"link.bandwidth is ignored: the first {state.step} steps were taken without it"
            )
        state.totals.pop(SIMULATED, None)
        return None

    def steps(self) -> SkipStreak | None:
        """Takes the remaining steps, and logs, evaluates, compares replicas and saves when each is due.

        It ends early after a signal, or when too many steps in a row were skipped. It returns that streak, or
        else None.
        """
        config, state = self._config, self._state
        total = config.run.steps
        save_is_due = comparison_is_due = False  # Each stays true until it could be done.
        if config.checkpoint.parameters_from and state.step == 0 and BEFORE not in state.totals:
            self._validate_pretrained()
        while state.step < total and not self._run.stop.should_stop():
            streak = self._skip_streak()
            if streak is not None:
                self._log.synchronize()
                return streak
            before = state.step
            sent = self._advance()
            self._write_line(before, sent)
            evaluates = _is_due(config.eval.every, before, state.step)
            if evaluates and state.step < total:
                with self._log.pause():
                    self._validate(config.eval.batches)
            save_is_due |= _is_due(config.checkpoint.every, before, state.step)
            comparison_is_due |= _is_due(config.run.compare_every, before, state.step)
            # A comparison makes all processes wait. Where some may run ahead, it is put off until they meet anyway.
            all_meet = not self._method.max_lead or evaluates or save_is_due or state.step == total
            if comparison_is_due and all_meet:
                self._check_replicas()
                comparison_is_due = False
            if save_is_due and state.step < total:  # `end` saves the last step
                was_saved = self._save_unless_skipping()
                save_is_due = not was_saved
            if state.step < total and not self._run.stop.should_stop():
                before = state.step
                self._catch_up()  # A run that trains with others may jump to their step here.
                save_is_due |= _is_due(config.checkpoint.every, before, state.step)
        self._log.flush()
        return self._skip_streak()

    def _validate_pretrained(self) -> None:
        """Notes the loss of the parameters that the run starts from, on the batches of the final evaluation."""
        with self._log.pause():
            result = self._validate(self._config.eval.final_batches)
            if result and math.isfinite(result.loss):  # The totals go into checkpoints as JSON.
                self._state.totals[BEFORE] = result.loss

    def _save_unless_skipping(self) -> bool:
        """Saves a checkpoint unless steps are being skipped, and returns whether it did.

        A checkpoint from such a time would displace an earlier one, which a rollback may need.
        """
        with self._log.pause():
            if self._log.health.skipped_in_row or self._skip_streak() is not None:
                return False
            with announce_if_slow("saving", self._run.progress.note):
                self._save_checkpoint()
            return True

    def _catch_up(self) -> None:
        """Lets the method jump to a later step, as it does when other runs that it trains with are ahead."""
        state, before = self._state, self._state.step
        caught_up = self._method.between_advances(state.params, state.opt_state, state.step)
        state.params, state.opt_state, state.step = caught_up
        if state.step > before:
            self._run.progress.record_jump()

    def _advance(self) -> Sent:
        """Takes one step or round."""
        state, method = self._state, self._method
        self._run.watchdog.begin_phase("first step" if state.step == self._first_step else "step")
        steps = method.steps_ahead(state.step)
        batch = method.read(state.loader, steps)
        state.params, state.opt_state, measured = method.advance(state.params, state.opt_state, batch, steps)
        self._run.stop.nothing_to_save(False)
        state.step += steps
        state.totals["tokens"] += measured.get(NEW_TOKENS, self._config.tokens_per_step)
        sent = method.bytes_sent(state.step, steps)
        self._log.add(state.step, measured, sent.total_bytes)
        return sent

    def _write_line(self, before: int, sent: Sent) -> None:
        """Adds up what was sent since step `before`, and writes a line of metrics when one is due."""
        state, method = self._state, self._method
        state.totals["bytes_sent"] += sent.total_bytes
        state.totals["dense_bytes"] += sent.dense_bytes
        is_last = state.step == self._config.run.steps
        # A run that catches up may jump to the end after its first round, so that round is always logged.
        may_be_only_line = method.may_jump and before == self._first_step
        if _is_due(self._config.log.every, before, state.step) or is_last or may_be_only_line:
            telemetry = method.telemetry(state.opt_state) if self._config.log.telemetry else {}
            extra_metrics = {**state.so_far, **sent.line, **method.times(), **telemetry}
            self._log.line(state.step, {**extra_metrics, "memory_bytes": peak_memory()})
            self._checkpoints.check_written()  # raises the error of a save in the background
            if self._report is not None and state.step < self._config.run.steps:
                self._report.refresh_if_old()

    def _validate(self, batches: int) -> Evaluation | None:
        """Evaluates the model and records the result; None if a signal interrupted it."""
        run = self._run

        def should_stop() -> bool:
            run.watchdog.begin_phase("evaluation")  # each batch has a deadline of its own
            return run.stop.should_stop()

        run.watchdog.begin_phase("evaluation")
        with announce_if_slow("evaluating", self._run.progress.note):
            result = validate(run.setup, self._state, batches, should_stop)
            by_source = validate_sources(run.setup, self._state, batches, should_stop) if result else {}
        if result is not None:
            record_validation(self._state, result, self._writer, run.progress, by_source)
            # At step 0 there is nothing to draw, and the last report is written after the loop.
            if self._report is not None and 0 < self._state.step < self._config.run.steps:
                self._report.refresh()
        return result

    def _check_replicas(self) -> None:
        """Resynchronizes replicas that differ by rounding, and raises ValueError if they differ by more."""
        self._run.watchdog.begin_phase("comparison")
        state, checker = self._state, self._replica_checker
        if checker.difference((state.params, state.opt_state)) is None:
            return
        self._run.watchdog.begin_phase("resynchronization")  # which takes far longer on a slow link
        trees, distance, problem = checker.resynchronize((state.params, state.opt_state))
        state.params, state.opt_state = trees
        if problem:
            saved = self._checkpoints.steps
            back = f"the checkpoint of step {saved[-1]}: --resume" if saved else "a new run"
            raise ValueError(
                f"replicas must be equal after step {self._state.step}, but {problem}. This state was not saved. Check that "
                f"device, leave its node out, and continue from {back}."
            )
        self._run.progress.note(
            f"resynchronized the replicas at step {state.step}: they differed by {distance:.0e}, as by rounding"
        )

    def _save_checkpoint(self) -> None:
        self._update_elapsed_secs()
        self._run.watchdog.begin_phase("checkpoint")
        state, saved = self._state, self._checkpoints.steps
        warning = _last_good.record_loss(state.totals, state.step, self._log.health.recent_loss, saved)
        if warning:
            self._run.progress.note(warning)
        self._log_mirror.update()
        save(self._run.setup, self._state, self._checkpoints)

    def _update_elapsed_secs(self) -> None:
        self._state.totals["secs"] = time.perf_counter() - self._began

    def _skip_streak(self) -> SkipStreak | None:
        """Returns the streak of skipped steps if it has reached the limit, or None. All ranks get the same result."""
        (skipped, good_step), limit = self._log.health.longest_skip, self._config.run.most_skipped
        if limit == 0 or skipped < limit:  # 0 allows any number
            return None
        text = (
            f"{skipped} {self._run.setup.unit}s in a row were skipped, for a gradient that is not finite or a loss far "
            "above its recent mean"
        )
        rollbacks = int(self._state.totals["rollbacks"])
        return SkipStreak(
            first_step=good_step + 1,
            rollbacks=rollbacks,
            data_state=self._state.loader.get_state(),
            text=text,
        )

    def can_roll_back(self, streak: SkipStreak) -> bool:
        """Returns whether a rollback is left, no signal has arrived, and an intact checkpoint predates the streak."""
        if streak.rollbacks >= self._config.run.rollbacks or self._run.stop.received is not None:
            return False
        self._run.watchdog.begin_phase("checkpoint")
        self._checkpoints.wait()
        self._checkpoints.look()
        try:
            self._checkpoints.newest_whole(self._run.progress.note, before=streak.first_step)
        except ValueError:
            return False
        return True

    def end(self, streak: SkipStreak | None) -> Outcome | Evaluation:
        """Saves the state and runs the final evaluation, which it returns.

        If a signal or a failure ends the run, it returns an `Outcome` that says so instead. `streak` is the
        result of `steps`: the skipped steps that have stopped the loop, if any.
        """
        state, stop, folder = self._state, self._run.stop, self._run.folder
        self._log.flush()
        if state.step == self._config.run.steps and streak is None:
            self._run.watchdog.begin_phase("last update")  # which may compile
            state.params, state.opt_state = self._method.finish(state.params, state.opt_state)
        else:
            self._method.leave()  # so that nobody waits for it while it saves
        with announce_if_slow("saving", self._run.progress.note):
            with self._log.pause():
                self._save_checkpoint()
            self._checkpoints.wait()  # the messages below promise that the checkpoint is on disk
        self._run.watchdog.begin_phase("evaluation")
        # After a signal, the run leaves without looking for a failure and without the evaluation.
        failure = self._method.failure(state.step, state.opt_state) if stop.received is None else None
        if failure is None and streak is not None:
            failure = (
                f"{streak.text} (run.most_skipped). What was trained is saved at step {state.step}. Use a smaller "
                "--schedule.learning_rate, look at the data there, or start a run that rolls back by itself, by "
                "--run.rollbacks 3."
            )
        if self._report is not None:
            self._report.wait()
        if failure:
            return Outcome(folder, state.step, summary=None, exit_code=1, failure=failure)
        final = self._validate(self._config.eval.final_batches) if stop.received is None else None
        if final is None:  # A signal came before or during it.
            self._run.progress.note(f"saved step {state.step}; {resume_hint(folder)}")
            return Outcome(folder, state.step, None, stop.exit_code)
        self._update_elapsed_secs()
        return final


def _is_due(every: int, before: int, now: int) -> bool:
    """Returns whether a multiple of `every` lies in (before, now]. It is False if `every` is 0."""
    return bool(every) and now // every > before // every


class LiveReport:
    """Writes report.html in a thread, so that training is not held up. The run itself writes the last one."""

    def __init__(self, folder: Path):
        self._folder = folder
        self._thread = threading.Thread()  # never started: there is nothing to wait for yet
        self._pause_secs = _FIRST_REPORT_SECS
        self._due = time.monotonic() + self._pause_secs

    def refresh_if_old(self) -> None:
        """Refreshes the report often at first, and rarely later, since drawing takes time from the steps."""
        if time.monotonic() >= self._due:
            self._pause_secs = min(2 * self._pause_secs, _REPORT_SECS)
            self._due = time.monotonic() + self._pause_secs
            self.refresh()

    def refresh(self) -> None:
        """Starts writing the report in the background, unless a write is in progress."""
        if not self._thread.is_alive():
            write = functools.partial(try_write_report, self._folder)
            self._thread = threading.Thread(target=write, daemon=True, name="report")
            self._thread.start()

    def wait(self) -> None:
        """Waits for a report that is being written."""
        if self._thread.ident is not None:
            self._thread.join()


def try_write_report(folder: Path) -> None:
    """Writes the report now, ignoring disk errors, since the run's results do not depend on it."""
    with contextlib.suppress(OSError):
        report.write_report(folder)
