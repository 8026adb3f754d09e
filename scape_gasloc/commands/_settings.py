"""Builds a run's settings from a preset, a settings file and command-line flags."""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping, Sequence
from typing import Any

import tyro

from scape_gasloc import config as settings
from scape_gasloc.commands._flag_values import respelled
from scape_gasloc.config._optimizer_section import allows_bits
from scape_gasloc.config._outer_section import PUBLISHED_STEP
from scape_gasloc.config._stored_settings import legacy_codec
from scape_gasloc.config._tuned_defaults import PICKED_FOR, outer_step, tune_gossip, tuned
from scape_gasloc.config.presets import _UNTUNED

# A file with all these sections is the config.json of a run. What it lacks did not exist then, and stays off.
_RUN_SECTIONS = {"run", "model", "data", "optimizer", "schedule", "mesh", "eval", "checkpoint", "log"}
FINETUNE = "finetune"
_PLACEHOLDER_BATCH = 2**14 * math.lcm(*range(1, 257))  # a batch that passes the checks until one is picked


def base_config(name: str, arguments: Sequence[str], in_file: Mapping[str, Any]) -> settings.Config:
    """Returns the preset to which the user's overrides are applied, before `tune_defaults`."""
    wants_help = not {"-h", "--help"}.isdisjoint(arguments)
    chosen = explicit_keys(arguments, in_file)
    if name == FINETUNE and not wants_help:
        needs_dense = not {"optimizer.bits", "optimizer.overlap"}.isdisjoint(chosen)
        of_bits = {"optimizer.name": "adamw"} if needs_dense and allows_bits(chosen) else {}
        return settings.update(settings.preset(name), {"data.global_batch": _PLACEHOLDER_BATCH} | of_bits)
    base = _UNTUNED[name]() if name in _UNTUNED else settings.preset(name)
    return tune_defaults(name, base, (), {}) if wants_help and not in_file else base


def apply_file(
    base: settings.Config, in_file: Mapping[str, Any], arguments: Sequence[str]
) -> settings.Config:
    """Applies a settings file to `base`, dropping a run's automatic outer step if the new method gets none."""
    config = settings.update(base, in_file)
    if not in_file.keys() >= _RUN_SECTIONS:
        return config
    config = settings.update(config, legacy_codec(in_file.get("outer") or {}))
    if peek_setting(config, arguments, "outer.name") in PICKED_FOR:
        return config
    picked, step = outer_step(config), (config.outer.learning_rate, config.outer.momentum)
    if step != tuple(picked.values()) or step == PUBLISHED_STEP:
        return config
    return settings.update(config, {key: settings.dotted(settings.Config())[key] for key in picked})


def apply_flags(base: settings.Config, arguments: Sequence[str], **for_help: Any) -> settings.Config:
    """Applies dotted flags to `base`, and raises one ValueError that lists all problems."""
    with settings.gathered():
        return tyro.cli(
            settings.Config,
            default=base,
            args=respelled(settings.Config, arguments),
            config=(tyro.conf.FlagConversionOff,),  # flags are spelled --model.remat True or False
            use_underscores=True,
            **for_help,
        )


def tune_defaults(
    name: str, config: settings.Config, arguments: Sequence[str], in_file: Mapping[str, Any]
) -> settings.Config:
    """Tunes the settings that the user left unset for the run's optimizer, model size and rounds."""
    chosen = explicit_keys(arguments, in_file)
    if config.data.global_batch == _PLACEHOLDER_BATCH:
        shards = config.mesh.batch_parts * config.data.accumulate
        batch = math.lcm(settings.preset(name).data.global_batch, shards)
        return settings.update(config, {"data.global_batch": batch})
    if name == FINETUNE or in_file.keys() >= _RUN_SECTIONS:
        return config
    if name == "gasloc-demo":
        config = tune_gossip(config, chosen)
    # A paper's recipe has a momentum. Whoever gives half of the step has tuned it beside the other half's default.
    if config.outer.momentum is None and chosen.isdisjoint(step := outer_step(config)):
        config = settings.update(config, step)
    return tuned(config, chosen) if name in _UNTUNED else config


def peek_setting(base: settings.Config, arguments: Sequence[str], key: str) -> Any:
    """Returns the value that a string or integer setting will have, without validating the flags."""
    value, first = settings.dotted(base)[key], argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    first.add_argument(*{f"--{key}", f"--{key.replace('_', '-')}"}, default=value, nargs="?", dest="x")
    try:
        return type(value)(first.parse_known_args(respelled(settings.Config, arguments))[0].x)
    except (TypeError, ValueError):  # That check says what is wrong.
        return value


def explicit_keys(arguments: Sequence[str], in_file: Mapping[str, Any]) -> set[str]:
    """Returns the dotted names of the settings that the user set explicitly."""
    chosen = {word[2:].partition("=")[0].replace("-", "_") for word in arguments if word.startswith("--")}
    for key, value in in_file.items():
        chosen |= {f"{key}.{inner}" for inner in value} if isinstance(value, Mapping) else {key}
    return chosen


def given_keys(arguments: Sequence[str], in_file: Mapping[str, Any]) -> set[str]:
    """Returns `explicit_keys` without those of a run's config.json, which lists every setting."""
    return explicit_keys(arguments, {} if in_file.keys() >= _RUN_SECTIONS else in_file)
