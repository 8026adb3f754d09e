"""Completes the settings of a run that starts from a pretrained model: its tokens, dtype and automatic settings."""

import json
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

from scape_gasloc._files import Place, place
from scape_gasloc._shell_commands import here
from scape_gasloc.checkpoint import runs
from scape_gasloc.config import Config, to_dict, update
from scape_gasloc.data._downloads import tokens_here
from scape_gasloc.data._preview import example
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import KEPT_FOLDER, get_tokenizer
from scape_gasloc.distributed import peers
from scape_gasloc.distributed._host_collectives import from_first, is_first, of_all
from scape_gasloc.evaluate import trained
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.report._terminal import console_on
from scape_gasloc.report.progress import announced
from scape_gasloc.train import _autoconfig, preflight
from scape_gasloc.train._hardware import Device
from scape_gasloc.train._memory import _on_cpu


def _print_on_rank_zero(text: str) -> None:
    if is_first():
        print(text, flush=True)


def with_model(base: Config, source: str, is_finetune: bool) -> Config:
    """Returns `base` with the architecture of `source`. That of a run is used only for `finetune`, Mistral and Qwen."""
    if source and trained.is_hf(source):
        return trained.start_from(place(source), base)
    if not source or not (place(source) / CONFIG_FILE).is_file():
        return base
    model = runs.load_config(source).model
    # A Mistral's parameters would fit a Llama, without its window.
    if not is_finetune and model.family is None:
        return base
    length = min(base.data.length, model.build().max_length)
    return update(base, {"model": to_dict(model), "data.length": length})


def set_up_data(
    config: Config, chosen: Collection[str] | None, processes: int, gpu: Device | None = None
) -> Config:
    """Tokenizes text sources before the devices start. For `finetune`, `chosen` names the user's explicit settings.

    gpu: the kind of card, if the run is only planned. It then needs no text.
    """
    source = config.checkpoint.parameters_from
    has_text = "data.source" in chosen if chosen is not None else config.data.sources != ("stdlib",)
    if chosen is not None and not (source and (has_text or gpu)):
        example = f"scape-gasloc train --config finetune {trained.FLAG} HuggingFaceTB/SmolLM2-135M --data.source FOLDER"
        raise ValueError(f"finetune needs a model to start from, and a text: {here(example)}")
    if not source:
        return config
    if not trained.is_hf(source):
        runs.load_config(source)  # raises a clear error if this is no run
    if has_text or not gpu:
        config = tokenize_sources(config, source, must_exist=chosen is not None)
    if preflight.lacking_source(config) is None and "stdlib" not in config.data.sources:
        folder = tokens_here(config.data.sources[0], config.data.cache)
        try:
            tokens = open_tokens(os.path.join(folder, "train.tokens"), verify=False)
            trained.check_tokens(place(source), tokens)
        except ValueError as error:
            if chosen is not None or trained.is_hf(source):
                raise
            print(f"WARNING: {error}", flush=True)  # Earlier releases allowed other tokens too.
    of_all("tokenized", "")  # a barrier, since starting devices wait only two minutes for a slower host
    return config if chosen is None else update(config, _autoconfig.pick_workers(config, chosen, processes))


def fit_to_devices(config: Config, chosen: Collection[str] | None, gpu: Device | None = None) -> Config:
    """Adds the settings that depend on the devices, and says what `finetune` picked."""
    source = config.checkpoint.parameters_from
    if chosen is None:
        # Chats never see each other, so the settings say so.
        if not preflight.missing_data(config) and preflight.has_chats(config):
            config = update(config, {"data.mask_documents": True})
        is_open = source and config.model.dtype is None and config.model.build().dtype != "float32"
        widens = is_open and _on_cpu(gpu) and trained.is_hf(source)
        return update(config, {"model.dtype": "float32"}) if widens else config
    if problem := preflight.missing_data(config):
        raise ValueError(problem)
    # Hosts may differ in cores and free memory.
    with announced("picking the settings", _print_on_rank_zero):
        reply = from_first(lambda: json.dumps(_autoconfig.pick_settings(config, chosen, gpu)))
        picked: dict[str, Any] = json.loads(reply)
    config = update(config, picked)
    if is_first():
        workers = {"mesh.data" if config.outer.name == "none" else "mesh.worker"}
        workers |= {f"mesh.{x}" for x in ("data", "replicas") if getattr(config.mesh, x) > 1} - {*chosen}
        shown = {*picked, *(workers if {"mesh.data", "mesh.worker"}.isdisjoint(chosen) else ())}
        if not gpu:
            print(example(tokens_here(config.data.sources[0], config.data.cache)))
        print(_autoconfig.describe(config, shown, chosen, gpu), flush=True)
    return config


def configure_resume(config: Config, folder: Place) -> Config:
    """Maps the text sources of a resumed run to the token files that it started with."""
    model = config.checkpoint.parameters_from
    if not model:
        return config
    # A host that joins later has neither the run's settings nor its tokenizer.
    stored = runs.load_config(folder).data.sources if (folder / CONFIG_FILE).is_file() else ()
    if config.data.sources != stored:
        config = tokenize_sources(
            config, str(folder) if (folder / KEPT_FOLDER).is_dir() else model, known=stored
        )
    if not stored and (source := preflight.lacking_source(config)):
        raise ValueError(
            f"this host has no tokens in {source}. Add the --data.source with which the run was started."
        )
    of_all("tokenized", "")  # as in `set_up_data`
    return config


def tokenize_sources(
    config: Config, model: str, *, must_exist: bool = False, known: Collection[str] = ()
) -> Config:
    """Tokenizes the text sources with a model's tokenizer, and returns the config that points at the results."""
    # Imported lazily, since most runs read no text.
    from scape_gasloc.commands.prepare_data import ProgressLine, show_result
    from scape_gasloc.prepare._auto_tokenize import is_text, tokenize_cached
    from scape_gasloc.prepare._source import not_found

    sources = []
    for source in config.data.sources:
        path = place(source) if must_exist and source != "stdlib" else None
        if isinstance(path, Path) and not path.exists():
            raise not_found(path)
        found = trained.tokenizer_folder(model) if source == "stdlib" or is_text(source) else None
        if found is None or (source == "stdlib" and get_tokenizer(found).name == "byte"):
            sources.append(source)
            continue
        console = console_on(highlight=False)
        # `is_first` would start the devices, before their number is set.
        console.quiet = (others := peers()) is not None and others.index > 0
        with ProgressLine(console) as show, announced(f"reading {source}", console.print):
            folder, manifest = tokenize_cached(source, str(found), config.data.cache, show, model, known)
        console.print(f"{source} is prepared in {folder}", soft_wrap=True)
        show_result(manifest, console)
        sources.append(str(folder))
    return update(config, {"data.source": sources[0] if isinstance(config.data.source, str) else sources})
