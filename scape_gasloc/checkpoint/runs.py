"""Creates run folders, records their provenance, and finds runs and their data for a resume."""

import contextlib
import dataclasses
import importlib.metadata
import json
import os
import platform
import shlex
import subprocess
import sys
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import jax

from _scape_common.hosts.texts import gather_text
from _scape_common.imports import package_version
from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import ABOUT, Place, names_below, place, write_atomically
from scape_gasloc._shell_commands import here, quote_path
from scape_gasloc.checkpoint._checkpoints import CHECKPOINT_FOLDER, finished_steps
from scape_gasloc.checkpoint._integrity import META
from scape_gasloc.checkpoint._run_lock import LOCK_FILE
from scape_gasloc.checkpoint._run_lock import lock_run as lock_run
from scape_gasloc.checkpoint._saved import Saved
from scape_gasloc.config import Config, DataConfig, to_dict, update
from scape_gasloc.config._resolver import Reached
from scape_gasloc.data import corpus
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import KEPT_FOLDER
from scape_gasloc.distributed._host_collectives import from_first
from scape_gasloc.migrations import SETTINGS_STAMP
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.report.metrics import METRICS_FILE

ROOT = Path("runs")
CPU_DEVICES = "virtual devices"
_PACKAGES = ("scape-gasloc", "jax", "jaxlib", "flax", "optax", "numpy")


def _new_folder_for_all(config: Config) -> Place:
    """Calls `new_folder` on rank 0, with a number that is free on every host. All processes must call it."""
    parent = (ROOT / f"{config.run.name}-").parent  # the name may have a slash
    names = [] if config.run.folder else [path.name for path in parent.glob("*-[0-9]*")]
    taken = {name for text in gather_text("folders", json.dumps(names)) for name in json.loads(text)}
    return place(from_first(lambda: str(new_folder(config, taken))))


def new_folder(config: Config, taken: Collection[str] = ()) -> Place:
    """Makes the folder of a new run, with its config.json. Refuses a folder that already holds a run."""
    if config.run.folder:
        folder = place(config.run.folder)
        _require_unused(folder)
    else:
        folder = _create_numbered_folder(config.run.name, taken)
    save_config(config, folder)
    return folder


def _require_unused(folder: Place) -> None:
    """Raises ValueError if a new run in this folder would overwrite something."""
    if isinstance(folder, BucketPath):
        folder.names()  # raises if there is no such bucket; some servers would make one for a typing error
    if (folder / CONFIG_FILE).exists():
        raise ValueError(
            f"run.folder must not hold another run, but {folder / CONFIG_FILE} exists. Use --resume "
            f"{quote_path(folder)} to continue it, or another folder."
        )
    if isinstance(folder, Path) and os.path.lexists(folder) and not folder.is_dir():
        found = f"a link to {folder.readlink()}, which is not there" if folder.is_symlink() else "a file"
        raise ValueError(f"run.folder must be a folder, but {folder} is {found}. Name another, or remove it.")
    if names_below(folder / CHECKPOINT_FOLDER):  # the run would remove them as old or unfinished
        raise ValueError(
            f"{folder} already has a folder {CHECKPOINT_FOLDER}/, which a new run would overwrite. Name another "
            "--run.folder."
        )
    for name in (KEPT_FOLDER, METRICS_FILE):
        if (folder / name).exists():
            raise ValueError(
                f"{folder} already has {name}, which a new run would overwrite. Name another --run.folder."
            )


def discard(folder: Place) -> None:
    """Takes back `new_folder` for a run that could not start, so that its command can be corrected and given again."""
    for name in (CONFIG_FILE, LOCK_FILE):
        (folder / name).unlink(missing_ok=True)
    if isinstance(folder, BucketPath):
        return
    for path in (folder / CHECKPOINT_FOLDER, folder):
        with contextlib.suppress(OSError):  # it holds something else
            path.rmdir()


def save_config(config: Config, folder: Place) -> None:
    """Writes config.json without the run's folder, which is where the file is, and with its provenance.

    Sources that were found from the run's folder keep their names in the file, so that a project can be moved.
    """
    path = folder / CONFIG_FILE
    if path.is_file():
        typed = Config.load(path).data
        if config.data.source == _locate_sources(folder, typed):
            config = update(config, {"data.source": typed.source})
    settings = to_dict(dataclasses.replace(config, run=dataclasses.replace(config.run, folder="")))
    write_atomically(path, (json.dumps({**settings, ABOUT: about(config)}, indent=2) + "\n").encode())


def cpu_devices(folder: Place) -> int | None:
    """Returns a run's number of virtual CPU devices, or None if it had none or did not record it."""
    try:
        return max(1, int(json.loads((folder / CONFIG_FILE).read_bytes())[ABOUT][CPU_DEVICES]))
    except ValueError, KeyError, TypeError:
        return None


def _create_numbered_folder(name: str, taken: Collection[str]) -> Path:
    """Creates runs/NAME-N with the lowest N that neither exists nor is `taken`."""
    number = 0
    while True:
        number += 1
        folder = ROOT / f"{name}-{number}"
        if folder.name not in taken:
            with contextlib.suppress(FileExistsError):
                folder.mkdir(parents=True)  # atomic: two runs started together get two folders
                return folder


def latest(note: Callable[[str], Any] = print) -> Path:
    """Returns the most recently checkpointed folder in runs/. `note` is called for each newer run without a checkpoint."""
    saved = (path for path in ROOT.glob(f"*/{CHECKPOINT_FOLDER}/*") if path.name.isdecimal())
    by_age = sorted(saved, key=lambda path: path.stat().st_mtime)
    if not by_age:
        raise ValueError(
            f"no run in {ROOT}/ has a checkpoint. Name the run's folder, or start one: "
            + here("scape-gasloc train --config demo.")
        )
    folder, saved_at = by_age[-1].parents[1], by_age[-1].stat().st_mtime
    for other in sorted(ROOT.glob(f"*/{CONFIG_FILE}")):
        if other.stat().st_mtime > saved_at and other.parent != folder:
            note(f"{other.parent} is newer and has no checkpoint: taking {folder}")
    return folder


def load_config(folder: str | Place) -> Config:
    """Loads a run's settings, updated for the current location of its folder and data."""
    folder = place(folder)
    if not (folder / CONFIG_FILE).is_file():
        if isinstance(folder, BucketPath):
            folder.names()  # raises if the bucket itself is missing
        raise ValueError(
            f"there is no run in {folder}: it has no {CONFIG_FILE}. Name the folder that the run printed at its start."
        )
    config = Config.load(folder / CONFIG_FILE)
    source = _locate_sources(folder, config.data)
    return update(config, {"run.folder": str(folder), "data.source": source})


def _locate_sources(folder: Place, data: DataConfig) -> str | tuple[str, ...]:
    """Returns `data.source` of the run in `folder`, with the right path for sources that are not in the working folder.

    Stored paths are relative to the run's original working directory. This searches the run's parent folders for the
    checkpoint's checksum, or without one for a unique match. Other sources keep their path.
    """
    if not isinstance(folder, Path):
        return data.source
    checksums = _saved_checksums(folder)
    found = []
    for name in data.sources:
        if name == "stdlib":
            found.append(_locate_stdlib(data.cache, checksums))
        else:
            found.append(_locate_data_source(folder, name, checksums))
    return found[0] if isinstance(data.source, str) else tuple(found)


def _locate_stdlib(cache: str, checksums: set[str]) -> str:
    """Returns the cached built-in text of the Python that a run began with, if that is not this one."""
    for cached in corpus.of_other_pythons(cache or None):
        if _read_checksum(cached) in checksums:
            return str(cached)
    return "stdlib"


def _locate_data_source(folder: Path, source: str, checksums: set[str]) -> str:
    """Returns where the token folder `source` is now, if its path is relative to a working directory of the
    past.

    It looks in the current directory first, and then in those above the run's `folder`. The tokens must have
    one of the checkpoint's `checksums`. If nothing matches, it returns `source` unchanged.
    """
    if Path(source).is_absolute() or not isinstance(place(source), Path):
        return source
    parents = [*folder.absolute().parents, *folder.resolve().parents]
    candidates = {(x / source).resolve() for x in parents if (x / source / "train.tokens").is_file()}
    if checksums:
        if _read_checksum(Path(source)) in checksums:
            return source
        candidates = {x for x in candidates if _read_checksum(x) in checksums}
    elif Path(source, "train.tokens").is_file() or len(candidates) > 1:
        # Without checksums a match must be unique.
        return source
    return str(min(candidates)) if candidates else source


def _read_checksum(source: Path) -> str:
    try:
        return open_tokens(source / "train.tokens", verify=False).header.checksum
    except ValueError, OSError:
        return ""


def _read_metadata(folder: Place, step: int) -> Any:
    return json.loads((folder / CHECKPOINT_FOLDER / str(step) / META).read_bytes())


def saved_config(folder: Place, step: int | None) -> Reached | None:
    """Returns the settings, step and token count of checkpoint `step`, by default of the newest that can be
    read.

    Returns None if there is no such checkpoint, and leaves it to the restore to report that.
    """
    candidates = reversed(finished_steps(folder)) if step is None else [step]
    for candidate in candidates:
        with contextlib.suppress(OSError, ValueError):
            found = Saved(folder / CHECKPOINT_FOLDER, candidate, _read_metadata(folder, candidate))
            return Reached(found.config, candidate, found.totals["tokens"])
    return None


def _saved_checksums(folder: Path) -> set[str]:
    """Returns the token file checksums recorded in the newest readable checkpoint."""
    for step in reversed(finished_steps(folder)):
        with contextlib.suppress(OSError, ValueError, KeyError, TypeError, AttributeError):
            return set(_read_metadata(folder, step)["data"]["data"]["checksum"].split())
    return set()


def about(config: Config) -> dict[str, Any]:
    """Returns the provenance in config.json: command, commit, versions, machine and model. Devices must be initialized."""
    device, processes = jax.devices()[0], jax.process_count()
    devices = f"{jax.device_count()} x {device.device_kind}"
    devices += f" in {processes} processes" if processes > 1 else ""
    versions = {name: package_version(name) or "not installed" for name in _PACKAGES}
    return {
        # The program's name may be two words, as in "scape-gasloc train".
        "command": shlex.join([*Path(sys.argv[0]).name.split(), *sys.argv[1:]]),
        **SETTINGS_STAMP,
        "commit": _git_commit(),
        "versions": {"Python": platform.python_version()} | versions,
        "machine": f"{platform.platform()}, {devices}",
        **({CPU_DEVICES: jax.device_count()} if device.platform == "cpu" else {}),
        "model": config.model.build().to_dict(),
    }


def _git_commit() -> str:
    """Returns this code's commit, with a plus sign if the tree is dirty, or "" if unknown."""
    folder = Path(__file__).parents[2]
    if (folder / ".git").exists():
        git = ["git", "-C", str(folder), "describe", "--always", "--abbrev=12", "--exclude=*", "--dirty=+"]
        try:
            return subprocess.run(git, capture_output=True, text=True, timeout=10, check=True).stdout.strip()
        except OSError, subprocess.SubprocessError:
            return ""
    try:  # pip notes it where it installed from a repository
        source = importlib.metadata.distribution(_PACKAGES[0]).read_text("direct_url.json")
    except importlib.metadata.PackageNotFoundError:
        return ""
    return json.loads(source or "{}").get("vcs_info", {}).get("commit_id", "")[:12]
