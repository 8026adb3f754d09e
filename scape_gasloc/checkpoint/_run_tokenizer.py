"""The tokenizer that a run keeps in its folder, so that its model can be used without the token files."""

from __future__ import annotations

import hashlib
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from scape_gasloc._files import Place
from scape_gasloc.config import Config
from scape_gasloc.data._downloads import tokens_here
from scape_gasloc.data._fast_tokenizer import BESIDE, FILE
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import KEPT_FOLDER, Tokenizer, get_tokenizer, tokenizer_of

_GIVE_ONE = (
    "Give the tokenizer of the run's data by --tokenizer: a folder with its tokenizer.json, or its name."
)


def keep(config: Config, folder: Path, note: Callable[[str], Any]) -> None:
    """Copies the tokenizer of the run's data into its folder, unless it is there.

    A run can train without one; `note` then gets the reason.
    """
    kept, partial = folder / KEPT_FOLDER, folder / f".{KEPT_FOLDER}"
    if kept.is_dir():
        return
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir()
    problem = _copy(tokens_here(config.data.sources[0], config.data.cache), partial)
    if problem:
        shutil.rmtree(partial)
        note(f"the run keeps no tokenizer: {problem}. To use its model, --tokenizer will have to name one")
        return
    os.replace(partial, kept)


def of_run(config: Config, folder: Place) -> Tokenizer:
    """The tokenizer that the run keeps, or for a run of an earlier version the one of its token files."""
    if (folder / KEPT_FOLDER).is_dir():
        return get_tokenizer(str(folder / KEPT_FOLDER))
    source = tokens_here(config.data.sources[0], config.data.cache)
    if source != "stdlib" and not (Path(source) / "train.tokens").is_file():
        raise ValueError(
            f"the run in {folder} has no tokenizer, and its token files in {source}, which would name one, are gone. "
            f"{_GIVE_ONE}"
        )
    return tokenizer_of(source)


def _copy(source: str, to: Path) -> str:
    """Writes the files of the tokenizer that made the tokens. Returns why it cannot, or ""."""
    if source != "stdlib" and (Path(source) / "manifest.json").is_file():
        return _copy_prepared(Path(source), to)
    tokens = Path(source) / "train.tokens"
    name = "byte" if source == "stdlib" else open_tokens(tokens, verify=False).tokenizer_name
    if name != "byte" and not Path(name).exists():  # nothing is downloaded for this
        return f"{source} names its tokenizer {name!r} and does not hold it"
    try:
        tokenizer = get_tokenizer(name)
    except (ValueError, ImportError) as error:
        return str(error)
    tokenizer.save(to)
    return ""


def _copy_prepared(source: Path, to: Path) -> str:
    """Does the same for a folder of scape-gasloc prepare.

    Copies the files without reading them, which may need a package that training does not.
    """
    manifest, files = source / "manifest.json", {}
    try:
        digests = json.loads(manifest.read_bytes())["tokenizer"]["blake2b"]
        for name in (FILE, *BESIDE):
            if name == FILE or name in digests:
                files[name] = (source / name).read_bytes()
                if hashlib.blake2b(files[name], digest_size=16).hexdigest() != digests[name]:
                    return f"{source / name} is not the one that made the tokens"
    except (ValueError, KeyError, TypeError) as error:
        return f"{manifest} does not describe it ({error!r})"
    except OSError as error:
        return f"{error.filename} cannot be read ({error.strerror})"
    for name, data in files.items():
        (to / name).write_bytes(data)
    return ""
