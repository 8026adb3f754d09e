"""Saves and restores checkpoints, and manages run folders."""

from _scape_common.legacy import legacy_getattr
from scape_gasloc.checkpoint._checkpoints import (
    CHECKPOINT_FOLDER,
    Checkpoints,
    NotWritten,
    Restored,
    finished,
)

__getattr__ = legacy_getattr(__name__)
