"""Fetches models from the Hugging Face hub into its local cache."""

import difflib
import functools
import os
import re
from pathlib import Path
from typing import Any

from scape_gasloc._shell_commands import install

_NAME = re.compile(r"gpt2|\w[\w.-]*/\w[\w.-]*", re.ASCII)
_OUR_FOLDERS = ("runs", "data")
_FILES = (".json", ".safetensors", ".pt", ".pth")
TEMPLATE, TOOL_USE = "chat_template.jinja", "additional_chat_templates/tool_use.jinja"
_SETTINGS = ("config.json", "generation_config.json", "tokenizer_config.json", TEMPLATE)
ADVICE = (
    "Check the name, or try again later. A gated model needs `hf auth login`. Without a network, give a folder, or set "
    "HF_HUB_OFFLINE=1 to take the cache as it is."
)
_TYPO_SIMILARITY = 0.75  # the similarity of "data" and "dtaa"


def is_hub_name(text: str) -> bool:
    """Returns whether a name refers to a model on the hub, rather than to a possibly mistyped path.

    A path starts with a local folder, ends like a model file, or exists except for a typo in its folder's name.
    """
    owner, _, rest = text.partition("/")
    if not _NAME.fullmatch(text) or owner in _OUR_FOLDERS or os.path.lexists(owner) or text.endswith(_FILES):
        return False
    is_mistyped_path = bool(rest) and any(os.path.lexists(Path(x, rest)) for x in similar_local_names(owner))
    return not is_mistyped_path


def similar_local_names(name: str) -> list[str]:
    """Returns the entries of the working directory for which `name` could be a typo."""
    try:
        return difflib.get_close_matches(name, os.listdir(), cutoff=_TYPO_SIMILARITY)
    except OSError:
        return []


def describe_error(error: Exception) -> str:
    """Returns the HTTP status of a hub error, or else its type name."""
    responses = (getattr(x, "response", None) for x in (error, error.__cause__))
    return next((f"HTTP status {x.status_code}" for x in responses if x is not None), type(error).__name__)


def is_known_to_lack(name: str, file: str) -> bool:
    """Returns whether the cache records that a model lacks a file. With HF_HUB_OFFLINE, no record is needed."""
    import huggingface_hub as hub

    try:
        return all(entry.path != file for entry in hub.get_cached_repo_tree(name))
    except hub.errors.CachedRepoTreeNotFoundError:
        if hub.is_offline_mode():
            return True
        # This gives a path for a cached file, None if it knows nothing, and a marker for a file that does not exist.
        return not isinstance(hub.try_to_load_from_cache(name, file), str | None)


@functools.cache
def fetch(name: str, *, weights: bool) -> Path:
    """Downloads a model's settings, tokenizer and optionally weights, and returns their folder."""
    try:
        from huggingface_hub import snapshot_download
        from huggingface_hub.utils import tqdm
    except ImportError as error:
        raise ValueError(
            f"there is no folder {name}, and models of the hub need the package huggingface-hub: {install('data')}"
        ) from error

    class DelayedBar(tqdm):
        """Delays the progress bar, so that cached models show none."""

        def __init__(self, *args: Any, **options: Any):
            super().__init__(*args, **options | {"delay": 3.0})

    # Not the copies of the weights in other layouts and formats.
    wanted = ["*.json", "*.jinja", "merges.txt"]
    if weights:
        wanted.append("model*.safetensors")
    try:
        path = snapshot_download(name, allow_patterns=wanted, ignore_patterns=["*/*"], tqdm_class=DelayedBar)
        folder = Path(path)
        if (folder / TEMPLATE).is_file():  # Its second template is in a subfolder, which was ignored above.
            snapshot_download(name, allow_patterns=[TOOL_USE], tqdm_class=DelayedBar)
    except Exception as error:  # No network, no such model, no permission and no cache have a class each.
        raise ValueError(
            f"there is no folder {name}, and no model of that name could be fetched from the hub "
            f"({describe_error(error)}). {ADVICE}"
        ) from error
    for file in _SETTINGS:  # If the hub refuses, its library returns whatever the cache holds.
        if not (folder / file).is_file() and not is_known_to_lack(name, file):
            raise ValueError(f"the hub does not answer for {name}, and its cache has no {file}. {ADVICE}")
    if weights and not any(folder.glob("*.safetensors")):
        raise ValueError(
            f"{name} has no model.safetensors on the hub, or it is not in the cache of this machine without a network. "
            "Load it in transformers, write it to a folder by save_pretrained, and name that folder."
        )
    return folder
