"""Loads a trained model from the folder of a run, or from one in Hugging Face format.

model = trained.load("runs/demo-1");  models.generate(model.config, model.params, [model.tokenizer.encode("def ")], 100)
"""

from __future__ import annotations

import dataclasses
import json
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal

import jax
import numpy as np

from scape_gasloc import models
from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place, place
from scape_gasloc._old_names import elsewhere
from scape_gasloc.checkpoint import CHECKPOINT_FOLDER, Checkpoints, runs
from scape_gasloc.checkpoint._run_tokenizer import of_run
from scape_gasloc.config import Config, update
from scape_gasloc.config._model_section import section_for
from scape_gasloc.data._downloads import copy_of, is_of_tokenizer
from scape_gasloc.data.tokenizer import Tokenizer, get_tokenizer
from scape_gasloc.data.tokenizer import tokenizer_of as tokenizer_of  # Earlier versions had it here.

FLAG = "--checkpoint.parameters_from"
"""The option of scape-gasloc train that also takes the folder of a Hugging Face model."""
__getattr__ = elsewhere(__name__)


@dataclasses.dataclass(frozen=True)
class Trained:
    """A model with everything that is needed to use it."""

    config: models.Config
    params: Any
    tokenizer: Tokenizer
    told: str
    """The origin of the parameters, as a text for the user."""
    beginning: tuple[int, ...] = ()
    """The tokens that the model's tokenizer puts before a prompt."""


def is_hf(folder: str | Place) -> bool:
    """Returns whether a folder has a model in Hugging Face format. A run also has a config.json, but no safetensors."""
    folder = place(folder)
    if isinstance(folder, BucketPath):
        return any(name.endswith(".safetensors") and "/" not in name for name in folder.names())
    return any(folder.glob("*.safetensors"))


def hf_here(folder: str | Place) -> Path:
    """The folder of a model in Hugging Face format, or if it is in a bucket that of its copy on this machine."""
    folder = place(folder)
    if isinstance(folder, BucketPath):
        return copy_of(folder, lambda name: name.endswith(".safetensors") or is_of_tokenizer(name))
    return folder


def load(
    folder: str | Place,
    *,
    worker: int | None = None,
    tokenizer: str = "",
    dtype: Literal["float32", "bfloat16"] | None = None,
    sharding: jax.sharding.Sharding | None = None,
    note: Callable[[str], Any] = print,
) -> Trained:
    """Loads the model in a folder. For a run, its parameters come from the newest complete checkpoint.

    Args:
      folder: the folder of a run or of a Hugging Face model, on a disk or in a bucket.
      worker: the worker whose parameters are taken from a run in rounds. By default, the mean of all workers.
      tokenizer: an argument of `get_tokenizer`. By default, the model's tokenizer.
      dtype: the dtype of the computation. By default, that of the training.
      sharding: the sharding of every parameter. By default, all are on one device.
      note: is called with a message about each damaged checkpoint.
    """
    folder, beginning = place(folder), ()
    sharding = sharding or jax.sharding.SingleDeviceSharding(jax.devices()[0])
    if is_hf(folder):
        if worker is not None:
            raise ValueError(
                f"a worker can be taken from a run in rounds only, got {worker} for {folder}. Leave it out."
            )
        origin, folder = str(folder), hf_here(folder)
        config, params = models.import_hf(folder)
        params = jax.device_put(params, sharding)
        text_tokenizer = get_tokenizer(tokenizer or folder)
        beginning = _beginning(folder, text_tokenizer)
    else:
        run = run_config(folder)
        text_tokenizer = get_tokenizer(tokenizer) if tokenizer else of_run(run, folder)
        config = run.model.build()
        if worker is not None:
            changes = {"checkpoint.parameters_from": str(folder), "checkpoint.parameters_worker": worker}
            run = update(run, changes)
        shapes = jax.tree.map(
            lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding),
            models.abstract_params(config),
        )
        with Checkpoints(folder) as checkpoints:
            step = checkpoints.newest_whole(note, parameters_only=True)
            params, origin = checkpoints.restore_params(shapes, run, step), checkpoints.told_params(run, step)
    if text_tokenizer.vocab_size > config.vocab_size:
        raise ValueError(
            f"the model's vocabulary must cover the tokenizer's, got {config.vocab_size} ids in {folder} and "
            f"{text_tokenizer.vocab_size} in tokenizer {text_tokenizer.name!r}. Name the tokenizer that the model was "
            "trained with."
        )
    config = dataclasses.replace(config, dtype=dtype) if dtype else config
    return Trained(config, params, text_tokenizer, origin, beginning)


def _beginning(folder: Path, tokenizer: Tokenizer) -> tuple[int, ...]:
    """Returns the tokens that the tokenizer puts before a text, if config.json names the same.

    Earlier versions exported models with tokenizers that put another token there, which the model has never seen.
    """
    added = getattr(tokenizer, "beginning", ())
    expected = json.loads((folder / "config.json").read_bytes()).get("bos_token_id", *added[:1])
    return added if expected in added else ()


def run_config(folder: Place) -> Config:
    """Returns the settings of a run that has checkpoints."""
    if not folder.is_dir():
        raise ValueError(
            f"there is no folder {folder}. Name that of a run, such as runs/demo-1, or of a Hugging Face model."
        )
    # A bucket has no empty folders.
    is_run = isinstance(folder, BucketPath) and (folder / "config.json").is_file()
    if not is_run and not (folder / CHECKPOINT_FOLDER).is_dir():
        raise ValueError(
            f"there is no model in {folder}: it has neither checkpoints/, as a run does, nor *.safetensors, as a Hugging "
            "Face model does. Name another folder."
        )
    return runs.load_config(folder)


def start_from(folder: Place, config: Config) -> Config:
    """Returns the settings of a run that starts from the Hugging Face model in `folder`, and so has its shape."""
    model = models.read_hf_config(hf_here(folder))
    changes = {
        "model": section_for(model, near=config.model.preset),
        "data.length": min(config.data.length, model.max_length),
        "checkpoint.parameters_from": str(folder),
    }
    return update(config, changes)


def start_params(
    folder: Place, model: models.Config, tokenizer_name: str, sharding: jax.sharding.Sharding
) -> Any:
    """Returns the parameters of the Hugging Face model in `folder`, for a run of `model` on tokens of that tokenizer."""
    files = hf_here(folder)
    try:
        name = get_tokenizer(files).name
    except (ValueError, OSError):  # Without its tokenizer, only the size of the vocabulary can be compared.
        name = tokenizer_name
    if name != tokenizer_name:
        raise ValueError(
            f"the tokens must be those the model in {folder} was trained on, got tokenizer {tokenizer_name!r} in the data "
            f"and {name!r} in the model's folder. Prepare the data with the model's tokenizer."
        )
    _, params = models.import_hf(files)
    models.merge(model, params)  # This raises an error that names the differences in shape.
    return jax.device_put(jax.tree.map(np.asarray, params), sharding)
