"""The settings of a run from a command line: a configuration, changed by a file and by flags."""

from __future__ import annotations

import argparse
import math
from collections.abc import Mapping, Sequence
from typing import Any

import tyro

from scape_gasloc import config as settings
from scape_gasloc.commands._spelling import respelled
from scape_gasloc.config._optimizer_section import allows_bits
from scape_gasloc.config._outer_section import PUBLISHED_STEP
from scape_gasloc.config._tuned import PICKED_FOR, outer_step, tuned, tuned_rounds
from scape_gasloc.config.presets import _UNTUNED

# A file with all these sections is the config.json of a run. What it lacks did not exist then, and stays off.
_OF_A_RUN = {"run", "model", "data", "optimizer", "schedule", "mesh", "eval", "checkpoint", "log"}
FINETUNE = "finetune"
_ANY_WORKERS = 2**14 * math.lcm(*range(1, 257))  # a batch that passes the checks until one is picked


def base_of(name: str, arguments: Sequence[str], in_file: Mapping[str, Any]) -> settings.Config:
    """The configuration to apply the changes to. `finished` adds the settings that depend on them."""
    wants_help = not {"-h", "--help"}.isdisjoint(arguments)
    chosen = chosen_by(arguments, in_file)
    if name == FINETUNE and not wants_help:
        of_bits = {"optimizer.name": "adamw"} if "optimizer.bits" in chosen and allows_bits(chosen) else {}
        return settings.update(settings.preset(name), {"data.global_batch": _ANY_WORKERS} | of_bits)
    base = _UNTUNED[name]() if name in _UNTUNED else settings.preset(name)
    return finished(name, base, (), {}) if wants_help and not in_file else base


def with_file(base: settings.Config, in_file: Mapping[str, Any], arguments: Sequence[str]) -> settings.Config:
    """`base` changed by a file. The outer step that was picked for a run does not pass on to a method that gets none."""
    config = settings.update(base, in_file)
    if not in_file.keys() >= _OF_A_RUN or given(config, arguments, "outer.name") in PICKED_FOR:
        return config
    picked, step = outer_step(config), (config.outer.learning_rate, config.outer.momentum)
    if step != tuple(picked.values()) or step == PUBLISHED_STEP:
        return config
    return settings.update(config, {key: settings.dotted(settings.Config())[key] for key in picked})


def with_flags(base: settings.Config, arguments: Sequence[str], **for_help: Any) -> settings.Config:
    """`base` changed by dotted flags. Raises one ValueError for all that is wrong with them."""
    with settings.gathered():
        return tyro.cli(
            settings.Config,
            default=base,
            args=respelled(settings.Config, arguments),
            config=(tyro.conf.FlagConversionOff,),  # flags are spelled --model.remat True or False
            use_underscores=True,
            **for_help,
        )


def finished(
    name: str, config: settings.Config, arguments: Sequence[str], in_file: Mapping[str, Any]
) -> settings.Config:
    """`config`, which began as `base_of(name)`, tuned for its optimizer, size and rounds wherever the user chose nothing."""
    chosen = chosen_by(arguments, in_file)
    if config.data.global_batch == _ANY_WORKERS:
        batch = math.lcm(
            settings.preset(name).data.global_batch, config.mesh.batch_parts * config.data.accumulate
        )
        return settings.update(config, {"data.global_batch": batch})
    if name == FINETUNE or in_file.keys() >= _OF_A_RUN:
        return config
    if name == "gasloc-demo":
        config = tuned_rounds(config, chosen)
    # A paper's recipe has a momentum. Whoever gives half of the step has tuned it beside the other half's default.
    if config.outer.momentum is None and chosen.isdisjoint(step := outer_step(config)):
        config = settings.update(config, step)
    return tuned(config, chosen) if name in _UNTUNED else config


def given(base: settings.Config, arguments: Sequence[str], key: str) -> Any:
    """The word or whole number that a setting will have, before the flags are checked together."""
    value, first = settings.dotted(base)[key], argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    first.add_argument(*{f"--{key}", f"--{key.replace('_', '-')}"}, default=value, nargs="?", dest="x")
    try:
        return type(value)(first.parse_known_args(respelled(settings.Config, arguments))[0].x)
    except (TypeError, ValueError):  # That check says what is wrong.
        return value


def chosen_by(arguments: Sequence[str], in_file: Mapping[str, Any]) -> set[str]:
    """The dotted names of the settings that the user gave."""
    chosen = {word[2:].partition("=")[0].replace("-", "_") for word in arguments if word.startswith("--")}
    for key, value in in_file.items():
        chosen |= {f"{key}.{inner}" for inner in value} if isinstance(value, Mapping) else {key}
    return chosen
