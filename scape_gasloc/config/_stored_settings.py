"""Reads settings files, and migrates those that runs have stored so that they keep their meaning."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from scape_gasloc._files import ABOUT, Place
from scape_gasloc.config._settings_file import read_document

VERSION = {"settings_version": 2}  # in the section ABOUT. Version 1 is all that 0.3 and earlier wrote.
# A resumed run that lacks these also keeps its layout on the devices.
RESUME_DEFAULTS = {"optimizer.revision": 1, "mesh.workers_per_device": 1}
_FIRST_SECTIONS = {"run", "model", "data", "optimizer", "schedule", "mesh", "eval", "checkpoint", "log"}
# Every release stored these, and a handwritten file is unlikely to have them all.
_ALWAYS_STORED = {"run.hang_secs", "model.loss_chunk", "optimizer.finite_check", "log.telemetry"}


class SettingsFile(NamedTuple):
    """Holds a file's dotted settings, their migration, and whether it has the sections of a whole run."""

    values: Mapping[str, Any] = {}
    migrated: Mapping[str, Any] = {}
    is_whole: bool = False


def read(path: str | Place) -> SettingsFile:
    document, values = read_document(path), dict[str, Any]()
    about = document.pop(ABOUT, None)
    version = about.get("settings_version", 1) if isinstance(about, Mapping) else 1
    if version not in (1, 2):
        raise ValueError(
            f"{path} has settings of version {version}, from a later release. Upgrade scape-gasloc."
        )
    for key, x in document.items():
        is_section = key in {*_FIRST_SECTIONS, "outer", "link", "swarm"} and isinstance(x, Mapping | None)
        values |= {f"{key}.{inner}": y for inner, y in (x or {}).items()} if is_section else {str(key): x}
    is_old = version == 1 and values.keys() >= _ALWAYS_STORED
    return SettingsFile(values, migrate(values) if is_old else {}, document.keys() >= _FIRST_SECTIONS)


def migrate(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns what a run of version 1 needs besides its dotted settings. All others that it lacks had their defaults."""
    migrated: dict[str, Any] = {}
    if stored.get("optimizer.name") == "onebit" and "optimizer.revision" not in stored:
        migrated["optimizer.revision"] = 1
    if stored.get("outer.payload_dtype") == "int4" and "outer.random_signs" not in stored:
        migrated["outer.random_signs"] = False
    if stored.get("outer.name") in ("dadam", "local_dadam") and "outer.peers" not in stored:
        migrated["outer.name"] = "local_gossip"  # these mixed after their steps
    batch, accumulate = stored.get("data.global_batch"), stored.get("data.accumulate")
    if isinstance(batch, int) and isinstance(accumulate, int) and "eval.batch_size" not in stored:
        migrated["eval.batch_size"] = batch // accumulate if accumulate > 1 else 0
    return migrated
