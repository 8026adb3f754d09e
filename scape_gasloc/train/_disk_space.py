"""Estimates the disk space of a run's checkpoints from its settings, and compares it with what is free."""

import shutil
from pathlib import Path

from scape_gasloc import models
from scape_gasloc._files import Place
from scape_gasloc.config import Config
from scape_gasloc.config._optimizers import OPTIMIZERS
from scape_gasloc.report.progress import amount
from scape_gasloc.train._memory import _outer_bytes_per_parameter, _state_bytes_per_parameter


def checkpoint_bytes(config: Config) -> int:
    """Returns the size of one checkpoint before compression. Residuals are stored for every worker."""
    state, outer = (
        f(config, on_gpu=False)[0] for f in (_state_bytes_per_parameter, _outer_bytes_per_parameter)
    )
    common = OPTIMIZERS[config.optimizer.name].common_bytes
    # An island stores its float32 parameters, outer state and replicated state once, and the rest for each worker.
    per_parameter = 4 + outer + common + config.mesh.data * (state - common)
    return int(config.mesh.worker * per_parameter * models.num_params(config.model.build()))


def run_bytes(config: Config, step: int = 0) -> int:
    """Returns the most that the checkpoints after `step` add: those that are kept, and the one that is being written."""
    every, keep_every, steps = config.checkpoint.every, config.checkpoint.keep_every, config.run.steps - step
    saves = -(-steps // every) if every else 1
    newest = 1 if step else config.checkpoint.keep + 1
    return checkpoint_bytes(config) * min(saves, newest + (steps // keep_every if keep_every else 0))


def describe(config: Config, step: int = 0) -> str:
    size, total = checkpoint_bytes(config), run_bytes(config, step)
    return f"about {amount(size)} per checkpoint, and up to {amount(total)}{' more' * bool(step)} for the run"


def space_warning(needed: int, folder: Place) -> str | None:
    """Returns a warning if the disk that has, or will have, `folder` lacks the space. It cannot see a user's quota."""
    if not isinstance(folder, Path):
        return None
    existing = next(x for x in (folder.absolute(), *folder.absolute().parents) if x.exists())
    if needed <= (free := shutil.disk_usage(existing).free):
        return None
    return (
        f"the checkpoints need up to {amount(needed)}, but the disk of {folder} has only {amount(free)} free. Make room, "
        "use a folder on a scratch disk, or lower --checkpoint.keep."
    )
