"""Stores a run's tokenizer in its folder, so that the model can be used without the token files."""

import hashlib
import json
import os
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

from scape_gasloc._files import Place
from scape_gasloc.chats.encoding import end_of_answer
from scape_gasloc.config import Config
from scape_gasloc.data import _hf_metadata
from scape_gasloc.data._downloads import local_tokens_folder
from scape_gasloc.data._fast_tokenizer import FILE, SIDECARS, TEMPLATE
from scape_gasloc.data._packing import has_prompts
from scape_gasloc.data._tokenizer_comparison import source_tokenizer, tokenizer_mismatch
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import KEPT_FOLDER, Tokenizer, get_tokenizer, tokenizer_of


def keep(config: Config, folder: Path, note: Callable[[str], Any], origin: Path | None = None) -> None:
    """Copies the tokenizer of the run's data into the run's folder, unless it is there already.

    If it cannot, `note` is told why. `origin` is the folder of the model that the run starts from, if any.
    """
    kept, partial = folder / KEPT_FOLDER, folder / f".{KEPT_FOLDER}"
    if kept.is_dir():
        return
    shutil.rmtree(partial, ignore_errors=True)
    partial.mkdir()
    sources = [local_tokens_folder(source, config.data.cache) for source in config.data.sources]
    was_saved = _save_with_prompt_format(sources, origin, partial, note)
    problem = "" if was_saved else _copy_tokenizer(sources[0], partial)
    if problem:
        shutil.rmtree(partial)
        note(f"the run keeps no tokenizer: {problem}. To use its model, --tokenizer will have to name one")
        return
    os.replace(partial, kept)


def of_run(config: Config, folder: Place) -> Tokenizer:
    """Loads the tokenizer stored with a run, or for a legacy run that of its token files."""
    if (folder / KEPT_FOLDER).is_dir():
        return get_tokenizer(str(folder / KEPT_FOLDER))
    source = local_tokens_folder(config.data.sources[0], config.data.cache)
    if source != "stdlib" and not (Path(source) / "train.tokens").is_file():
        raise ValueError(
            f"the run in {folder} has no tokenizer, and its token files in {source}, which would name one, are gone. "
            "Give the tokenizer of the run's data by --tokenizer: a folder with its tokenizer.json, or its name."
        )
    return tokenizer_of(source)


def _save_with_prompt_format(
    sources: list[str], origin: Path | None, to: Path, note: Callable[[str], Any]
) -> bool:
    """Saves the tokenizer in `to` with the chat template and special tokens by which the model is prompted.

    These come from the chats among the token folders `sources`, else from the base model `origin`, and else from the
    first folder if its documents begin with a special token. Returns whether it has found and saved a fitting tokenizer.
    """
    files = [open_tokens(Path(x) / "train.tokens", verify=False) for x in sources if x != "stdlib"]
    # The template that made the chats counts, whichever the model had before.
    chats = next((file for file in files if has_prompts(file)), None)
    try:
        # A new model has learned how to be prompted only from chats, or from a first token before each document.
        if chats is not None or (origin is None and files and _data_has_bos(files[0].path.parent)):
            tokenizer = source_tokenizer(chats or files[0])
        else:
            tokenizer = get_tokenizer(origin) if origin and files else None
            # A run may train on other tokens than those of its base model.
            if tokenizer is not None and tokenizer_mismatch(files[0], tokenizer):
                return False
    except (ValueError, ImportError) as error:
        note(f"the run does not record how its model is prompted: {error}")
        return False
    if tokenizer is None:
        return False
    _hf_metadata.save(origin, tokenizer, to, None if chats is None else end_of_answer(tokenizer))
    return True


def _data_has_bos(source: Path) -> bool:
    try:
        return bool(json.loads((source / "manifest.json").read_bytes())["settings"]["first_token"])
    except OSError, ValueError, KeyError, TypeError:
        return False


def _copy_tokenizer(source: str, to: Path) -> str:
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
    """Copies a prepared folder's tokenizer unparsed, since that may need an extra. Returns why it cannot, or ""."""
    manifest, files = source / "manifest.json", {}
    try:
        digests = json.loads(manifest.read_bytes())["tokenizer"]["blake2b"]
        for name in (FILE, *SIDECARS, TEMPLATE):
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
