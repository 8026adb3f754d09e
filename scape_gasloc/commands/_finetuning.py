"""Completes the settings of a run that starts from a pretrained model: its tokens, dtype and automatic settings."""

import dataclasses
import json
import os
from collections.abc import Collection
from pathlib import Path

from _scape_common.hosts.texts import of_all
from scape_gasloc._files import Place, place
from scape_gasloc._shell_commands import here
from scape_gasloc._terminal import console_on
from scape_gasloc.checkpoint import runs
from scape_gasloc.config import Config, dotted, preset, to_dict, update
from scape_gasloc.config._resolution import Resolution, changes
from scape_gasloc.data._downloads import PREPARED_FOLDER, local_tokens_folder
from scape_gasloc.data._packing import PROMPTS
from scape_gasloc.data._preview import example
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import KEPT_FOLDER, get_tokenizer
from scape_gasloc.distributed import peers
from scape_gasloc.distributed._host_collectives import from_first, is_first
from scape_gasloc.evaluate import trained
from scape_gasloc.report import CONFIG_FILE
from scape_gasloc.report.progress import announce_if_slow
from scape_gasloc.train import _autoconfig, preflight
from scape_gasloc.train._hardware import Device
from scape_gasloc.train._memory import _on_cpu, fits_with_checkpoint

_MACHINE = "this model, text and machine"
_KEEP_ACTIVATIONS = {"model.remat": False}


def _print_on_rank_zero(text: str) -> None:
    if is_first():
        print(text, flush=True)


def with_model(base: Config, source: str, is_finetune: bool) -> Config:
    """Returns `base` with the model settings of `source`, the Hugging Face model or run whose parameters it
    starts from.

    The whole architecture is taken from a Hugging Face model, for the `finetune` preset, and from a run that
    names a `model.family`, such as Mistral. From other runs, only the settings that no parameter's shape
    reveals are taken.
    """
    if source and trained.is_hf(source):
        return trained.start_from(place(source), base)
    run, _ = trained._run_and_step(source)
    if not source or not (run / CONFIG_FILE).is_file():
        return base
    model = runs.load_config(run).model
    # With a family, shapes are no safeguard: a Mistral's parameters would fit a Llama, which lacks its sliding window.
    if not is_finetune and model.family is None:
        # Copy these settings, since a mismatch changes the model's output without changing any parameter's shape.
        current, saved = base.model.build(), model.build()
        names = [x for x in ("rope_theta", "norm_eps") if hasattr(current, x) and hasattr(saved, x)]
        values = {f"model.{x}": getattr(saved, x) for x in names if getattr(current, x) != getattr(saved, x)}
        if "rope_theta" in names:
            values["model.rope_scaling"] = model.rope_scaling
        return update(base, values)
    length = min(base.data.length, model.build().max_length)
    return update(base, {"model": to_dict(model), "data.length": length})


def set_up_data(settings: Resolution, processes: int, gpu: Device | None = None) -> Resolution:
    """Tokenizes the text for the model that the run starts from, checks the tokens, and picks the workers of `finetune`.

    It runs before the devices start. A run that is only planned, for the card `gpu`, needs no text.
    """
    config, is_finetune = settings.config, settings.preset == "finetune"
    pretrained = config.checkpoint.parameters_from
    # `has_text` is false while the data is still the preset's default.
    has_text = "data.source" in settings.given if is_finetune else config.data.sources != ("stdlib",)
    if is_finetune and not (pretrained and (has_text or gpu)):
        example = f"scape-gasloc train --config finetune {trained.FLAG} HuggingFaceTB/SmolLM2-135M --data.source FOLDER"
        raise ValueError(f"finetune needs a model to start from, and a text: {here(example)}")
    if not pretrained:
        return settings
    if not trained.is_hf(pretrained):
        runs.load_config(trained._run_and_step(pretrained).run)  # raises a clear error if this is no run
    if has_text or not gpu:
        config = tokenize_sources(config, pretrained, must_exist=is_finetune)
    if preflight.lacking_source(config) is None:
        for name in config.data.sources:
            if name != "stdlib":
                path = os.path.join(local_tokens_folder(name, config.data.cache), "train.tokens")
                trained.check_tokens(place(pretrained), open_tokens(path, verify=False))
    of_all("tokenized", "")  # a barrier, since starting devices wait only two minutes for a slower host
    settings = settings.set(changes(settings.config, config), "derived")
    if not is_finetune:
        return settings
    return settings.derive(_autoconfig.pick_workers(config, settings.given, processes), _MACHINE)


def fit_to_devices(settings: Resolution, gpu: Device | None = None) -> Resolution:
    """Adds the settings that depend on the tokens and the devices."""
    return _fit_finetune(settings, gpu) if settings.preset == "finetune" else _fit_preset(settings, gpu)


def _fit_preset(settings: Resolution, gpu: Device | None) -> Resolution:
    """Adjusts a preset's masking to the tokens, and its recomputation and dtype to the devices."""
    config, pretrained = settings.config, settings.config.checkpoint.parameters_from
    prompts = (place(x) / f"train{PROMPTS}" for x in config.data.sources if x != "stdlib")
    if not preflight.missing_data(config) and any(path.is_file() for path in prompts):
        reason = "chats, which never attend to each other"
        settings = settings.set({"data.mask_documents": True}, "derived", reason)
    if "model.remat" not in settings.given and config.model.build().remat and not _on_cpu(gpu):
        # The first process decides, since hosts may differ in free memory.
        fits = from_first(lambda: json.dumps(fits_with_checkpoint(update(config, _KEEP_ACTIVATIONS), gpu)))
        if json.loads(fits):
            settings = settings.derive(_KEEP_ACTIVATIONS, "a card that has room for all activations")
    is_narrow_by_default = config.model.dtype is None and config.model.build().dtype != "float32"
    if pretrained and is_narrow_by_default and _on_cpu(gpu) and trained.is_hf(pretrained):
        settings = settings.set({"model.dtype": "float32"}, "derived", "a CPU")
    return settings


def _fit_finetune(settings: Resolution, gpu: Device | None) -> Resolution:
    """Picks all settings of `finetune` that the user left open, and prints them with an example of the text."""
    config = settings.config
    if problem := preflight.missing_data(config):
        raise ValueError(problem)
    # The first process decides, since hosts may differ in cores and free memory.
    with announce_if_slow("picking the settings", _print_on_rank_zero):
        reply = from_first(lambda: json.dumps(_autoconfig.pick_settings(config, settings.given, gpu)))
    picked = settings.derive(json.loads(reply), _MACHINE)
    smallest_batch = config.mesh.batch_parts * config.data.accumulate
    defaults = dotted(preset("finetune")) | {"data.global_batch": smallest_batch}

    def without(keys: Collection[str]) -> Resolution:
        """Returns the settings that would be picked if the user had not given `keys`."""
        other = dataclasses.replace(settings, given=settings.given - {*keys})
        other = other.set({key: defaults[key] for key in keys}, "preset")
        return other.derive(_autoconfig.pick_settings(other.config, other.given, gpu), _MACHINE)

    is_only_planned = gpu is not None
    if is_first() and not is_only_planned:
        print(example(local_tokens_folder(config.data.sources[0], config.data.cache)))
        for warning in picked.side_effects(without, settings.typed - {"data.source"}):
            print(f"WARNING: {warning}")
    _print_on_rank_zero(_autoconfig.describe(picked.config, settings.given, gpu))
    return picked


def configure_resume(config: Config, folder: Place) -> Config:
    """Maps the text sources of a resumed run to the token files that it started with."""
    model = config.checkpoint.parameters_from
    if not model:
        return config
    # A host that joins later has neither the run's settings nor its tokenizer.
    stored = runs.load_config(folder).data.sources if (folder / CONFIG_FILE).is_file() else ()
    if config.data.sources != stored:
        tokenizer_from = str(folder) if (folder / KEPT_FOLDER).is_dir() else model
        config = tokenize_sources(config, tokenizer_from, known=stored)
    source = preflight.lacking_source(config)
    # Tokens that the trainer has prepared can be made again from their text.
    if source and (not stored or Path(source).parent.name == PREPARED_FOLDER):
        raise ValueError(
            f"this host has no tokens in {source}. Add the --data.source with which the run was started."
        )
    of_all("tokenized", "")  # a barrier, since starting devices wait only two minutes for a slower host
    return config


def tokenize_sources(
    config: Config, model: str, *, must_exist: bool = False, known: Collection[str] = ()
) -> Config:
    """Tokenizes the text sources with the tokenizer of `model`, and returns the config that points at the
    results.

    With `must_exist`, a local source that is missing is an error. `known` has the token folders that a
    resumed run already uses.
    """
    # Imported lazily, since most runs read no text.
    from scape_gasloc.commands.prepare_data import ProgressLine, show_result
    from scape_gasloc.prepare._auto_tokenize import is_text, tokenize_cached
    from scape_gasloc.prepare._source import not_found

    sources = []
    for source in config.data.sources:
        path = place(source) if must_exist and source != "stdlib" else None
        if isinstance(path, Path) and not path.exists():
            raise not_found(path)
        tokenizer = trained.tokenizer_folder(model) if source == "stdlib" or is_text(source) else None
        # Token files stay as they are, and so does stdlib for the byte tokenizer, which the trainer reads by itself.
        if tokenizer is None or (source == "stdlib" and get_tokenizer(tokenizer).name == "byte"):
            sources.append(source)
            continue
        console = console_on(highlight=False)
        # `is_first` would start the devices, before their number is set.
        group = peers()
        console.quiet = group is not None and group.index > 0
        with ProgressLine(console) as show, announce_if_slow(f"reading {source}", console.print):
            folder, manifest = tokenize_cached(source, str(tokenizer), config.data.cache, show, model, known)
        console.print(f"{source} is prepared in {folder}", soft_wrap=True)
        show_result(manifest, console)
        sources.append(str(folder))
    return update(config, {"data.source": sources[0] if isinstance(config.data.source, str) else sources})
