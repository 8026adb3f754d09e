"""Loads a trained model from the folder of a run, or in Hugging Face format from a folder or the hub.

model = trained.load("runs/demo-1");  models.generate(model.config, model.params, [model.tokenizer.encode("def ")], 100)
"""

import contextlib
import dataclasses
import math
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, NamedTuple

import jax
import numpy as np

from _scape_common.adapters.initial_params import place_host_array
from scape_gasloc import models
from scape_gasloc._buckets import BucketPath
from scape_gasloc._files import Place, place
from scape_gasloc.checkpoint import CHECKPOINT_FOLDER, Checkpoints, runs
from scape_gasloc.checkpoint._run_tokenizer import of_run
from scape_gasloc.config import Config, update
from scape_gasloc.config._model_section import section_for
from scape_gasloc.data import _hf_metadata, _hub
from scape_gasloc.data._downloads import cached_copy, is_of_tokenizer
from scape_gasloc.data._fast_tokenizer import with_special_tokens
from scape_gasloc.data._packing import has_prompts
from scape_gasloc.data._tokenizer_comparison import tokenizer_mismatch
from scape_gasloc.data.token_file import TokenFile
from scape_gasloc.data.tokenizer import KEPT_FOLDER, Tokenizer, get_tokenizer
from scape_gasloc.distributed._host_collectives import require_same
from scape_gasloc.report import CONFIG_FILE

FLAG = "--checkpoint.parameters_from"
"""The option of scape-gasloc train that also takes the folder or the name of a Hugging Face model."""


@dataclasses.dataclass(frozen=True)
class Trained:
    """Holds a trained model's configuration, parameters and tokenizer."""

    config: models.Config
    params: Any
    tokenizer: Tokenizer
    description: str
    """The origin of the parameters, as a text for the user."""
    beginning: tuple[int, ...] = ()
    """The tokens that the model's tokenizer puts before a prompt."""
    origin: Path | None = None
    """A folder with the stop tokens and the settings of sampling that the model came with."""

    @property
    def _stop_tokens(self) -> list[int]:
        return [self.tokenizer.end_of_text, *_hf_metadata.stop_tokens(self.origin)]

    def _encode(self, prompt: str, *, begin: bool = True) -> list[int]:
        """Returns the ids that transformers makes of a prompt, except that the first token is not doubled."""
        options = with_special_tokens(self.tokenizer)
        ids, bos = [int(id) for id in self.tokenizer.encode(prompt, **options)], list(self.beginning)
        return bos + ids if begin and ids[: len(bos)] != bos else ids


def is_hf(folder: str | Place) -> bool:
    """Returns whether a folder has a model in Hugging Face format. A run also has a config.json, but no model_type in it.

    A name on the hub counts as such a folder, unless it begins with ./, which a Path drops.
    """
    is_marked_as_path = str(folder).startswith("./")
    folder = place(folder)
    if isinstance(folder, BucketPath):
        return any(name.endswith(".safetensors") and "/" not in name for name in folder.names())
    config = folder / _hf_metadata.MODEL
    if config.is_file() and b'"model_type"' in config.read_bytes():
        return True
    return any(folder.glob("*.safetensors")) or (not is_marked_as_path and _hub.is_hub_name(str(folder)))


def local_hf_folder(folder: str | Place, *, weights: bool = True) -> Path:
    """Returns a local folder with a Hugging Face model, downloading it from a bucket or the hub if needed."""
    folder = place(folder)
    if isinstance(folder, BucketPath):
        return cached_copy(folder, lambda x: (weights and x.endswith(".safetensors")) or is_of_tokenizer(x))
    name = str(folder)
    if _hub.is_hub_name(name):
        settings = _hub.fetch(name, weights=False)
        if not (settings / _hf_metadata.MODEL).is_file():
            raise ValueError(f"{name} has no {_hf_metadata.MODEL} on the hub. Name a model for transformers.")
        models.read_hf_config(settings)  # This refuses other kinds of model before the download.
        return _hub.fetch(name, weights=weights)
    return folder


def tokenizer_folder(model: str | Place) -> Path | None:
    """Returns a local folder with the tokenizer of a Hugging Face model or a run, or None if it has none."""
    model, _ = _run_and_step(model)
    if isinstance(model, Path) and _hub.is_hub_name(str(model)):
        folder = _hub.fetch(str(model), weights=False)
    else:
        kept = model / KEPT_FOLDER  # where a run has it
        found = kept if (kept / "tokenizer.json").is_file() else model
        if isinstance(found, BucketPath) and not found.is_dir():
            return None
        folder = cached_copy(found, is_of_tokenizer) if isinstance(found, BucketPath) else found
    return folder if any((folder / name).is_file() for name in ("tokenizer.json", "merges.txt")) else None


def origin_in(model: str | Place) -> Path | None:
    """Returns the folder with the tokenizer and generation settings of a Hugging Face model or a fine-tuning run."""
    folder = tokenizer_folder(model)
    return folder if folder is not None and (folder / _hf_metadata.MODEL).is_file() else None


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

    The `max_length` of a run's model is the length that it was trained on, since it has not learned later positions.

    Args:
      folder: the folder of a run or of a Hugging Face model, on a disk or in a bucket, or the name of a model on the hub.
        RUN/checkpoints/STEP takes that checkpoint of a run.
      worker: the worker whose parameters are taken from a run in rounds. By default, the mean of all workers.
      tokenizer: an argument of `get_tokenizer`. By default, the model's tokenizer.
      dtype: the dtype of the computation. By default, that of the training; for a Hugging Face model on a CPU, float32.
      sharding: the sharding of every parameter. By default, all are on one device.
      note: is called with a message about each damaged checkpoint.
    """
    is_hf_model = is_hf(folder)  # before `place`, which drops a leading ./
    folder = place(folder)
    sharding = sharding or jax.sharding.make_single_device_sharding(jax.devices()[0])
    if is_hf_model:
        model = _load_hf(folder, worker, tokenizer, sharding)
    else:
        model = _load_run(folder, worker, tokenizer, sharding, note)
    if model.tokenizer.vocab_size > model.config.vocab_size:
        raise ValueError(
            f"the model in {folder} has only {model.config.vocab_size} ids, but its tokenizer {model.tokenizer.name!r} has "
            f"{model.tokenizer.vocab_size}. Name the tokenizer that the model was trained with."
        )
    if is_hf_model and jax.default_backend() == "cpu":
        dtype = dtype or "float32"
    config = dataclasses.replace(model.config, dtype=dtype or model.config.dtype)
    beginning = _hf_metadata.bos_tokens(model.origin, model.tokenizer) if model.origin else ()
    return dataclasses.replace(model, config=config, beginning=beginning)


def _load_hf(folder: Place, worker: int | None, tokenizer: str, sharding: jax.sharding.Sharding) -> Trained:
    if worker is not None:
        raise ValueError(
            f"{folder} is not a run in rounds, so it has no worker {worker} with parameters of its own. Leave the "
            "worker out."
        )
    origin = local_hf_folder(folder)
    config, params = models.import_hf(origin)
    params = _place_weights(params, sharding, folder)
    return Trained(config, params, get_tokenizer(tokenizer or origin), description=str(folder), origin=origin)


def _load_run(
    folder: Place,
    worker: int | None,
    tokenizer: str,
    sharding: jax.sharding.Sharding,
    note: Callable[[str], Any],
) -> Trained:
    """Loads the parameters of a run's checkpoint, with its model settings and tokenizer."""
    folder, step = _run_and_step(folder)
    settings = run_config(folder)
    text_tokenizer = get_tokenizer(tokenizer) if tokenizer else of_run(settings, folder)
    config, origin = settings.model.build(), origin_in(folder)
    if origin is None:
        origin, text_tokenizer = _origin_of_start(settings, text_tokenizer)
    if worker is not None:  # `restore_params` takes it from the settings, which allow it only with a source.
        settings = update(
            settings, {"checkpoint.parameters_from": str(folder), "checkpoint.parameters_worker": worker}
        )
    abstract_params = jax.tree.map(
        lambda x: jax.ShapeDtypeStruct(x.shape, x.dtype, sharding=sharding), models.abstract_params(config)
    )
    with Checkpoints(folder) as checkpoints:
        step = _intact_step(checkpoints, step, note)
        params = checkpoints.restore_params(abstract_params, settings, step)
        description = checkpoints.describe_params(settings, step)
    config, params = shorten(config, params, trained_length(folder, note))
    return Trained(config, params, text_tokenizer, description=description, origin=origin)


def trained_length(folder: Place, note: Callable[[str], Any]) -> float:
    """Returns the longest `data.length` of a run, of the run whose parameters it started from, and so on.

    The result is infinite, which leaves the model's `max_length` as the limit, if that chain leads to a Hugging Face model
    or to a run that is gone.
    """
    length, seen = 0, set[Place]()
    while True:
        run = runs.load_config(folder)
        length, start = max(length, run.data.length), run.checkpoint.parameters_from
        if not start:
            return length
        seen.add(folder)  # The chain is a cycle if a run has replaced the one that it started from.
        folder = _locate_start(start, folder)
        if is_hf(folder):
            return math.inf
        if folder in seen or not (folder / CONFIG_FILE).is_file():
            note(f"{start}, from which the run started, is gone, so model.max_length counts as its length")
            return math.inf


def _locate_start(start: str, run: Place) -> Place:
    """Returns the folder of the model `start` from which `run` began.

    A relative path was relative to the working directory of that time, so the folders above `run` are searched first.
    """
    folder, _ = _run_and_step(start)
    if isinstance(folder, Path) and isinstance(run, Path):
        candidates = (parent / folder for parent in run.resolve().parents)
        return next((x for x in candidates if (x / CONFIG_FILE).is_file()), folder)
    return folder


def shorten(config: models.Config, params: Any, length: float) -> tuple[models.Config, Any]:
    """Returns a model for inputs of at most `length` tokens, on which it computes the same."""
    config = dataclasses.replace(config, max_length=int(min(config.max_length, length)))
    if "positions" in params:
        params = params | {"positions": {"embedding": params["positions"]["embedding"][: config.max_length]}}
    return config, params


def _origin_of_start(run: Config, tokenizer: Tokenizer) -> tuple[Path | None, Tokenizer]:
    """Returns the folder and tokenizer of the model that a run started from, for an old run that has kept no copy of them.

    It returns (None, `tokenizer`) unless that model is on this disk and its tokenizer has the name of `tokenizer`.
    """
    start = place(run.checkpoint.parameters_from)
    if run.checkpoint.parameters_from and isinstance(start, Path) and start.is_dir():
        with contextlib.suppress(ValueError):
            origin = origin_in(start)
            base = get_tokenizer(origin) if origin else None
            if base is not None and base.name == tokenizer.name:  # The run may have had other tokens.
                return origin, base
    return None, tokenizer


class _RunAndStep(NamedTuple):
    run: Place
    step: int | None


def _run_and_step(source: str | Place) -> _RunAndStep:
    """Splits RUN/checkpoints/STEP. Any other folder is returned as it is, without a step."""
    folder = place(source)
    is_step = folder.name.isdecimal() and folder.parent.name == CHECKPOINT_FOLDER
    if is_step and not (folder / "config.json").is_file():  # a run or model itself may have such a name
        return _RunAndStep(folder.parent.parent, int(folder.name))
    return _RunAndStep(folder, None)


def _intact_step(checkpoints: Checkpoints, step: int | None, note: Callable[[str], Any]) -> int:
    """Verifies the parameters of `step` and returns it, or by default the newest step whose parameters are intact."""
    if step is not None:
        checkpoints.read_meta(step)  # raises an error that lists the kept steps
    return checkpoints.newest_whole(note, parameters_only=True, only=step)


def run_config(folder: Place) -> Config:
    """Returns the settings of a run, or raises ValueError if the folder is none. The errors suit any kind of model."""
    if not folder.is_dir():
        raise ValueError(
            f"there is no folder {folder}. Name that of a run, such as runs/demo-1, or of a Hugging Face model."
        )
    # A run on a disk has checkpoints/ from its start. A bucket cannot hold that folder while it is empty, so there the
    # settings mark a run, too.
    has_settings_in_bucket = isinstance(folder, BucketPath) and (folder / CONFIG_FILE).is_file()
    is_run = has_settings_in_bucket or (folder / CHECKPOINT_FOLDER).is_dir()
    if not is_run:
        raise ValueError(
            f"there is no model in {folder}: it has neither checkpoints/, as a run does, nor *.safetensors, as a Hugging "
            "Face model does. Name another folder."
        )
    return runs.load_config(folder)


def start_from(folder: Place, config: Config) -> Config:
    """Returns the settings of a run that starts from the Hugging Face model in `folder`, and so has its shape."""
    model = models.read_hf_config(local_hf_folder(folder, weights=False))
    changes = {
        "model": section_for(model, near=config.model.preset),
        "data.length": min(config.data.length, model.max_length),
        "checkpoint.parameters_from": str(folder),
    }
    return update(config, changes)


def check_tokens(folder: Place, tokens: TokenFile) -> None:
    """Raises ValueError unless the tokens are those that the Hugging Face model or the run in `folder` knows."""
    files = tokenizer_folder(folder)
    if files is None:
        return  # Only the sizes of the vocabularies can be compared.
    try:
        found = get_tokenizer(files)
    except ValueError, FileNotFoundError:
        return  # A tokenizer that cannot be read is as good as none.
    # Prompted data ends its turns as its template says, so its tokenizer may have another end-of-text token.
    if difference := tokenizer_mismatch(tokens, found, any_end=has_prompts(tokens)):
        raise ValueError(
            f"the data were tokenized by {tokens.tokenizer_name!r}, but the model in {folder} was trained with "
            f"{found.name!r}: {difference}. Prepare the data with the model's tokenizer, or give the text itself as "
            "--data.source."
        )


def start_params(folder: Place, model: models.Config, sharding: jax.sharding.Sharding) -> Any:
    """Returns the parameters of the Hugging Face model in `folder`, for a run of `model`."""
    _, params = models.import_hf(local_hf_folder(folder))
    models.merge(model, params)  # This raises an error that names the differences in shape.
    return _place_weights(params, sharding, folder)


def _place_weights(params: Any, sharding: Any, folder: Place) -> Any:
    """Places weights that each process has read. `jax.device_put` would compare them by sending them to all others."""
    shardings = jax.tree.broadcast(sharding, params)
    if not all(x.is_fully_addressable for x in jax.tree.leaves(shardings)):
        checksums = [zlib.crc32(np.ascontiguousarray(x).data) for x in jax.tree.leaves(params)]
        _require_same_weights(folder, str(checksums))
    return jax.tree.map(place_host_array, params, shardings)


def _require_same_weights(folder: Place, checksum: str) -> None:
    advice = "Copy the first host's model to the others, or download it again on all, and repeat the command."
    require_same(f"the weights of {folder}", checksum, advice)
