"""Resolves a run's settings by ordered rules, which docs/training.md lists.

The rules that need the text or the devices come last, in `commands/_finetuning.py` and `train/_nodes.py`.
"""

import dataclasses
import math
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from _scape_common.mesh.shared_mesh import largest_divisor
from scape_gasloc.config import _tuned_defaults as tuning
from scape_gasloc.config._config import Config
from scape_gasloc.config._fields import dotted, gather_problems, update
from scape_gasloc.config._optimizer_section import allows_bits
from scape_gasloc.config._outer_section import PUBLISHED_STEP
from scape_gasloc.config._resolution import Resolution, as_flags, changes
from scape_gasloc.config.presets import _UNTUNED, preset
from scape_gasloc.migrations import StoredSettings

_DEFAULTS = dotted(Config())
_SOURCE = "checkpoint.parameters_from"
_PEAK, _END = "schedule.learning_rate", "schedule.end_learning_rate"


class Request(NamedTuple):
    """Holds what the user asked for. `with_model` gives a config the architecture of a pretrained model."""

    start: str | Config  # a preset, or the settings of the run to resume
    file: StoredSettings
    flags: Mapping[str, Any]
    with_model: Callable[[Config, str, bool], Config]

    def without(self, keys: Collection[str]) -> "Request":
        values, flags = ({k: x[k] for k in x if k not in keys} for x in (self.file.values, self.flags))
        return self._replace(
            file=self.file if self.file.is_whole else self.file._replace(values=values), flags=flags
        )


def resolve(request: Request) -> Resolution:
    """Applies all rules, and raises one ValueError that lists all problems."""
    now = adapt(layer(request))
    if (
        _END in request.flags
        and _PEAK not in now.given
        and [*map(_settings_at_fault, now.config_and_problems[1])] == [[_END]]
    ):
        tuned = resolve(request.without([_END]))  # since the rules below may raise the peak
        now = now.set({_PEAK: tuned.values[_PEAK]}, *tuned.origins[_PEAK])
    explained = [_name_cause(problem, request, now) for problem in now.config_and_problems[1]]
    with gather_problems() as problems:
        problems += explained
    if (
        isinstance(stored := request.start, Config)
        and stored._density_warmup_steps != now.config._density_warmup_steps
    ):
        if (stored.optimizer.name, stored.optimizer.rule) == (
            now.config.optimizer.name,
            now.config.optimizer.rule,
        ):
            fraction = min(1.0, stored._density_warmup_steps / now.config.run.steps)
            now = now.derive(
                {"optimizer.density_warmup_fraction": fraction}, "a density warm-up of unchanged length"
            )
    if request.file.is_whole or now.preset in ("", "finetune"):
        return now
    # A preset's long warm-up would send most of the run's bytes.
    if now.config.optimizer.rule == "compensated":
        now = now.derive({"optimizer.density_warmup_fraction": 0.0}, "the rule, which has its own default")
    if now.preset == "gasloc-demo":
        now = now.derive(tuning.gossip_defaults(now.config, now.given), "gossip in the demo")
    # A paper's recipe has a momentum. Whoever gives half of the step has tuned it beside the other half's default.
    if now.config.outer.momentum is None and now.given.isdisjoint(step := tuning.outer_step(now.config)):
        now = now.derive(step, "the length and number of the rounds")
    if now.preset in _UNTUNED:
        now = now.derive(
            tuning.whitened_defaults(now.config, now.given), "this optimizer, width, batch and length"
        )
    return now


def layer(request: Request) -> Resolution:
    """Puts the defaults, the preset, the file, a pretrained model's shape and the flags on top of each other."""
    start, file, flags, with_model = request
    name, given = start if isinstance(start, str) else "", frozenset({*file.values, *flags})
    base = start if isinstance(start, Config) else _UNTUNED[name]() if name in _UNTUNED else preset(name)
    now = Resolution(name, {}, {}, given, frozenset(flags) if file.is_whole else given)
    now = now.set(_DEFAULTS, "default").set(changes(Config(), base), "preset" if name else "file")
    now = now.set(file.values, "file")
    migrated = {key: x for key, x in file.migrated.items() if x != now.values[key]}
    now = now.set(migrated, "migrated", "a file of an earlier version")
    if name == "finetune" and given & {"optimizer.bits", "optimizer.overlap"} and allows_bits(given):
        now = now.derive({"optimizer.name": "adamw"}, "bits or overlap")
    if file.is_whole and flags.get("outer.name", "gasloc") not in tuning.PICKED_FOR:
        step = tuning.outer_step(now.config)  # which a run's config.json does not mark as derived
        if tuple(now.values[key] for key in step) == tuple(step.values()) != PUBLISHED_STEP:
            now = now.set({key: _DEFAULTS[key] for key in step}, "default")
    if name and (source := flags.get(_SOURCE, now.values[_SOURCE])) and isinstance(source, str):
        model = update(
            Config(), {k: x for k, x in now.values.items() if k.startswith(("model.", "data.length"))}
        )
        of_model = changes(model, with_model(model, source, name == "finetune"))
        # A stage with a longer context has positions of its own.
        now = now.set(
            {k: x for k, x in of_model.items() if not (k.startswith("model.rope_") and k in file.values)},
            "derived",
            source,
        )
    flagged = now.set(flags, "flag")
    if (
        isinstance(start, Config)
        and start.data.weights
        and len(flagged.config_and_problems[0].data.sources) != len(start.data.weights)
    ):
        flagged = flagged.derive({"data.weights": ()}, "another number of sources")
    if not name and flags.get("optimizer.name", "scape") != "scape":  # only SCAPE has rules
        flagged = flagged.derive(
            {"optimizer.rule": "paper"} if now.values["optimizer.rule"] != "paper" else {}, "this optimizer"
        )
    # No run stores invalid settings. So a problem that no flag caused is the user's edit, which no rule may undo.
    faults = (
        {key for text in x.config_and_problems[1] for key in _settings_at_fault(text)} for x in (now, flagged)
    )
    return (
        dataclasses.replace(flagged, typed=given) if file.is_whole and set.intersection(*faults) else flagged
    )


def adapt(now: Resolution) -> Resolution:
    """Replaces the values that a new run would refuse although the user did not type them, if the remedy is clear."""
    config, problems = now.config_and_problems
    if not (now.preset and problems and all(getattr(config, x).sound for x in ("mesh", "data", "schedule"))):
        return now
    mesh, data, model = config.mesh, config.data, config.model.shape()
    # In rounds, a stored run's topology or delay is part of the experiment.
    resettable = [
        "optimizer.bits",
        *(key for key in _DEFAULTS if key.startswith("outer.") and config.outer.name == "none"),
    ]
    remedies = {key: {key: _DEFAULTS[key]} for key in resettable}
    remedies["mesh.worker"] = (
        {} if "mesh.worker" in now.typed else {"mesh.worker": 1, "mesh.data": mesh.workers}
    )
    remedies[_END] = {_END: config.schedule.learning_rate / 10}
    remedies["data.length"] = {"data.length": model.max_length} if model else {}
    remedies["optimizer.density"] = {"optimizer.density": 1.0} if config.optimizer.name == "onebit" else {}
    if config.optimizer.name != "scape" and "optimizer.name" not in now.typed:  # only SCAPE has rules
        remedies["optimizer.rule"] = {key: _DEFAULTS[key] for key in ("optimizer.name", "optimizer.density")}
    if config.outer.name == "dadam":
        remedies["outer.local_steps"] = {"outer.local_steps": 1}
    rows, rest = divmod(data.global_batch, max(mesh.batch_parts, 1))
    if now.picks_batch:
        batch = math.lcm(data.global_batch, mesh.batch_parts * data.accumulate)
        remedies["data.global_batch"] = {"data.global_batch": batch}
    elif not rest and min(rows, data.accumulate) > 0:
        remedies["data.global_batch"] = {"data.accumulate": largest_divisor(rows, data.accumulate)}
    values = {
        k: x
        for text in problems
        for key in _settings_at_fault(text)
        for k, x in remedies.get(key, {}).items()
    }
    values = {key: x for key, x in values.items() if key not in now.typed and x != now.values[key]}
    return adapt(now.set(values, "derived", "the settings that you gave")) if values else now


def _settings_at_fault(problem: str) -> list[str]:
    """Returns the settings with which a problem's text begins."""
    return re.findall(r"\w+\.\w+", re.split(r" (?!and |\w+\.\w)", problem)[0])


def _name_cause(problem: str, request: Request, now: Resolution) -> str:
    """Puts the user's settings that cause a problem before it, if it begins with others."""
    if not (blamed := _settings_at_fault(problem)) or now.typed.intersection(blamed):
        return problem
    causes = [
        key
        for key in sorted(now.typed)
        if problem not in adapt(layer(request.without([key]))).config_and_problems[1]
    ]
    flags = as_flags({key: now.values[key] for key in causes or sorted(now.typed)})
    source = f"--config {now.preset}" if now.preset and not request.file.is_whole else "the stored run"
    return f"{flags} does not go with the settings of {source}: {problem}" if flags else problem
