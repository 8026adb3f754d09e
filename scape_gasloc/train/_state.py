"""Initializes, saves and restores the training state."""

import contextlib
import dataclasses
from collections.abc import Callable
from typing import Any

import jax

from scape_gasloc import models
from scape_gasloc._files import Place, place
from scape_gasloc.checkpoint import Checkpoints, Restored, runs
from scape_gasloc.checkpoint._common_step import identity_of
from scape_gasloc.checkpoint._leaves import describe_changes
from scape_gasloc.config import dotted, update
from scape_gasloc.config._unused_settings import SET_BY_RESUME
from scape_gasloc.data._loader import BatchLoader, make_loader
from scape_gasloc.evaluate import trained
from scape_gasloc.train import _last_good
from scape_gasloc.train._build import make_method, make_step
from scape_gasloc.train._link_clock import SIMULATED
from scape_gasloc.train._setup import Setup
from scape_gasloc.train.method import DataParallel, Method

_AFFECT_THE_RESULT = ("run.steps", "model.", "data.", "optimizer.", "schedule.", "mesh.", "outer.")


@dataclasses.dataclass
class State:
    """Holds everything that changes from step to step, all of which is checkpointed.

    Attributes:
      params, opt_state: in the form that `method` works on.
      loader: the training data, at the position of the next batch.
      totals: tokens, bytes, seconds and rollbacks, summed over all attempts at the run, the loss that it started from, and
        what `_last_good` remembers.
      source: the run or model that the first parameters come from; empty if they are new.
      resume_note: tells the user what a resumed run does differently, such as another number of workers.
      changes: the settings that differ from those of the checkpoint.
      method: how the workers train, with what it has counted and decided so far.
    """

    step: int
    params: Any
    opt_state: Any
    loader: Any
    totals: dict[str, float]
    source: str = ""
    resume_note: str = ""
    method: Any = None
    changes: list[str] = dataclasses.field(default_factory=list)

    @property
    def so_far(self) -> dict[str, float]:
        """Returns the cumulative counts for metrics.jsonl and the summary."""
        epochs = {} if self.method.may_jump else {"epochs": round(self.loader.epochs_after(0), 6)}
        return {
            "tokens": int(self.totals["tokens"]),
            **epochs,
            "bytes_sent_total": self.totals["bytes_sent"],
            "dense_bytes_total": self.totals["dense_bytes"],
        }

    @property
    def simulated_time(self) -> dict[str, float]:
        """Returns the simulated time up to the last completed step as a metric, or {} if it is unknown."""
        return {SIMULATED: self.totals[SIMULATED]} if self.totals.get(SIMULATED) else {}


def start(setup: Setup, note: Callable[[str], Any] = print) -> State:
    """Returns the state before the first step. During the run, `note` receives messages for the user.

    Raises:
      ValueError: the workers' parameters differ, or the data do not fit.
    """
    config, loader, method = setup.config, _make_loader(setup), make_method(setup)
    method.start_at(0, note)
    if config.checkpoint.parameters_from:
        params, source = _load_pretrained(place(config.checkpoint.parameters_from), setup, loader)
    else:
        params, source = models.init_params(setup.model, config.run.seed, setup.param_shardings), ""
    totals = {"tokens": 0.0, "bytes_sent": 0.0, "dense_bytes": 0.0, "secs": 0.0, "rollbacks": 0.0}
    return State(0, *method.begin(params), loader, totals, source, method=method)


def _make_loader(setup: Setup) -> BatchLoader:
    """Creates the training data loader, positioned at the first batch."""
    config = setup.config
    return make_loader(
        setup.data.train,
        global_batch=config.data.global_batch,
        length=config.data.length,
        seed=config.run.seed,
        start_step=config.data.skip_batches,
        num_workers=config.mesh.batch_parts,
        shuffle_near=config.data.shuffle_near,
        end_of_text=setup.data.end_of_text,
        padding=config.data.padding,
        process_index=jax.process_index(),
        process_count=jax.process_count(),
    )


def _load_pretrained(folder: Place, setup: Setup, loader: BatchLoader) -> tuple[Any, str]:
    """Returns the parameters of the run or Hugging Face model in `folder`, and a description of their source.

    For a run, it also moves `loader` past the data that the run has read.
    """
    if trained.is_hf(folder):
        for file in setup.data.train.files:
            trained.check_tokens(folder, file)
        return trained.start_params(folder, setup.model, setup.param_shardings), str(folder)
    folder, step = trained._run_and_step(folder)
    runs.load_config(folder)  # raises a clear error if this is no run
    like = models.init_params(setup.model, 0, setup.param_shardings)  # for the shapes and shardings
    with Checkpoints(folder) as checkpoints:
        step = trained._intact_step(checkpoints, step, print)
        meta = checkpoints.read_meta(step)
        trained._require_same_weights(folder, identity_of(meta))
        loader._go_on_after(meta["data"], setup.config.data.skip_batches)
        params = checkpoints.restore_params(like, setup.config, step)
        return params, checkpoints.describe_params(setup.config, step)


@dataclasses.dataclass(frozen=True)
class SkipStreak:
    """Describes too many consecutive skipped steps: the first one, the rollbacks so far, and the data position after."""

    first_step: int
    rollbacks: int
    data_state: dict[str, Any]
    text: str


def restore(
    setup: Setup,
    checkpoints: Checkpoints,
    note: Callable[[str], Any] = print,
    streak: SkipStreak | None = None,
    rewind_to: int | None = None,
) -> State:
    """Restores the newest intact checkpoint. An incompatible one is rejected before anything is allocated.

    streak: take the newest checkpoint from before these skipped steps, and the data that come after them.
    rewind_to: take the checkpoint of this step, and set the later ones aside.
    """
    method = make_method(setup)
    step = checkpoints.newest_whole(note, None if streak is None else streak.first_step, only=rewind_to)
    saved = _read_checkpoint(setup, method, checkpoints, step)
    method.start_at(saved.step, note)
    loader = _make_loader(setup)
    if streak is None:
        _seek_data(setup, loader, saved, checkpoints.folder.parent)
    else:
        loader.set_state(streak.data_state)
    if rewind_to is not None:
        checkpoints._rewind(saved.step, note)
    checkpoints.go_on_from(saved.step, note)
    method.set_state(saved.data_state["method"])
    params, opt_state = method.resume(saved)
    totals = dict(saved.totals)
    changes = []
    if streak is None:
        changes = _changed_settings(setup, saved)
        notes = [f"changed after step {saved.step}: {'; '.join(changes)}"] if changes else []
        notes.append(saved.resume_note)
    else:
        totals["rollbacks"] = streak.rollbacks + 1
        left_out = streak.data_state["step"] - saved.data_state["step"]
        rollback = f"rolling back to step {saved.step}, and on without the {left_out} batches since"
        notes = [f"{streak.text}: {rollback}", saved.resume_note]
        if setup.config.optimizer.overlap:
            # The pending gradients may have begun the streak, and must not count towards another.
            params, opt_state = setup.step.flush(params, opt_state)
    resume_note = "\n".join(filter(None, notes))
    return State(
        saved.step, params, opt_state, loader, totals, resume_note=resume_note, method=method, changes=changes
    )


def _changed_settings(setup: Setup, saved: Restored) -> list[str]:
    """Describes each setting that affects the result and differs from the checkpoint's."""
    is_same_text = saved.data_state["data"]["checksum"] == setup.data.train.checksum
    may_have_moved = ("data.cache", "data.source") if is_same_text else ("data.cache",)
    before, now = dotted(saved.config), dotted(setup.config)
    # An extended run has another warm-up fraction, which is no change if it gives the same number of steps.
    is_same_warmup = saved.config._density_warmup_steps == setup.config._density_warmup_steps
    same_in_effect = ("optimizer.density_warmup_fraction",) if is_same_warmup else ()
    changes = describe_changes(
        before, now, _AFFECT_THE_RESULT, may_have_moved + same_in_effect + SET_BY_RESUME
    )
    if not is_same_text and before["data.source"] == now["data.source"]:  # Only stdlib may change like that.
        changes.append("the built-in text is now that of this Python")
    return changes


def _seek_data(setup: Setup, loader: BatchLoader, saved: Restored, folder: Place) -> None:
    """Moves the loader to the checkpoint's position. The data may differ only as far as the user's settings do."""
    before, now = saved.config.data, setup.config.data
    skip = now.skip_batches - before.skip_batches
    if skip < 0:
        raise ValueError(
            f"data.skip_batches counts all batches that the run leaves out, which were {before.skip_batches} by step "
            f"{saved.step}. To skip {now.skip_batches} more, give {before.skip_batches + now.skip_batches}."
        )
    # The fields of the loader's state that need not match the checkpoint's.
    may_change = ["global_batch", "shares"]
    known_checksums = str(saved.data_state.get("data", {}).get("checksum")).split()
    files = dict(zip(now.sources, setup.data.train.files, strict=True))
    # The user may add or remove sources. But a source that keeps its name must keep its tokens, or it was prepared again
    # by accident. The built-in text is exempt, since it changes with the version of Python.
    kept_names = (set(before.sources) & files.keys()) - {"stdlib"}
    if all(files[name].header.checksum in known_checksums for name in kept_names):
        may_change += ["checksum", "count"]
        for file in files.values():
            if file.header.checksum not in known_checksums:  # New tokens must be from the run's tokenizer.
                trained.check_tokens(folder, file)
    loader._go_on_from(saved.data_state, may_change, skip)


def _read_checkpoint(setup: Setup, method: Method, checkpoints: Checkpoints, step: int) -> Restored:
    """Reads checkpoint `step`, and converts its state if `optimizer.overlap` has been switched on or off since."""
    config = setup.config
    had_overlap = checkpoints.read_meta(step)["config"].get("optimizer.overlap", False)
    abstract_state = method.abstract()
    if had_overlap != config.optimizer.overlap:
        with contextlib.suppress(ValueError):  # other settings differ too, which `restore` will name
            config = update(config, {"optimizer.overlap": had_overlap})
    needs_conversion = config is not setup.config
    if needs_conversion:  # The state is read in the form of the step that saved it.
        _, old_step = make_step(config, setup.schedule, setup.step.workers)
        method = DataParallel(dataclasses.replace(setup, config=config, step=old_step))
        abstract_state = method.abstract()

    def new_opt_state() -> Any:
        """Supplies the leaves that the checkpoint lacks. These do not depend on the parameters' values."""
        _, opt_state = method.begin(models.init_params(setup.model, 0, setup.param_shardings))
        return opt_state

    saved = checkpoints.restore(*abstract_state, config, step, resize=method.resize, init=new_opt_state)
    if not needs_conversion:
        return saved
    if had_overlap:  # Its pending gradients are applied, and only the optimizer's own state goes on.
        params, state = old_step.flush(saved.params, saved.opt_state)
        return dataclasses.replace(saved, params=params, opt_state=state.optimizer)
    params, state = setup.step.flush(saved.params, saved.opt_state)  # This adds the buffers of overlap.
    return dataclasses.replace(saved, params=params, opt_state=state)


def save(setup: Setup, state: State, checkpoints: Checkpoints) -> None:
    """Starts to write the whole state; returns as soon as the next step may change it."""
    # The last checkpoint of a run in rounds also holds the workers' mean model.
    ends_rounds = setup.in_rounds and state.step == setup.config.run.steps
    checkpoints.save(
        state.step,
        state.params,
        state.opt_state,
        config=setup.config,
        data_state=state.loader.get_state() | {"method": state.method.get_state()},
        totals=state.totals,
        also_keep=_last_good.steps_to_keep(state.totals, state.step)
        + state.method.steps_to_keep(checkpoints.steps),
        mean=(lambda: state.method.model(state.params, state.opt_state)) if ends_rounds else None,
    )
