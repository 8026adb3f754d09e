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
    outer = {name.removeprefix("outer."): x for name, x in stored.items() if name.startswith("outer.")}
    return {**dotted(Config()), **_LEGACY_DEFAULTS, **stored, **_migrate_outer(outer)}


def read(path: Place) -> Config:
    """Reads a run's config.json."""
    stored = read_values(path)
    config = update(update(Config(), _LEGACY_DEFAULTS), stored)
    return update(config, _migrate_outer(stored.get("outer") or {}))


def _migrate_outer(outer: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the dotted settings with which the rounds of a stored `outer` section keep their behaviour."""
    migrated = legacy_codec(outer)
    if outer.get("name") in ("dadam", "local_dadam") and "peers" not in outer:
        migrated["outer.name"] = "local_gossip"  # runs older than outer.peers mixed after their steps
    return migrated


def legacy_codec(outer: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the dotted setting that keeps the rotation of an int4 run older than outer.random_signs."""
    is_legacy = outer.get("payload_dtype") == "int4" and "random_signs" not in outer
    return {"outer.random_signs": False} if is_legacy else {}
