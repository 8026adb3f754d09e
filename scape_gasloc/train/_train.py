"""Runs a training from start to finish, including locking, resuming, rollbacks and the final report.

    setup = build(config)                              # mesh, data, model, optimizer, compiled step
    outcome = train(setup, folder, resume=False)

Measurements stay on the device until a step is long done (_step_log.py), so that no step waits for the host.
"""

import contextlib
import dataclasses
import math
import os
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple, TextIO

from _scape_common.hosts.texts import of_all
from scape_gasloc import _json, report
from scape_gasloc._files import Place, place, write_atomically
from scape_gasloc.checkpoint import Checkpoints, _run_tokenizer, finished_steps, runs
from scape_gasloc.checkpoint._branch import require_step
from scape_gasloc.checkpoint._common_step import require_first_is_newest
from scape_gasloc.checkpoint._writer import NotWritten, explain_save_error
from scape_gasloc.config import dotted
from scape_gasloc.distributed._host_collectives import NotSame, from_first, is_first
from scape_gasloc.distributed._peers import supervised_members
from scape_gasloc.evaluate import Evaluation, trained
from scape_gasloc.report import metrics, trackers
from scape_gasloc.report.progress import announce_if_slow
from scape_gasloc.train import _disk_space
from scape_gasloc.train._host_folders import LogMirror, copy_tokenizer, set_up_folders
from scape_gasloc.train._loop import Loop, try_write_report
from scape_gasloc.train._out_of_memory import explain_out_of_memory
from scape_gasloc.train._run_context import Outcome, Run, begin_run
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._state import SkipStreak, State, restore, start
from scape_gasloc.train.summary import BEFORE, summarise

NOT_WRITTEN = 74  # exit code: EX_IOERR of sysexits.h


class _Finished(NamedTuple):
    """Holds the result of a run that took all its steps, and whose summary is yet to be written."""

    state: State
    evaluation: Evaluation


# How training ended. It is an `Outcome` if no summary is to be written: the run stopped early, or had finished before.
_Ending = _Finished | Outcome


def train(
    setup: Setup,
    folder: Place,
    *,
    resume: bool = False,
    out: TextIO | None = None,
    rewind_to: int | None = None,
) -> Outcome:
    """Takes the remaining steps, and leaves metrics, checkpoints, summary.json and report.html in `folder`.

    Several processes that train together all call this function with the same folder, which need not be shared. The first
    one logs and prints to `out`. With `resume`, the run goes on from its newest checkpoint, or from that of `rewind_to`.

    The first Ctrl-C or SIGTERM to any process ends the run after the current step or round, with a checkpoint. The second
    one ends the process at once, and so does the first until one step is done, since nothing is lost by that. The outcome
    has the exit codes that `scape-gasloc train --help` lists.
    """
    folder = place(folder)
    with explain_out_of_memory(setup.config, folder), contextlib.ExitStack() as stack:
        if not is_first():
            out = stack.enter_context(open(os.devnull, "w"))
        try:
            locked = stack.enter_context(runs.lock_run(folder))
            locked.disks = set_up_folders(setup, folder, resume, stack)
        except OSError as error:
            intact_steps = finished_steps(folder) if isinstance(folder, Path) else ()
            return _write_failure_outcome(folder, intact_steps, error)
        with contextlib.ExitStack() as training:
            run = begin_run(setup, folder, locked, out, training)
            try:
                result = _attempt(run, resume, rewind_to=rewind_to)
                # After run.most_skipped skipped steps in a row, the next attempt starts from a checkpoint before them.
                while isinstance(result, SkipStreak):
                    result = _attempt(run, resume=True, streak=result)
            except NotWritten as error:
                # The error names the intact checkpoint itself.
                return _write_failure_outcome(folder, steps=(), error=error)
        return _write_results(run, result)


def _write_results(run: Run, result: _Ending) -> Outcome:
    """Writes the report, and the summary if the run has just finished. Returns the outcome, a failure if a write fails."""
    if isinstance(result, Outcome):
        outcome = result
    else:
        state, evaluation = result
        outcome = _final_outcome(run.folder, step=state.step, loss=evaluation.loss)
    try:
        if not isinstance(result, Outcome):
            outcome = dataclasses.replace(outcome, summary=_write_summary_and_report(run, state, evaluation))
        elif run.locked.disks.is_primary:
            try_write_report(run.locked.files)
        if is_first():
            run.locked.publish(final=True)  # This uploads the files if the run is in a bucket.
    except OSError as error:
        return _write_failure_outcome(run.folder, [outcome.step], error)
    return outcome


def _write_summary_and_report(run: Run, state: State, evaluation: Evaluation) -> dict[str, Any] | None:
    """Computes the summary on rank 0, and writes it and the report to every disk. Only rank 0 returns it."""
    files = run.locked.files

    def summary_as_json() -> str:
        return _json.dumps(summarise(run.setup, state, evaluation, metrics._stream_records(files)), indent=2)

    text = from_first(summary_as_json)
    LogMirror(files, run.locked.disks).update()
    if run.locked.disks.is_primary:
        write_atomically(files / report.SUMMARY_FILE, f"{text}\n".encode())
        report.write_report(files)
    return _json.loads(text) if is_first() else None


def _final_outcome(folder: Place, step: int, loss: float, summary: dict[str, Any] | None = None) -> Outcome:
    """Returns the outcome of a run that took all its steps, which is a failure if the loss is not finite."""
    if math.isfinite(loss):
        return Outcome(folder, step, summary, exit_code=0)
    failure = f"the run diverged: its validation loss is {loss}. Start again with a smaller --schedule.learning_rate."
    return Outcome(folder, step, summary, exit_code=1, failure=failure)


def _write_failure_outcome(folder: Place, steps: Sequence[int], error: OSError) -> Outcome:
    return Outcome(folder, 0, None, NOT_WRITTEN, str(explain_save_error(folder, steps, error)))


def _read_summary(folder: Path) -> dict[str, Any]:
    """Broadcasts rank 0's summary, or {}."""
    path = folder / report.SUMMARY_FILE
    return _json.loads(from_first(lambda: path.read_text() if path.exists() else "") or "{}")


@contextlib.contextmanager
def _discard_if_refused(run: Run, is_new: bool) -> Iterator[None]:
    """Removes the folder of a new run that cannot start, so that its command can be given again."""
    try:
        yield
    except (ValueError, OSError) as error:
        if is_new and run.locked.disks.is_primary:
            runs.discard(run.folder)
        if isinstance(error, NotSame):
            of_all("discarded", "")  # a barrier, since the first process that exits ends the others
        raise


def _require_steps(total: int, taken: int) -> None:
    if taken > total:
        raise ValueError(
            f"run.steps must be at least the {taken} steps that the run has taken, got {total}. "
            "Use a larger --run.steps to continue."
        )


def _attempt(
    run: Run, resume: bool, streak: SkipStreak | None = None, rewind_to: int | None = None
) -> _Ending | SkipStreak:
    """Sets up the state, and trains until the run ends or has to be rolled back.

    For a rollback it returns the streak of skipped steps that calls for it. The caller passes that back as `streak`, and
    the next attempt starts from a checkpoint before those steps. `rewind_to` is the step of a checkpoint to start from.
    """
    began = time.perf_counter()
    config, note = run.setup.config, run.progress.note
    is_new = not resume and not finished_steps(run.folder)
    with _discard_if_refused(run, is_new):
        keep, keep_every = _checkpoints_to_keep(run, rewind_to), config.checkpoint.keep_every
    with contextlib.ExitStack() as stack:
        checkpoints = stack.enter_context(
            Checkpoints(run.folder, keep=keep, keep_every=keep_every, own=True, locked=run.locked)
        )
        _check_starting_point(run, checkpoints, resume, rewind_to)
        with _discard_if_refused(run, is_new), announce_if_slow("setting up the parameters", note):
            if resume and checkpoints.steps:
                state = restore(run.setup, checkpoints, run.note, streak, rewind_to)
            else:
                state = start(run.setup, run.note)
        stack.callback(state.loader.close)
        _require_steps(config.run.steps, state.step)
        if outcome := _outcome_if_finished_before(run, state.step):
            return outcome

        stack.callback(state.method.leave)
        with _discard_if_refused(run, is_new):
            state.method.enter(state.params, state.opt_state, note, run.watchdog.waiting)
        with _explain_write_errors(run.folder, checkpoints):
            _update_folder(run, state, resume)
            writer = _open_metrics(run, state, began, stack) if is_first() else metrics.NoWriter()
            return _run_loop(Loop(run, state, checkpoints, writer, began), state)


def _outcome_if_finished_before(run: Run, step: int) -> Outcome | None:
    """Returns the stored outcome of a run that was restored at `step`, or None if it has work left.

    A run that was stopped after its last step has no summary yet, and must go on to write it.
    """
    total = run.setup.config.run.steps
    summary = _read_summary(run.locked.files) if step == total else {}
    if summary.get("steps") != total:
        return None
    run.progress.note(f"{run.folder} is finished at step {total}; a larger --run.steps continues it.")
    return _final_outcome(run.folder, total, summary["validation_loss"], summary if is_first() else None)


def _run_loop(loop: Loop, state: State) -> _Ending | SkipStreak:
    """Takes the steps, saves and evaluates. If it can roll back after too many skipped steps, it returns those instead."""
    streak = loop.steps()
    if streak is not None and loop.can_roll_back(streak):
        state.params = state.opt_state = None  # This frees their memory before the saved ones are read.
        return streak
    end = loop.end(streak)
    return end if isinstance(end, Outcome) else _Finished(state, evaluation=end)


@contextlib.contextmanager
def _explain_write_errors(folder: Place, checkpoints: Checkpoints) -> Iterator[None]:
    """Replaces an OSError by one that names the last checkpoint and says how to resume."""
    try:
        yield
    except BrokenPipeError:  # raised by the output, not by the folder
        raise
    except OSError as error:
        raise explain_save_error(folder, checkpoints.steps, error) from error


def _checkpoints_to_keep(run: Run, rewind_to: int | None) -> int:
    """Returns how many checkpoints all disks can keep, and raises ValueError in all processes if one has no room."""
    config, disks = run.setup.config, run.locked.disks

    def on_this_disk() -> str:
        saved = [step for step in finished_steps(run.folder) if rewind_to is None or step <= rewind_to]
        return str(_disk_space.fitting_keep(config, run.folder, saved, disks.share))

    keep = min(map(int, disks.on_each(on_this_disk)))
    if keep < config.checkpoint.keep:
        run.progress.note(f"Picked for the free disk space: --checkpoint.keep {keep}")
    return keep


def _check_starting_point(run: Run, checkpoints: Checkpoints, resume: bool, rewind_to: int | None) -> None:
    """Raises ValueError if a resumed run cannot start from the checkpoint that it asks for.

    If the run has no checkpoint at all, this prepares its folder for a start from step 0.
    """
    if rewind_to is not None:
        from_first(lambda: str(require_step(run.folder, rewind_to)))
        _require_steps(run.setup.config.run.steps, rewind_to)
    elif resume and run.locked.disks.are_separate and not supervised_members():
        # Supervisors give rank 0 to the host with the newest checkpoint, but a user may not have.
        require_first_is_newest(checkpoints.folder, checkpoints.steps, run.locked.disks)
    if resume and not checkpoints.steps:  # the run was stopped before its first checkpoint
        run.progress.note(f"no checkpoint in {checkpoints.folder}: starting from the beginning")
        # This sets all steps aside, since another disk may have committed its part of the first.
        checkpoints.set_aside(after=-1, note=run.progress.note)


def _update_folder(run: Run, state: State, resume: bool) -> None:
    """Stores the tokenizer. In a resumed run, it also replaces the settings and removes the outdated results."""
    config, files = run.setup.config, run.locked.files
    if is_first():
        origin = trained.origin_in(config.checkpoint.parameters_from) if state.source else None
        _run_tokenizer.keep(config, files, run.progress.note, origin)
    copy_tokenizer(files, run.locked.disks)
    # The stored settings are replaced only now, when the restore has shown that the checkpoint fits the new ones.
    if resume and run.locked.disks.is_primary:
        for outdated in (report.SUMMARY_FILE, report.REPORT_FILE):
            run.locked.remove(outdated)
        runs.save_config(run.setup.for_all_hosts or config, files)


def _open_metrics(run: Run, state: State, began: float, stack: contextlib.ExitStack) -> metrics.MetricsWriter:
    """Returns the writer of the metrics after `state.step`, which `stack` closes. The attempt started at `began`."""
    config, files = run.setup.config, run.locked.files
    if state.step == 0 and BEFORE not in state.totals:  # An earlier attempt may have logged step 0.
        metrics.truncate_after(files / metrics.METRICS_FILE, -1)  # which removes all records
    started = trackers.start(config.log.trackers, files, dotted(config))
    secs = time.perf_counter() - began + state.totals["secs"]
    writer = metrics.MetricsWriter(
        files, start_step=state.step, tensorboard=config.log.tensorboard, trackers=started, secs=secs
    )
    stack.enter_context(writer)
    # Changed settings are logged with the first step that they affect, so that a repeated resume replaces the record.
    if state.changes:
        writer.write({"step": min(state.step + 1, config.run.steps), "changes": state.changes})
    return writer
