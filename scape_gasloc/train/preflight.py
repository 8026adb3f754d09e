"""Checks that this machine has what a run needs, before anything is compiled: memory, data and kernels. Opens the data."""

import dataclasses
import glob
import itertools
import socket
from pathlib import Path
from platform import python_version

import jax

from _scape_common.hosts.consistency import format_ranks
from _scape_common.hosts.texts import of_all
from _scape_common.messages import list_names
from pallas_kernels import MIN_CAPABILITY, capability, old_gpu_reason, unavailable_reason
from scape_gasloc._files import place
from scape_gasloc._shell_commands import here, quote_path
from scape_gasloc.config import Config
from scape_gasloc.config._optimizer_section import names_taking
from scape_gasloc.data._downloads import local_tokens_folder
from scape_gasloc.data._mixture import Mixture, mixture
from scape_gasloc.data._tokenizer_comparison import are_alike
from scape_gasloc.data.corpus import SPLITS, prepare_stdlib
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import tokenizer_of
from scape_gasloc.report import trackers
from scape_gasloc.train._memory import memory_problem
from scape_gasloc.train.optimizers import make_optimizer


class LacksMemoryOrData(ValueError):
    """A smaller run, or one on the built-in text, could start on this machine."""


def check(config: Config) -> None:
    """Raises one ValueError that lists everything missing. The devices must exist."""
    lacks = memory_problem(config), missing_data(config)  # which a smaller trial could avoid
    results = *lacks, missing_kernel(config), old_gpu(config), trackers.missing(config.log.trackers)
    problems = [problem for problem in results if problem]
    if problems:
        kind = LacksMemoryOrData if any(lacks) else ValueError
        raise kind(f"{config.run.name} cannot run here as set:\n  " + "\n  ".join(problems))


def lacking_source(config: Config) -> str | None:
    """Returns the first folder of `data.source` that lacks token files, or None."""
    return next((x for x in config.data.sources if x != "stdlib" and _missing_files(x)), None)


def _missing_files(source: str) -> list[str]:
    return [f"{split}.tokens" for split in SPLITS if not (place(source) / f"{split}.tokens").is_file()]


def missing_data(config: Config) -> str | None:
    """Returns an error message that says how to prepare the data if a folder of `data.source` lacks token
    files, or None.
    """
    source = lacking_source(config)
    if source is None:
        return None
    folder, missing, vocabulary = place(source), _missing_files(source), config.model.build().vocab_size
    unprepared = _unprepared_files(folder) if isinstance(folder, Path) else []
    if unprepared:
        command = f"scape-gasloc prepare --source {quote_path(folder)} --out {quote_path(f'{folder}-tokens')}"
        return (
            f"--data.source must be a folder that scape-gasloc prepare made, but {folder} has {list_names(unprepared)}"
            ".\n    Convert text, or the token files of nanoGPT, llm.c or Megatron, "
            f"with a --tokenizer of at most {vocabulary} ids, and then name the result:\n    {here(command)}"
        )
    if isinstance(folder, Path):
        out, copy_advice = quote_path(folder), ""
    else:  # `prepare` cannot write into a bucket.
        out, copy_advice = "FOLDER", f" Then copy FOLDER to {folder}."
    command = here(f"scape-gasloc prepare --source TEXT --out {out}")
    return (
        f"there is no {' and no '.join(missing)} in {folder}, which --data.source names.\n    "
        f"Make the token files from your text: {command}, with a --tokenizer of at most {vocabulary} ids.{copy_advice}\n    "
        "Or point --data.source to a folder that has them; --data.source stdlib takes the built-in text."
    )


def _unprepared_files(source: Path) -> list[str]:
    """Lists the names of the files that the user may have meant by `source`, for an error message.

    It returns none for a folder that `prepare` has written to.
    """
    if not source.is_dir():  # It may be a file, or the common prefix by which Megatron names its files.
        matches = source.parent.glob(f"{glob.escape(source.name)}*")
        return sorted(x.name for x in matches if x == source or x.suffix == ".bin")
    some = itertools.islice(source.rglob("*"), 1000)  # enough for a message, in a folder of any size
    names = [x.name for x in some if x.is_file() and not x.name.startswith(".")]
    if (source / ".unfinished").exists() or any(name.endswith(".tokens") for name in names):
        return []
    return sorted(names, key=lambda name: (not name.endswith((".bin", ".idx")), name))  # token files first


def missing_kernel(config: Config) -> str | None:
    """Returns an error message if the requested kernels cannot run with these settings or devices."""
    name, platform = config.optimizer.implementation, jax.default_backend()
    if name in ("auto", "xla"):
        return None
    asked, advice = f"optimizer.implementation: {name} ", "Pass --optimizer.implementation auto."
    if not config.optimizer._method.takes("implementation"):
        return (
            f"{asked}is for {names_taking('implementation')}, this run has {config.optimizer.name}. {advice}"
        )
    if platform != "gpu":
        return f"{asked}needs CUDA devices, this run has {platform} devices. {advice}"
    try:
        make_optimizer(config, lambda step: 0.0, "data")  # only to see whether the library refuses it
    except NotImplementedError as error:
        return f"{asked}cannot run with these settings: {error} {advice}"
    reason = old_gpu_reason() or unavailable_reason(name)
    return f"{asked}cannot run here: {reason}. {advice}" if reason else None


def require_same_tokens(config: Config, data: Data) -> None:
    """Raises ValueError in all processes unless they have opened the same tokens, wherever each keeps them."""
    if jax.process_count() == 1:
        return
    checksums = of_all("tokens", f"{data.train.checksum} {data.validation.checksum}")
    others = [index for index, checksum in enumerate(checksums) if checksum != checksums[0]]
    if not others:
        return
    uses_stdlib = "stdlib" in config.data.sources
    python = f" (Python {python_version()})" if uses_stdlib else ""
    found = of_all("tokens", f"{len(data.train):,} tokens in {data.train} on {socket.gethostname()}{python}")
    advice = "Give every host the same files by --data.source."
    if uses_stdlib:
        advice = here(
            "The built-in text is the source code of each host's own Python. Prepare it once, by "
            "scape-gasloc prepare --source stdlib --out FOLDER, and give every host that folder by --data.source."
        )
    raise ValueError(
        f"the token files must be the same in all processes, but differ in {format_ranks(others)}: process 0 has "
        f"{found[0]}, process {others[0]} has {found[others[0]]}. {advice}"
    )


def old_gpu(config: Config) -> str | None:
    """Returns an error message if these GPUs do not support the model's compute dtype."""
    version = capability()
    if version is None or version >= MIN_CAPABILITY or config.model.build().dtype != "bfloat16":
        return None
    return (
        f"model.dtype: bfloat16 needs GPUs of compute capability {MIN_CAPABILITY} or higher, this one has {version}. Use "
        "--model.dtype float32."
    )


@dataclasses.dataclass(frozen=True)
class Data:
    """Holds the open token files. `end_of_text` is set if attention must stay within a document."""

    train: Mixture
    validation: Mixture
    end_of_text: int | None = None


def open_data(config: Config) -> Data:
    """Opens the token files of the run, and checks them against each other and the model's vocabulary."""
    trains, validations = [], []
    sources = [local_tokens_folder(source, config.data.cache) for source in config.data.sources]
    for source in sources:
        if source == "stdlib":
            corpus = prepare_stdlib(config.data.cache or None)
            train_file, validation_file = corpus.train, corpus.validation
        else:
            train_file, validation_file = (open_tokens(Path(source) / f"{split}.tokens") for split in SPLITS)
        trains.append(train_file)
        validations.append(validation_file)
    train = mixture(trains, config.data.weights)
    # Validation has the proportions of training, whatever the sizes of the held-out files.
    validation = mixture(validations, train.shares)
    if not are_alike(trains[0], validations[0]):
        raise ValueError(
            f"training and validation tokens must come from one tokenizer, got {train.tokenizer_name!r} in "
            f"{train} and {validation.tokenizer_name!r} in {validation}. Make both again with one."
        )
    vocabulary = config.model.build().vocab_size
    if train.vocab_size > vocabulary:
        raise ValueError(
            f"the model's vocabulary has only {vocabulary} ids, but the tokens in {train} need {train.vocab_size} "
            f"(tokenizer {train.tokenizer_name!r}). Set --model.vocab_size {train.vocab_size}, or use tokens made for this "
            "model."
        )
    end_of_text = tokenizer_of(sources[0]).end_of_text if config.data.mask_documents else None
    return Data(train, validation, end_of_text)
