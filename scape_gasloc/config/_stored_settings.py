"""Reads the settings of stored runs, filling in newer settings with the values that preserve their behaviour."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from scape_gasloc._files import Place
from scape_gasloc.config._config import Config
from scape_gasloc.config._fields import dotted, update
from scape_gasloc.config._settings_file import read_values

# Values for a run that lacks them. All other missing settings had the behaviour of their default.
_LEGACY_DEFAULTS = {"optimizer.revision": 1, "mesh.workers_per_device": 1}


def completed(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Fills in the dotted settings that a legacy checkpoint lacks."""
    migrated = _migrate_outer_name(stored.get("outer.name"), "outer.peers" in stored)
    return {**dotted(Config()), **_LEGACY_DEFAULTS, **stored, **migrated}


def read(path: Place) -> Config:
    """Reads a run's config.json."""
    stored = read_values(path)
    config = update(update(Config(), _LEGACY_DEFAULTS), stored)
    return update(config, _migrate_outer_name(config.outer.name, "peers" in (stored.get("outer") or {})))


def _migrate_outer_name(outer_name: str | None, has_peers: bool) -> dict[str, str]:
    """Maps dadam and local_dadam to local_gossip for runs older than outer.peers, which mixed after their steps."""
    return {"outer.name": "local_gossip"} if outer_name in ("dadam", "local_dadam") and not has_peers else {}
