"""Turns the JSON that any release has stored into today's. Other modules see only that.

Each function is pure, and its document's reader calls it, so the file stays as it is. To change a format, raise its
number, and add a step for lower numbers. Files that early runs lack are handled where they are read.
tests/scape_gasloc/checkpoint/test_released.py resumes runs of every release.

Nothing can migrate the libraries' states, which users restore themselves. So the modules that define states stay where they
are, `Unpickler` finds the classes of older pickles, and these parts of the layout stay as they were stored:

    scape_jax/_core/layout.py, matrices.py    which leaves are dense (`goes_by_name`, `is_unclear`)
    scape_jax/_core/state_layout.py           the conversion of a leaf that was dense and is now compressed
    scape_jax/_scape/state.py                 unused fields; migration.py beside it converts the layouts that are gone
    scape_jax/_compress/layout.py             an unused vector
    gasloc_jax/_with_gossip/state_args.py     the place of an `nnx.Rngs`
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np

from scape_gasloc._files import ABOUT

RUN_FORMAT = 4
"""That of a run's config.json and of its checkpoints' metadata. 1 is up to version 0.3, 2 up to 0.5, and 3 and 4 are 0.6."""
MANIFEST_FORMAT = 2
"""That of the manifest.json beside token files. 1 is up to version 0.5."""
SETTINGS_STAMP = {"settings_version": RUN_FORMAT}  # in the section ABOUT

_FIRST_SECTIONS = {"run", "model", "data", "optimizer", "schedule", "mesh", "eval", "checkpoint", "log"}
_CLIPPED_LOCALLY = ("onebit", "demo", "sparseloco", "distributed_lion")
# Format 1 had no number. Neither has a handwritten file, which is unlikely to have all of these, nor a copy of today's
# without its section ABOUT, which lacks the last.
_ALWAYS_IN_FORMAT_1 = {
    "run.hang_secs", "model.loss_chunk", "optimizer.finite_check", "log.telemetry", "optimizer.mask_every",
}  # fmt: skip


class StoredSettings(NamedTuple):
    """Holds the dotted settings of a file or checkpoint. Those that it lacks have their defaults.

    Attributes:
      values: those that it states.
      migrated: those that it needs besides, or instead, to keep its meaning.
      is_run_config: whether it has the sections of a whole run.
      notes: what the user should know if the run cannot go on as it began.
    """

    values: Mapping[str, Any] = {}
    migrated: Mapping[str, Any] = {}
    is_run_config: bool = False
    notes: tuple[str, ...] = ()

    @property
    def current(self) -> dict[str, Any]:
        return {**self.values, **self.migrated}


def migrate_settings(document: Mapping[str, Any], name: object) -> StoredSettings:
    """Migrates a run's config.json, or a handwritten file of settings."""
    about = document.get(ABOUT)
    version = about.get("settings_version", 1) if isinstance(about, Mapping) else 1
    values: dict[str, Any] = {}
    for key, x in document.items():
        if key == ABOUT:
            continue
        if "." not in str(key) and isinstance(x, Mapping | None):  # a section, which may be empty
            values |= {f"{key}.{inner}": y for inner, y in (x or {}).items()}
        else:
            values[str(key)] = x
    _require_known(version, RUN_FORMAT, name)
    return _migrate_values(values, version)._replace(is_run_config=document.keys() >= _FIRST_SECTIONS)


def _migrate_values(stored: Mapping[str, Any], version: int) -> StoredSettings:
    """Migrates dotted settings from format `version` to today's, through each format in between.

    The result has the stored `values` without the settings that no longer exist, the `migrated` values that preserve their
    meaning, and `notes` for the user where behaviour changes.
    """
    values, migrated, notes = dict(stored), {}, []
    if version < 2 and values.keys() >= _ALWAYS_IN_FORMAT_1:
        values.setdefault("optimizer.revision", 1)
        migrated = _settings_that_format_1_implied(values)
    if version < 3:
        revision = values.pop("optimizer.revision", 2)  # Revision 2 is today's rule.
        is_onebit = values.get("optimizer.name") == "onebit"
        if is_onebit and revision == 1:
            notes.append(
                "onebit goes on with today's rule, which no longer moves parameters without a gradient"
            )
        if is_onebit and values.get("optimizer.implementation") == "pallas":
            migrated["optimizer.implementation"] = "auto"  # its kernels are in Triton now
    if version < 4:
        # A handwritten file states no version either, but its user means today's defaults.
        was_written_by_run = version > 1 or values.keys() >= _ALWAYS_IN_FORMAT_1
        if was_written_by_run:
            migrated |= _defaults_that_format_3_implied(values)
        mask_every = values.pop("optimizer.mask_every", 1)
        if mask_every != 1 and values.get("optimizer.name", "scape") == "scape":
            notes.append("optimizer.mask_every is gone: SCAPE goes on with a new mask in every step")
        if rule := _replaced_rule(values, was_written_by_run):
            notes.append(f"SCAPE goes on with today's compensated rule, in place of {rule}")
            migrated |= {
                "optimizer.rule": "compensated",
                "optimizer.clip_order": "before",
                "optimizer.implementation": "auto",
            }
        values.pop("optimizer.staleness_power", None)
        if str(values.get("optimizer.rule")).startswith("replay"):
            values["optimizer.rule"] = "compensated"
    return StoredSettings(values, migrated, notes=tuple(notes))


def _defaults_that_format_3_implied(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a run's rule, payload and clipping limit, as they were meant at that time."""
    is_scape = stored.get("optimizer.name") == "scape"
    rule = stored.get("optimizer.rule", "paper") if is_scape else "compensated"
    implied: dict[str, Any] = {"optimizer.rule": rule}
    limit, workers = stored.get("optimizer.clip_norm"), stored.get("mesh.data")
    clips_locally = stored.get("optimizer.name") in _CLIPPED_LOCALLY
    if clips_locally and isinstance(limit, int | float) and isinstance(workers, int):  # not checked yet
        # The limit applied to each worker's gradient. Now it is that of their mean, and a worker gets sqrt(W) times as much.
        implied["optimizer.clip_norm"] = limit / max(workers, 1) ** 0.5
    if stored.get("optimizer.payload_dtype") == "float32":  # the default of that time
        implied["optimizer.payload_dtype"] = "auto"
    return implied


def _replaced_rule(stored: Mapping[str, Any], was_written_by_run: bool = True) -> str | None:
    """Describes a rule of SCAPE that format 3 had and that today's compensated one replaces, or returns None."""
    if stored.get("optimizer.name", "scape") != "scape":
        return None
    if stored.get("optimizer.staleness_power"):
        return "optimizer.staleness_power"
    rule = stored.get("optimizer.rule", "paper")
    if rule in ("replay", "replay_adam"):
        return f"the rule {rule}"
    if rule == "compensated" and was_written_by_run:  # A user who writes that means today's.
        return "its top-k in float32"
    return None


def _settings_that_format_1_implied(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the values that make a run stored in format 1 behave as it did then."""
    implied: dict[str, Any] = {"mesh.workers_per_device": 1}
    if stored.get("outer.payload_dtype") == "int4":
        implied["outer.random_signs"] = False
    batch, accumulate = stored.get("data.global_batch"), stored.get("data.accumulate")
    if isinstance(batch, int) and isinstance(accumulate, int):
        implied["eval.batch_size"] = batch // accumulate if accumulate > 1 else 0
    implied = {key: x for key, x in implied.items() if key not in stored}
    # Before outer.peers existed, these two names stood for today's local_gossip, which mixes after its steps.
    if stored.get("outer.name") in ("dadam", "local_dadam") and "outer.peers" not in stored:
        implied["outer.name"] = "local_gossip"
    return implied


def migrate_checkpoint(meta: Mapping[str, Any], name: object) -> tuple[dict[str, Any], tuple[str, ...]]:
    """Returns a checkpoint's metadata in today's format, and notes for the user on settings whose behaviour has changed.

    If SCAPE's state is in a layout that no longer exists, the metadata gets the key "stored_rule", which names that layout.
    """
    version = meta.get("format", 1)  # Format 2 stored no number here, and the steps for 1 leave it as it is.
    _require_known(version, RUN_FORMAT, name)
    settings, data, totals = _migrate_values(meta["config"], version), meta["data"], meta["totals"]
    if version < 3:
        data, totals = {"method": {}, **data}, {"rollbacks": 0.0, **totals}
        if "order" not in data and isinstance(data.get("data"), Mapping):
            data["order"] = _first_order(data["data"])
        if isinstance(data["method"], Mapping) and "next_round" in data["method"]:
            data["method"] = {"every": 5, **data["method"]}  # rounds between choices of the local steps
    current = {"format": RUN_FORMAT, "config": settings.current, "data": data, "totals": totals}
    if version < 4 and _replaced_rule(stored := meta["config"]):
        rule = stored.get("optimizer.rule", "paper")
        if rule != "compensated" or stored["optimizer.sharded"]:  # else the state's layout still exists
            current["stored_rule"] = rule
    return {**meta, **current}, settings.notes


def _first_order(identity: Mapping[str, Any]) -> dict[str, Any]:
    """Returns the data loader's shuffle state for an old checkpoint that stored none, given the settings of its loader.

    Such a run began at batch 0, and shuffled with four rounds.
    """
    checksums = identity["checksum"].split()
    seeds = np.random.SeedSequence(identity["seed"]).generate_state(len(checksums)).tolist()
    # An epoch size of -n stands for whole batches of n rows, and 0 for the whole file.
    epoch_size = -identity["global_batch"] if len(checksums) == 1 else 0
    # A file that is given several times has a key for each occurrence.
    keys = (f"{x}-{checksums[:i].count(x)}" for i, x in enumerate(checksums))
    # Each cursor is the seed, the epoch size, the rounds of the shuffle and the windows read.
    return {
        "since": 0,
        "files": {key: [seed, epoch_size, 4, 0] for key, seed in zip(keys, seeds, strict=True)},
    }


def migrate_summary(summary: dict[str, Any], last_step: int) -> dict[str, Any]:
    """Returns a run's summary, or {} for one that stayed when version 0.3 or earlier extended the run."""
    return summary if last_step <= summary.get("steps", 0) else {}


def migrate_manifest(manifest: Mapping[str, Any], name: object) -> dict[str, Any]:
    """Migrates the manifest of token files, or the request of an unfinished preparation."""
    version, settings = manifest.get("format", 1), dict(manifest["settings"])
    _require_known(version, MANIFEST_FORMAT, name)
    if version < 2:
        settings = {"encoding": "", "first_token": False} | settings
        if settings.get("train_text_mb") == float("inf"):  # a bare Infinity, which is no JSON
            settings["train_text_mb"] = "inf"
    return {**manifest, "format": MANIFEST_FORMAT, "settings": settings}


def _require_known(number: Any, newest: int, name: object) -> None:
    if number not in range(1, newest + 1):
        raise ValueError(f"{name} has the format {number!r}, from a later release. Upgrade scape-gasloc.")
