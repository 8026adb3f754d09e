"""Saves and restores checkpoints, and manages run folders."""

from scape_gasloc.checkpoint._checkpoints import (
    CHECKPOINT_FOLDER,
    Checkpoints,
    NotWritten,
    Restored,
    finished_steps,
)
