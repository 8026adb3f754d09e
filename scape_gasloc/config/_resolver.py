"""Resolves a run's settings by ordered rules, of which docs/training.md has a summary.

The rules that need the text or the devices come last, in `commands/_finetuning.py` and `train/_nodes.py`.
"""

import dataclasses
import math
import re
from collections.abc import Callable, Collection, Mapping
from typing import Any, NamedTuple

from _scape_common.mesh.shared_mesh import largest_divisor
from scape_gasloc._fields import dotted, gather_problems, update
from scape_gasloc.config import _tuned_defaults as tuning
from scape_gasloc.config._config import Config
from scape_gasloc.config._optimizer_section import allows_bits
from scape_gasloc.config._outer_section import PUBLISHED_STEP
from scape_gasloc.config._resolution import Resolution, as_flags, changes
from scape_gasloc.config._unused_settings import OF_A_RESUME
from scape_gasloc.config.presets import _FULL_SIZE, _UNTUNED, gossip_defaults, preset
from scape_gasloc.migrations import StoredSettings
from scape_gasloc.whitening.defaults import whitened_defaults
from scape_jax.methods import METHODS

_DEFAULTS = dotted(Config())
_B2 = "optimizer.b2"
_STEPS, _TOKENS = "run.steps", "run.tokens"
_SOURCE = "checkpoint.parameters_from"
_WARMUP = "optimizer.density_warmup_fraction"
_PEAK, _END = "schedule.learning_rate", "schedule.end_learning_rate"


class Reached(NamedTuple):
    """Holds the settings and the step of the checkpoint to resume, and the tokens that were trained until then."""

    config: Config
    step: int
    tokens: float


class Request(NamedTuple):
    """Holds what the user asked for. `with_model` gives a config the architecture of a pretrained model."""

    start: str | Config  # a preset, or the settings of the run to resume
    file: StoredSettings
    flags: Mapping[str, Any]
    with_model: Callable[[Config, str, bool], Config]
    reached: Reached | None = None

    def without(self, keys: Collection[str]) -> Request:
        """Returns the request as if the user had not typed these settings. A run's own config.json stays whole."""
        values, flags = ({k: x[k] for k in x if k not in keys} for x in (self.file.values, self.flags))
        file = self.file if self.file.is_whole else self.file._replace(values=values)
        return self._replace(file=file, flags=flags)


def resolve(request: Request) -> Resolution:
    """Applies all rules, and raises one ValueError that lists all problems."""
    now = adapt(layer(request))
    if isinstance(request.start, Config):
        now = _keep_batch(now, request.start)
    now = _tune_peak_early(now, request)
    explained = [_name_cause(problem, request, now) for problem in now.problems]
    with gather_problems() as problems:
        problems += explained
    now = _count_steps(now, request)
    if isinstance(request.start, Config):
        return _keep_density_warmup(_follow_switch(now, request.start), request.start)
    # The config.json of a run that was changed gives a new run the plain settings.
    now = now.set({key: _DEFAULTS[key] for key in OF_A_RESUME if key not in now.typed}, "default")
    return now if request.file.is_whole or now.preset == "finetune" else _tune_preset(now)


def _tune_peak_early(now: Resolution, request: Request) -> Resolution:
    """Sets the tuned peak rate if the only problem is a typed end rate above the preset's peak, which tuning may raise."""
    at_fault = [_settings_at_fault(problem) for problem in now.problems]
    if at_fault != [[_END]] or _END not in request.flags or _PEAK in now.given:
        return now
    tuned = resolve(request.without([_END]))
    return now.set({_PEAK: tuned.values[_PEAK]}, *tuned.origins[_PEAK])


def _count_steps(now: Resolution, request: Request) -> Resolution:
    """Derives the steps from `run.tokens`, unless they were given later."""
    config, reached = now.config, request.reached
    if not config.run.tokens:
        return now
    is_typed_later = _STEPS in now.typed and (_STEPS in request.flags or _TOKENS not in request.flags)
    if is_typed_later and _TOKENS in now.typed and (_STEPS in request.flags) == (_TOKENS in request.flags):
        raise ValueError("run.steps and run.tokens both set the length of the run. Leave one of them out.")
    if is_typed_later:
        return now.set({_TOKENS: 0.0}, "default")
    if isinstance(request.start, Config):
        before = reached.config if reached else request.start
        if (before.run.tokens, before.tokens_per_step) == (config.run.tokens, config.tokens_per_step):
            return now.set({_STEPS: before.run.steps}, "file")
    if reached and config.run.tokens < reached.tokens:
        raise ValueError(
            f"run.tokens must be at least the {reached.tokens:,.0f} that the run has trained on. Give more."
        )
    steps = config._steps_for_tokens(*reached[1:] if reached else ())
    return (
        now
        if steps == config.run.steps
        else now.set({_STEPS: steps}, "derived", f"{config.run.tokens:,.0f} tokens")
    )


def spread_batch(config: Config, shards: int) -> dict[str, int]:
    """Returns the settings that spread the batch over so many shards, in micro-batches that are no larger than now."""
    batch = config.data.global_batch
    most_rows = config.data.padded_batch // (config.mesh.batch_parts * config.data.accumulate)
    accumulate = math.ceil(batch / (shards * most_rows))
    return {"data.accumulate": accumulate, "data.padding": -batch % (shards * accumulate)}


def _keep_batch(now: Resolution, stored: Config) -> Resolution:
    """Lets a run resume with workers that do not divide its batch."""
    now = now.derive({"data.padding": 0}, "")
    mesh, data = now.unchecked.mesh, now.unchecked.data
    is_open = (
        mesh.sound
        and data.global_batch == stored.data.global_batch
        and "data.global_batch" in _blamed_settings(now)
    )
    if not is_open or not 0 < mesh.batch_parts <= data.global_batch:
        return now
    return now.derive(spread_batch(stored, mesh.batch_parts), "workers that do not divide the batch")


def _follow_switch(now: Resolution, stored: Config) -> Resolution:
    """Lowers a b2 that was AdamW's. AdamS lets the squared momentum stand in for that share of its second moment."""
    is_switch = stored.optimizer.name == "adamw" and now.values["optimizer.name"] in ("adams", "scape")
    if is_switch and now.values[_B2] > _DEFAULTS[_B2]:
        return now.derive({_B2: _DEFAULTS[_B2]}, "the switch from AdamW")
    return now


def _keep_density_warmup(now: Resolution, stored: Config) -> Resolution:
    """Keeps the steps of a resumed run's density warm-up, which is stored as a fraction of a length that may change."""
    steps, old, new = stored._density_warmup_steps, stored.optimizer, now.config.optimizer
    is_same_method = new.has_density and (old.name, old.rule) == (new.name, new.rule)
    if steps == now.config._density_warmup_steps or not is_same_method:
        return now
    return now.derive(
        {_WARMUP: min(1.0, steps / now.config.run.steps)}, "a density warm-up of unchanged length"
    )


def _tune_preset(now: Resolution) -> Resolution:
    """Derives the settings of a new run that are tuned for its method, size and length, unless the user gave them."""
    # A preset's long density warm-up would send most of the bytes.
    if now.config.optimizer._compensates and now.values[_WARMUP]:
        now = now.derive({_WARMUP: 0.0}, "the rule, which has its own default")
    if (
        now.config.mesh.data == 1
        and now.config.optimizer.name == "scape"
        and now.config.optimizer.density < 1
    ):
        now = now.derive({"optimizer.density": 1.0}, "a worker that sends no gradients")
    if now.preset == "gasloc-demo":
        now = now.derive(gossip_defaults(now.config, now.given), "gossip in the demo")
    # A preset that has a momentum keeps its step.
    if not now.preset or preset(now.preset).outer.momentum is None:
        now = now.derive(tuning.outer_step(now.config, now.given), "the length and number of the rounds")
    tuned = whitened_defaults(now.config, now.given) if now.preset in _UNTUNED else {}
    has_rate = _PEAK in tuned or _PEAK in now.given
    if now.preset in _FULL_SIZE and not has_rate and not now.config.checkpoint.parameters_from:
        scaled = tuning.scaled_schedule(now.config, preset(now.preset), now.given)
        now = now.derive(scaled, tuning.SCALING_RULE)
    return now.derive(tuned, "this optimizer, width, batch and length")


def layer(request: Request) -> Resolution:
    """Puts the defaults, the preset, the file, a pretrained model's shape and the flags on top of each other."""
    start, flags, below = request.start, request.flags, _below_flags(request)
    now = below.set(flags, "flag")
    if isinstance(start, Config):
        if start.data.weights and len(now.unchecked.data.sources) != len(start.data.weights):
            now = now.derive({"data.weights": ()}, "another number of sources")
    elif (
        "optimizer.rule" in flags
        and "optimizer.name" not in now.given
        and now.values["optimizer.name"] != "scape"
    ):
        now = now.derive(
            {key: _DEFAULTS[key] for key in ("optimizer.name", "optimizer.density")}, "a rule of SCAPE"
        )
    # Stored settings are valid, so a problem that no flag caused means an edited file. Its values then count as typed.
    is_edited = request.file.is_whole and not set(_blamed_settings(below)).isdisjoint(_blamed_settings(now))
    return dataclasses.replace(now, typed=now.given) if is_edited else now


def _below_flags(request: Request) -> Resolution:
    """Returns all layers of `layer` but the flags."""
    start, file, flags = request.start, request.file, request.flags
    name, given = start if isinstance(start, str) else "", frozenset({*file.values, *flags})
    base = start if isinstance(start, Config) else _UNTUNED[name]() if name in _UNTUNED else preset(name)
    now = Resolution(
        name, values={}, origins={}, given=given, typed=frozenset(flags) if file.is_whole else given
    )
    now = now.set(_DEFAULTS, "default").set(changes(Config(), base), "preset" if name else "file")
    now = now.set(file.values, "file")
    migrated = {key: x for key, x in file.migrated.items() if x != now.values[key]}
    now = now.set(migrated, "migrated", "a file of an earlier version")
    if name == "finetune" and given & {"optimizer.bits", "optimizer.overlap"} and allows_bits(given):
        now = now.derive({"optimizer.name": "adamw"}, "bits or overlap")
    if file.is_whole and flags.get("outer.name", "gasloc") not in tuning.PICKED_FOR:
        # config.json does not mark a derived outer step. Recognize it by its values, and reset it for the new method.
        step = tuning.outer_step(now.config)
        if tuple(now.values[key] for key in step) == tuple(step.values()) != PUBLISHED_STEP:
            now = now.set({key: _DEFAULTS[key] for key in step}, "default")
    source = flags.get(_SOURCE, now.values[_SOURCE])
    return _with_shape_of(source, now, request) if name and source and isinstance(source, str) else now


def _with_shape_of(source: str, now: Resolution, request: Request) -> Resolution:
    """Sets the architecture of the pretrained model that `source` names."""
    model = update(Config(), {k: x for k, x in now.values.items() if k.startswith(("model.", "data.length"))})
    shape = changes(model, request.with_model(model, source, now.preset == "finetune"))
    # A stage with a longer context has positions of its own.
    own_positions = {key for key in request.file.values if key.startswith("model.rope_")}
    return now.set({key: x for key, x in shape.items() if key not in own_positions}, "derived", source)


def adapt(now: Resolution) -> Resolution:
    """Replaces the values that a new run would refuse although the user did not type them, if the remedy is clear."""
    config = now.unchecked
    if not (
        now.preset and now.problems and config.mesh.sound and config.data.sound and config.schedule.sound
    ):
        return now
    remedies = _remedies(now)
    values: dict[str, Any] = {}
    for key in _blamed_settings(now):
        values |= remedies.get(key, {})
    values = {key: x for key, x in values.items() if key not in now.typed and x != now.values[key]}
    return adapt(now.set(values, "derived", "the settings that you gave")) if values else now


def _remedies(now: Resolution) -> dict[str, dict[str, Any]]:
    """Maps a setting that a problem may blame to the values that solve that problem."""
    config, mesh, data = now.unchecked, now.unchecked.mesh, now.unchecked.data
    # In rounds, a stored run's topology or delay is part of the experiment.
    unused = [key for key in _DEFAULTS if key.startswith("outer.") and config.outer.name == "none"]
    remedies = {key: {key: _DEFAULTS[key]} for key in ("optimizer.bits", *unused)}
    remedies[_END] = {_END: config.schedule.learning_rate / 10}
    if "mesh.worker" not in now.typed:
        remedies["mesh.worker"] = {"mesh.worker": 1, "mesh.data": mesh.workers}
    if model := config.model.shape():
        remedies["data.length"] = {"data.length": model.max_length}
    if method := METHODS.get(config.optimizer.name):
        remedies["optimizer.density"] = {"optimizer.density": method.density}
    if config.outer.group_size > 1:
        remedies["outer.payload_dtype"] = {"outer.payload_dtype": "int4"}
    if config.outer.name == "dadam":
        remedies["outer.local_steps"] = {"outer.local_steps": 1}
    rows, rest = divmod(data.global_batch, max(mesh.batch_parts, 1))
    if now.picks_batch:
        batch = math.lcm(data.global_batch, mesh.batch_parts * data.accumulate)
        remedies["data.global_batch"] = {"data.global_batch": batch}
    elif not rest and min(rows, data.accumulate) > 0:
        remedies["data.global_batch"] = {"data.accumulate": largest_divisor(rows, data.accumulate)}
    return remedies


def _blamed_settings(now: Resolution) -> list[str]:
    return [key for problem in now.problems for key in _settings_at_fault(problem)]


def _settings_at_fault(problem: str) -> list[str]:
    """Returns the settings with which a problem's text begins."""
    return re.findall(r"\w+\.\w+", re.split(r" (?!and |\w+\.\w)", problem)[0])


def _name_cause(problem: str, request: Request, now: Resolution) -> str:
    """Puts the user's settings that cause a problem before it, if it begins with others."""
    if not (blamed := _settings_at_fault(problem)) or now.typed.intersection(blamed):
        return problem
    causes = [
        key for key in sorted(now.typed) if problem not in adapt(layer(request.without([key]))).problems
    ]
    flags = as_flags({key: now.values[key] for key in causes or sorted(now.typed)})
    source = f"--config {now.preset}" if now.preset and not request.file.is_whole else "the stored run"
    return f"{flags} does not go with the settings of {source}: {problem}" if flags else problem
