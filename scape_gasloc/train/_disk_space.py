"""Estimates the disk space of a run's checkpoints from its settings, and compares it with what is free."""

import math
import shutil
from collections.abc import Sequence
from pathlib import Path

from scape_gasloc import models
from scape_gasloc._files import Place
from scape_gasloc.config import Config
from scape_gasloc.report.progress import amount
from scape_gasloc.train._memory import _outer_bytes_per_parameter, _state_bytes_per_parameter


def checkpoint_bytes(config: Config, share: float = 1.0) -> int:
    """Returns the size of one checkpoint before compression, on a disk that holds this `share` of the workers."""
    state, _ = _state_bytes_per_parameter(config, on_gpu=False)  # On a CPU nothing is offloaded.
    outer, _ = _outer_bytes_per_parameter(config, on_gpu=False)
    replicated = config.optimizer._method.replicated_bytes
    # An island stores its float32 parameters, outer state and replicated state once, and the rest for each worker.
    islands, workers = math.ceil(share * config.mesh.worker), share * config.mesh.workers
    per_parameter = islands * (4 + outer + replicated) + workers * (state - replicated)
    return int(per_parameter * models.num_params(config.model.build()))


def _count_saves(config: Config, step: int) -> int:
    """Returns the number of checkpoints that the run writes after `step`."""
    steps, every = max(config.run.steps - step, 0), config.checkpoint.every
    return -(-steps // every) if every else min(steps, 1)


def run_bytes(config: Config, step: int = 0, share: float = 1.0) -> int:
    """Returns the most that the checkpoints after `step` add: those that are kept, and the one that is being written."""
    keep_every = config.checkpoint.keep_every
    milestones = max(config.run.steps - step, 0) // keep_every if keep_every else 0
    newest = 1 if step else config.checkpoint.keep + 1  # A resumed run's kept ones are on the disk already.
    return checkpoint_bytes(config, share) * min(_count_saves(config, step), newest + milestones)


def describe(config: Config, step: int = 0, share: float = 1.0) -> str:
    size, total = checkpoint_bytes(config, share), run_bytes(config, step, share)
    more = " more" if step else ""
    return f"about {amount(size)} per checkpoint, and up to {amount(total)}{more} for the run"


def _free_bytes(folder: Place) -> float:
    """Returns the space on the disk that has, or will have, `folder`. It cannot see a user's quota."""
    if not isinstance(folder, Path):
        return math.inf
    nearest_existing = next(x for x in (folder.absolute(), *folder.absolute().parents) if x.exists())
    return shutil.disk_usage(nearest_existing).free


def fitting_keep(config: Config, folder: Place, saved: Sequence[int], share: float) -> int:
    """Returns how many checkpoints the run can keep: `checkpoint.keep`, or fewer if the disk has no room for
    as many.

    `saved` has the steps of the checkpoints that exist, and `share` is the fraction of the workers that save
    to this disk. Raises ValueError if there is no room to write a new checkpoint before the old one is
    removed.
    """
    free, size = _free_bytes(folder), checkpoint_bytes(config, share)
    saves = _count_saves(config, max(saved, default=0))
    if saves * size <= free:
        return config.checkpoint.keep
    least = size * min(saves, 1 if saved else 2)  # An old checkpoint goes only after the new one is written.
    if least > free:
        raise ValueError(
            f"the checkpoints need at least {amount(least)}, but the disk of {folder} has only {amount(free)} free. "
            "Make room, or name a --run.folder on a larger disk."
        )
    capacity = len(saved) + int(free // size)
    return min(config.checkpoint.keep, capacity - 1)  # One place is for the checkpoint that is being written.


def space_warning(needed: int, folder: Place) -> str | None:
    """Returns a warning if the disk lacks the space, which its user may still make in time."""
    if needed <= (free := _free_bytes(folder)):
        return None
    return (
        f"the checkpoints need up to {amount(needed)}, but the disk of {folder} has only {amount(free)} free. Make room, "
        "use a folder on a scratch disk, or keep fewer checkpoints."
    )
