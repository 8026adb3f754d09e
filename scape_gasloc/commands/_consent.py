"""Keeps a run's folder, which may come from anybody, from making the trainer import code or open connections.

Such settings count only if this user gave them, now or at an earlier start in the same folder. Starts are noted in the
user's home, where the folder's author cannot write.
"""

import contextlib
import hashlib
import json
import shlex
from collections.abc import Collection
from pathlib import Path

from _scape_common.credentials import config_folder
from scape_gasloc._files import Place, place
from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.config import Config, dotted
from scape_gasloc.config._config import FLAGS_TO_STAY_LOCAL

_PARAMETERS_FROM = "checkpoint.parameters_from"


def require_consent(config: Config, folder: Place, given: Collection[str]) -> None:
    """Raises ValueError if resuming `folder` would import or connect to something that only the folder names."""
    unasked = {
        key: words
        for key, words in _outward_settings(config, folder).items()
        if key not in given and not _consent_file(folder, key, words).exists()
    }
    if _PARAMETERS_FROM in unasked and finished_steps(folder):  # A run with a checkpoint does not read them.
        del unasked[_PARAMETERS_FROM]
    if unasked:
        flags = shlex.join(word for key, words in unasked.items() for word in (f"--{key}", *words))
        raise ValueError(
            f"the run in {folder} would import code or open connections that you have not asked for in this folder. If you "
            f"trust these settings, repeat them once: {flags}\n"
            f"To go on without trackers or other members: {FLAGS_TO_STAY_LOCAL}"
        )


def note_consent(config: Config, folder: Place) -> None:
    """Notes that this user has started the run in `folder` with these settings."""
    for key, words in _outward_settings(config, folder).items():
        with contextlib.suppress(OSError):  # without a home, each resume repeats the flags
            note = _consent_file(folder, key, words)
            note.parent.mkdir(0o700, parents=True, exist_ok=True)
            note.touch()


def _outward_settings(config: Config, folder: Place) -> dict[str, list[str]]:
    """Returns the settings in use that need the user's consent, each with its values as the words of a flag.

    They import code, read secrets, listen on a port, or reach a server other than the run's own bucket.
    """
    values = dotted(config)
    keys = [key for section in config._sections for key in section.outward_keys()]
    if any(_is_other_bucket(place(source), folder) for source in config.data.sources):
        keys.append("data.source")
    pretrained = place(values[_PARAMETERS_FROM])
    may_be_on_hub = isinstance(pretrained, Path) and not pretrained.exists()
    if may_be_on_hub or _is_other_bucket(pretrained, folder):
        keys.append(_PARAMETERS_FROM)
    given = {key: values[key] for key in keys if values[key]}
    return {key: [x] if isinstance(x, str) else list(x) for key, x in given.items()}


def _is_other_bucket(source: Place, folder: Place) -> bool:
    if isinstance(source, Path):
        return False
    return isinstance(folder, Path) or (source.scheme, source.bucket) != (folder.scheme, folder.bucket)


def _consent_file(folder: Place, key: str, words: list[str]) -> Path:
    text = json.dumps([str(folder.resolve() if isinstance(folder, Path) else folder), key, words])
    return config_folder() / "consents" / hashlib.sha256(text.encode()).hexdigest()
