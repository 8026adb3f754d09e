"""Starts a new run from a copy of another run's checkpoint, and only reads that run.

The settings are written last. So a folder that has them has the checkpoint too, and a branch that was killed earlier is made
again by the same command.
"""

import contextlib
import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import jax

from scape_gasloc._files import Place, names_below, place, write_atomically
from scape_gasloc._shell_commands import quote_path
from scape_gasloc.checkpoint import runs
from scape_gasloc.checkpoint._checkpoints import CHECKPOINT_FOLDER, finished_steps
from scape_gasloc.checkpoint._disks import find_disks
from scape_gasloc.checkpoint._integrity import META
from scape_gasloc.checkpoint._run_lock import AlreadyLocked
from scape_gasloc.checkpoint._scattered import SHARDS
from scape_gasloc.checkpoint._stores import copy_history, open_store
from scape_gasloc.checkpoint._writer import explain_save_error
from scape_gasloc.config import Config
from scape_gasloc.data.tokenizer import KEPT_FOLDER
from scape_gasloc.distributed._host_collectives import from_first, is_first
from scape_gasloc.report import CONFIG_FILE, metrics

_SHOWN = 8  # steps in a message
_UNFINISHED = ".branching"  # marks a folder whose files are a copy that may be replaced


def is_branch(origin: Place, config: Config) -> bool:
    """Returns whether `run.folder` names another folder than that of the resumed run."""
    folders = origin, place(config.run.folder or origin)
    old, new = (x.resolve() if isinstance(x, Path) else x for x in folders)
    return old != new


def require_step(run: Place, step: int | None) -> int:
    """Returns `step`, by default the newest, and raises ValueError if the run has no such checkpoint."""
    steps = finished_steps(run)
    if step is None and steps:
        return steps[-1]
    if step is not None and step in steps:
        return step
    advice = "Resume it in its own folder first."
    if steps:
        nearest = sorted(steps, key=lambda x: abs(x - (step or 0)))[:_SHOWN]
        more = " and more" if len(steps) > _SHOWN else ""
        advice = f"It has those of steps {sorted(nearest)}{more}: name one."
    which = "" if step is None else f" of step {step}"
    raise ValueError(f"{run} has no checkpoint{which}. {advice}")


@contextlib.contextmanager
def branch(origin: Place, step: int | None, config: Config) -> Iterator[Place]:
    """Copies checkpoint `step` of the run `origin`, by default its newest, into a new run in `run.folder`,
    and yields that.

    If the block raises ValueError because the new run refuses to start, the copy is removed. All processes
    must call it.
    """
    folder = place(config.run.folder)
    branch_step = int(from_first(lambda: str(require_step(origin, step))))
    source, store = origin / CHECKPOINT_FOLDER / str(branch_step), open_store(folder / CHECKPOINT_FOLDER)

    def claim() -> None:
        is_interrupted_branch = (folder / _UNFINISHED).exists() and not (folder / CONFIG_FILE).exists()
        if not is_interrupted_branch:
            runs._require_unused(folder)
        write_atomically(folder / _UNFINISHED, b"")

    def copy() -> None:
        store.remove_unfinished()
        for leftover in store.committed_steps():
            store.remove(leftover)
        if is_first() or branch_step in finished_steps(origin):  # a host that has joined since has none
            store.copy_in(source, branch_step)
            copy_history(origin, folder, branch_step)
            require_step(origin, branch_step)  # a run that goes on may have pruned it meanwhile

    def commit() -> None:
        runs.save_config(config, folder)
        (folder / _UNFINISHED).unlink()

    # A scattered checkpoint has its shards on the disks of several hosts.
    is_scattered = from_first(lambda: "yes" if SHARDS in json.loads((source / META).read_bytes()) else "")
    from_first(claim)
    disks = find_disks(folder)
    if is_scattered and jax.process_count() > 1 and not disks.are_separate:
        raise ValueError(
            f"each host has its own part of {source}, which cannot be merged in {quote_path(folder)}. Name a --run.folder "
            "on the hosts' own disks."
        )
    # The same command may have been given twice. The second one is refused, here or by `claim`, and removes nothing.
    with runs.lock_run(folder):
        disks.on_each(claim)
        try:
            for stage in (copy, commit):
                disks.on_each(stage)
        except OSError as error:
            if disks.is_primary:
                _remove_branch(folder, branch_step)
            raise explain_save_error(folder, (), error, then="repeat the command") from error
    try:
        yield folder
    except ValueError as error:
        # The run has refused to start. The folder stays if another run holds it, or if this one has saved since.
        is_ours = disks.is_primary and not isinstance(error, AlreadyLocked)
        if is_ours and store.committed_steps() in ([branch_step], []):
            _remove_branch(folder, branch_step)
            left = f"{origin} has the checkpoints {finished_steps(origin)}"
            error.args = (f"{error}\nThe branch was removed again. {left}.",)
        raise


def _remove_branch(folder: Place, step: int) -> None:
    """Removes all that `branch` has put into `folder`."""
    store = open_store(folder / CHECKPOINT_FOLDER)
    store.remove(step)
    store.remove_unfinished()
    for name in (metrics.METRICS_FILE, _UNFINISHED):
        (folder / name).unlink(missing_ok=True)
    for name in names_below(folder / KEPT_FOLDER):
        (folder / KEPT_FOLDER / name).unlink(missing_ok=True)
    if isinstance(folder, Path):  # On a disk the empty folders are left.
        shutil.rmtree(folder / KEPT_FOLDER, ignore_errors=True)
    runs.discard(folder)
