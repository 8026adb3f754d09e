"""Reads the settings of stored runs, which lack the settings that came later.

What such a run did is not always what new runs do by default.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from scape_gasloc._files import Place
from scape_gasloc.config._config import Config
from scape_gasloc.config._fields import dotted, update
from scape_gasloc.config._settings_file import read_values

# Values for a run that lacks them. All other missing settings had the behaviour of their default.
_BEFORE = {"optimizer.revision": 1, "mesh.workers_per_device": 1}


def completed(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Adds to the settings in a checkpoint, by their dotted names, those that it lacks."""
    return {
        **dotted(Config()),
        **_BEFORE,
        **stored,
        **_renamed(stored.get("outer.name"), "outer.peers" in stored),
    }


def read(path: Place) -> Config:
    """Reads a run's config.json."""
    stored = read_values(path)
    config = update(update(Config(), _BEFORE), stored)
    return update(config, _renamed(config.outer.name, "peers" in (stored.get("outer") or {})))


def _renamed(outer_name: str | None, has_peers: bool) -> dict[str, str]:
    """Before there was outer.peers, dadam and local_dadam mixed after their steps."""
    return {"outer.name": "local_gossip"} if outer_name in ("dadam", "local_dadam") and not has_peers else {}
