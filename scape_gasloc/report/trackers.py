"""Sends a run's metrics to TensorBoard, Weights & Biases or a user-defined tracker.

`--log.trackers wandb my_project.tracking:start` names them. The second is a function (folder, settings) -> Tracker in a
module that Python finds from the working folder.
"""

import importlib
import importlib.util
import os
import sys
import uuid
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any, Protocol

from scape_gasloc import _compat
from scape_gasloc._shell_commands import install
from scape_gasloc.distributed._host_collectives import is_first

WANDB = "wandb"
_SCALARS_PER_FILE = 20_000  # about 1 MB: a run in a bucket uploads the current event file again and again


class Tracker(Protocol):
    """Receives the metrics of each logged step, on rank 0 only."""

    def write(self, step: int, figures: Mapping[str, float]) -> None: ...

    def close(self) -> None: ...


class TensorBoard:
    """Writes TensorBoard event files to FOLDER/tensorboard."""

    def __init__(self, folder: Path, start_step: int):
        self._folder = folder / "tensorboard"
        # purge_step tells TensorBoard to hide what an earlier attempt wrote from this step on
        self._open_file(purge_step=start_step + 1 if start_step else None)

    def _open_file(self, **options: Any) -> None:
        self._board = _compat.import_summary_writer()(str(self._folder), **options)
        self._thread, self._scalars = _compat.writing_thread(self._board), 0

    def write(self, step: int, figures: Mapping[str, float]) -> None:
        self._check_writer_alive()
        if self._scalars >= _SCALARS_PER_FILE:
            self.close()
            self._open_file(filename_suffix=f".{step:012}")  # the rest of the name changes only once a second
        self._scalars += len(figures)
        for name, value in figures.items():
            self._board.add_scalar(name, value, step)

    def close(self) -> None:
        self._check_writer_alive()
        self._board.close()
        self._thread = None

    def _check_writer_alive(self) -> None:
        """Raises OSError if TensorBoard's thread has ended, as it does when it cannot write; a full queue would block."""
        if self._thread is not None and not self._thread.is_alive():
            raise OSError(f"TensorBoard's files in {self._folder} cannot be written")


class Wandb:
    """Logs to a Weights & Biases run named after the folder, honouring WANDB_PROJECT, WANDB_MODE and the like."""

    def __init__(self, folder: Path, settings: Mapping[str, Any]):
        import wandb

        (folder / WANDB).mkdir(exist_ok=True)
        identity = folder / WANDB / "id"  # so that a resumed run extends the same curves
        if not identity.exists():
            identity.write_text(uuid.uuid4().hex[:12])
        try:
            self._run = wandb.init(
                id=identity.read_text(),
                resume="allow",
                name=folder.name,
                dir=folder,
                config=dict(settings),
                settings=wandb.Settings(console="off"),
            )
        except wandb.Error as error:
            raise ValueError(_wandb_error_message(error)) from error
        # wandb's own step may only grow: it would drop the steps that are taken again after a crash or a rollback.
        self._run.define_metric("*", step_metric="step")

    def write(self, step: int, figures: Mapping[str, float]) -> None:
        self._run.log({**figures, "step": step})

    def close(self) -> None:
        self._run.finish()


def missing(names: Sequence[str]) -> str | None:
    """Returns an error message if a tracker cannot be imported, or if wandb has no key or server."""
    for name in names:
        try:
            if name != WANDB:
                _import_tracker(name)
            elif importlib.util.find_spec(WANDB) is None:
                return f"log.trackers: wandb is not installed. Install it: {install(WANDB)}"
            elif is_first():  # the other hosts need no key
                problem = _wandb_login_error()
                if problem:
                    return problem
        except (ImportError, AttributeError) as error:
            return f"log.trackers: {name} cannot be loaded: {error}. Give wandb, or MODULE:FUNCTION of an installed module."
    return None


def _wandb_login_error() -> str | None:
    import wandb

    if os.environ.get("WANDB_MODE") in ("offline", "dryrun", "disabled"):
        return None
    try:
        wandb.login(verify=True)
    except wandb.Error as error:
        return _wandb_error_message(error)
    return None


def _wandb_error_message(error: Exception) -> str:
    reason = " ".join(str(error).split()).rstrip(".")
    return (
        f"log.trackers: wandb cannot start ({reason}). Give it a key by `wandb login` or WANDB_API_KEY, or set "
        "WANDB_MODE=offline where there is no network."
    )


def start(names: Sequence[str], folder: Path, settings: Mapping[str, Any]) -> list[Tracker]:
    """Starts the named trackers."""
    return [Wandb(folder, settings) if x == WANDB else _import_tracker(x)(folder, settings) for x in names]


def _import_tracker(name: str) -> Callable[[Path, Mapping[str, Any]], Tracker]:
    module, _, function = name.partition(":")
    if not function:
        raise ImportError("no function after a colon")
    if "" not in sys.path:  # the working folder, which `python -m` would search too
        sys.path.append("")
    return getattr(importlib.import_module(module), function)
