"""Reads the settings of stored runs, which lack the settings that came later.

What such a run did is not always what new runs do by default.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from scape_gasloc.config._config import Config
from scape_gasloc.config._fields import dotted, update
from scape_gasloc.config._settings_file import read_values

# Values for a run that lacks them. All other missing settings had the behaviour of their default.
_BEFORE = {"optimizer.revision": 1, "mesh.workers_per_device": 1}


def completed(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Adds to the settings in a checkpoint, by their dotted names, those that it lacks."""
    return {**dotted(Config()), **_BEFORE, **stored}


def read(path: Path) -> Config:
    """Reads a run's config.json."""
    return update(update(Config(), _BEFORE), read_values(path))
