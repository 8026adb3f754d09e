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
from scape_gasloc.config._unused_settings import SET_BY_RESUME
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

    preset: str  # "" for a resumed run
    stored: Config | None  # the settings of the run to resume
    file: StoredSettings
    flags: Mapping[str, Any]
    with_model: Callable[[Config, str, bool], Config]
    reached: Reached | None = None

    def without(self, keys: Collection[str]) -> Request:
        """Returns the request as if the user had not typed these settings. A run's own config.json stays whole."""
        flags = {key: x for key, x in self.flags.items() if key not in keys}
        if self.file.is_run_config:
            return self._replace(flags=flags)
        values = {key: x for key, x in self.file.values.items() if key not in keys}
        return self._replace(file=self.file._replace(values=values), flags=flags)


def resolve(request: Request) -> Resolution:
    """Turns a request into the run's settings: it merges the layers, repairs clear conflicts, and derives the rest.

    Raises one ValueError that lists all problems.
    """
    settings, stored = apply_remedies(stack_layers(request)), request.stored
    if stored is not None:
        settings = _keep_batch(settings, stored)
    settings = _tune_peak_early(settings, request)
    explained = [_name_cause(problem, request, settings) for problem in settings.problems]
    with gather_problems() as problems:  # which raises them
        problems += explained
    settings = _count_steps(settings, request)
    if stored is not None:
        return _keep_density_warmup(_follow_switch(settings, stored), stored)
    # A new run that starts from another's config.json does not inherit what resumes have written into it.
    defaults = {key: _DEFAULTS[key] for key in SET_BY_RESUME if key not in settings.typed}
    settings = settings.set(defaults, "default")
    # A run's config.json is tuned already, and `finetune` is tuned later, for its text and devices.
    if request.file.is_run_config or settings.preset == "finetune":
        return settings
    return _tune_preset(settings)


def _tune_peak_early(settings: Resolution, request: Request) -> Resolution:
    """Derives the peak learning rate ahead of validation, if the only problem is that the user's end rate is above the
    peak.

    That peak is still the preset's, and the derived one may be high enough.
    """
    at_fault = [_settings_at_fault(problem) for problem in settings.problems]
    if at_fault != [[_END]] or _END not in request.flags or _PEAK in settings.given:
        return settings
    tuned = resolve(request.without([_END]))
    return settings.set({_PEAK: tuned.values[_PEAK]}, *tuned.origins[_PEAK])


def _count_steps(settings: Resolution, request: Request) -> Resolution:
    """Derives `run.steps` from `run.tokens`, if that is set.

    If the user gave both, the one on the command line wins over the one in the settings file. Both in one place are an
    error.
    """
    config, checkpoint = settings.config, request.reached
    if not config.run.tokens:
        return settings
    if _STEPS in settings.typed:
        steps_in_flags, tokens_in_flags = _STEPS in request.flags, _TOKENS in request.flags
        if _TOKENS in settings.typed and steps_in_flags == tokens_in_flags:
            raise ValueError(
                "run.steps and run.tokens both set the length of the run. Leave one of them out."
            )
        if steps_in_flags or not tokens_in_flags:  # The steps win.
            return settings.set({_TOKENS: 0.0}, "default")
    if request.stored is not None:  # A resume with the same tokens and batch keeps its length.
        before = checkpoint.config if checkpoint else request.stored
        if (before.run.tokens, before.tokens_per_step) == (config.run.tokens, config.tokens_per_step):
            return settings.set({_STEPS: before.run.steps}, "file")
    if checkpoint and config.run.tokens < checkpoint.tokens:
        raise ValueError(
            f"run.tokens must be at least the {checkpoint.tokens:,.0f} that the run has trained on. Give more."
        )
    steps = (
        config._steps_for_tokens(checkpoint.step, checkpoint.tokens)
        if checkpoint
        else config._steps_for_tokens()
    )
    if steps == config.run.steps:
        return settings
    return settings.set({_STEPS: steps}, "derived", f"{config.run.tokens:,.0f} tokens")


def spread_batch(config: Config, shards: int) -> dict[str, int]:
    """Returns the settings that spread the batch over so many shards, in micro-batches that are no larger than now."""
    batch = config.data.global_batch
    most_rows = config.data.padded_batch // (config.mesh.batch_parts * config.data.accumulate)
    accumulate = math.ceil(batch / (shards * most_rows))
    return {"data.accumulate": accumulate, "data.padding": -batch % (shards * accumulate)}


def _keep_batch(settings: Resolution, stored: Config) -> Resolution:
    """Pads the batch and adjusts its micro-batches if a resumed run's new workers do not divide its unchanged batch size."""
    settings = settings.derive({"data.padding": 0}, "")  # The stored padding was for the earlier workers.
    mesh, data = settings.unchecked.mesh, settings.unchecked.data
    is_same_batch = data.global_batch == stored.data.global_batch
    is_indivisible = "data.global_batch" in _blamed_settings(settings)
    if not (mesh.well_typed and is_same_batch and is_indivisible):
        return settings
    every_shard_gets_a_row = 0 < mesh.batch_parts <= data.global_batch
    if every_shard_gets_a_row:
        return settings.derive(spread_batch(stored, mesh.batch_parts), "workers that do not divide the batch")
    return settings


def _follow_switch(settings: Resolution, stored: Config) -> Resolution:
    """Lowers a b2 that was AdamW's. AdamS lets the squared momentum stand in for that share of its second moment."""
    is_switch = stored.optimizer.name == "adamw" and settings.values["optimizer.name"] in ("adams", "scape")
    if is_switch and settings.values[_B2] > _DEFAULTS[_B2]:
        return settings.derive({_B2: _DEFAULTS[_B2]}, "the switch from AdamW")
    return settings


def _keep_density_warmup(settings: Resolution, stored: Config) -> Resolution:
    """Keeps the steps of a resumed run's density warm-up, which is stored as a fraction of a length that may change."""
    steps, old, new = stored._density_warmup_steps, stored.optimizer, settings.config.optimizer
    is_same_method = new.has_density and (old.name, old.rule) == (new.name, new.rule)
    if steps == settings.config._density_warmup_steps or not is_same_method:
        return settings
    return settings.derive(
        {_WARMUP: min(1.0, steps / settings.config.run.steps)}, "a density warm-up of unchanged length"
    )


def _tune_preset(settings: Resolution) -> Resolution:
    """Derives the settings of a new run that depend on its method, size and length. Those that the user gave stay.

    In this order, they are SCAPE's density and its warm-up, the demo's gossip, the outer step, and the learning rate.
    """
    # A preset's long density warm-up would send most of the bytes.
    if settings.config.optimizer._is_compensated and settings.values[_WARMUP]:
        settings = settings.derive({_WARMUP: 0.0}, "the rule, which has its own default")
    optimizer = settings.config.optimizer
    if settings.config.mesh.data == 1 and optimizer.name == "scape" and optimizer.density < 1:
        settings = settings.derive({"optimizer.density": 1.0}, "a worker that sends no gradients")
    if settings.preset == "gasloc-demo":
        settings = settings.derive(gossip_defaults(settings.config, settings.given), "gossip in the demo")
    # A preset that sets the outer momentum keeps its outer rate and momentum.
    if not settings.preset or preset(settings.preset).outer.momentum is None:
        outer_step = tuning.outer_step(settings.config, settings.given)
        settings = settings.derive(outer_step, "the length and number of the rounds")
    # If a preset in `_UNTUNED` runs a whitened optimizer, a fitted rule may set its hyperparameters.
    whitened = whitened_defaults(settings.config, settings.given) if settings.preset in _UNTUNED else {}
    # The scaling rule is for training from scratch, and yields to any other choice of the rate.
    has_rate = _PEAK in whitened or _PEAK in settings.given
    if settings.preset in _FULL_SIZE and not has_rate and not settings.config.checkpoint.parameters_from:
        scaled = tuning.scaled_schedule(settings.config, preset(settings.preset), settings.given)
        settings = settings.derive(scaled, tuning.SCALING_RULE)
    return settings.derive(whitened, "this optimizer, width, batch and length")


def stack_layers(request: Request) -> Resolution:
    """Merges the defaults, the preset or stored run, the file, a pretrained model's shape and the flags. Later ones win."""
    without_flags = _below_flags(request)
    settings = without_flags.set(request.flags, "flag")
    if request.stored is not None:
        settings = _drop_stale_weights(settings, request.stored)
    elif "optimizer.rule" in request.flags:
        settings = _choose_scape_for_rule(settings)
    # A run's config.json was valid when it was written. So a problem that it has both with and without the flags
    # means that the user has edited it, and its values then count as typed.
    if request.file.is_run_config and set(_blamed_settings(without_flags)) & set(_blamed_settings(settings)):
        return dataclasses.replace(settings, typed=settings.given)
    return settings


def _drop_stale_weights(settings: Resolution, stored: Config) -> Resolution:
    """Drops a resumed run's sampling weights if there is no longer one for each source."""
    if stored.data.weights and len(settings.unchecked.data.sources) != len(stored.data.weights):
        return settings.derive({"data.weights": ()}, "another number of sources")
    return settings


def _choose_scape_for_rule(settings: Resolution) -> Resolution:
    """Replaces the preset's optimizer by SCAPE, the only one that has rules, unless the user has named one."""
    if "optimizer.name" in settings.given or settings.values["optimizer.name"] == "scape":
        return settings
    scape = {key: _DEFAULTS[key] for key in ("optimizer.name", "optimizer.density")}
    return settings.derive(scape, "a rule of SCAPE")


def _below_flags(request: Request) -> Resolution:
    """Merges the defaults, the preset or stored run, the settings file and a pretrained model's shape, in this order.

    The flags are not applied. They only count as given, which keeps rules from deriving their settings.
    """
    name, file, flags = request.preset, request.file, request.flags
    given = frozenset({*file.values, *flags})
    typed = frozenset(flags) if file.is_run_config else given
    settings = Resolution(name, values={}, origins={}, given=given, typed=typed).set(_DEFAULTS, "default")
    if request.stored is not None:
        settings = settings.set(changes(Config(), request.stored), "file")
    else:
        base = _UNTUNED[name]() if name in _UNTUNED else preset(name)  # `_tune_preset` comes after the flags
        settings = settings.set(changes(Config(), base), "preset")
    settings = settings.set(file.values, "file")
    migrated = {key: x for key, x in file.migrated.items() if x != settings.values[key]}
    settings = settings.set(migrated, "migrated", "a file of an earlier version")
    # The default optimizer of `finetune` supports neither of these two settings, and AdamW does.
    if name == "finetune" and given & {"optimizer.bits", "optimizer.overlap"} and allows_bits(given):
        settings = settings.derive({"optimizer.name": "adamw"}, "bits or overlap")
    if file.is_run_config and "outer.name" in flags and flags["outer.name"] not in tuning.PICKED_FOR:
        settings = _reset_derived_outer_step(settings)
    source = flags.get(_SOURCE, settings.values[_SOURCE])  # not checked yet, so of any type
    if request.stored is None and source and isinstance(source, str):
        return _with_shape_of(source, settings, request)
    return settings


def _reset_derived_outer_step(settings: Resolution) -> Resolution:
    """Resets the outer rate and momentum of a run's config.json to their defaults, if they were derived and not given.

    The file does not record that, so they count as derived if deriving them again gives the same values.
    """
    derived = tuning.outer_step(settings.config)
    current = tuple(settings.values[key] for key in derived)
    # A preset gives the published values.
    if current == tuple(derived.values()) and current != PUBLISHED_STEP:
        return settings.set({key: _DEFAULTS[key] for key in derived}, "default")
    return settings


def _with_shape_of(source: str, settings: Resolution, request: Request) -> Resolution:
    """Sets the architecture of the pretrained model that `source` names."""
    of_model = {key: x for key, x in settings.values.items() if key.startswith(("model.", "data.length"))}
    base = update(Config(), of_model)
    shape = changes(base, request.with_model(base, source, settings.preset == "finetune"))
    # A stage with a longer context keeps the rotary settings of its file.
    kept = {key for key in request.file.values if key.startswith("model.rope_")}
    return settings.set({key: x for key, x in shape.items() if key not in kept}, "derived", source)


def apply_remedies(settings: Resolution) -> Resolution:
    """Repairs invalid settings of a new run where the remedy is clear, changing only values that the user did not type.

    For example, a preset's data.length is shortened to the max_length of the model that the user asked for.
    """
    config = settings.unchecked
    can_compute_remedies = config.mesh.well_typed and config.data.well_typed and config.schedule.well_typed
    if not settings.preset or not settings.problems or not can_compute_remedies:
        return settings
    remedies = _remedies(settings)
    values: dict[str, Any] = {}
    for key in _blamed_settings(settings):
        values |= remedies.get(key, {})
    values = {key: x for key, x in values.items() if key not in settings.typed and x != settings.values[key]}
    if not values:
        return settings
    # A remedy may bring another problem to light.
    return apply_remedies(settings.set(values, "derived", "the settings that you gave"))


def _remedies(settings: Resolution) -> dict[str, dict[str, Any]]:
    """Maps a setting that a problem may blame to the values that solve that problem."""
    config, mesh, data = settings.unchecked, settings.unchecked.mesh, settings.unchecked.data
    # Only a run without rounds resets these. In rounds, a stored run's topology or delay is part of the experiment.
    unused_outer = [key for key in _DEFAULTS if key.startswith("outer.") and config.outer.name == "none"]
    remedies = {key: {key: _DEFAULTS[key]} for key in ("optimizer.bits", *unused_outer)}
    remedies[_END] = {_END: config.schedule.learning_rate / 10}  # the usual ratio to the peak
    if "mesh.worker" not in settings.typed:  # Without rounds, the islands become data-parallel workers.
        remedies["mesh.worker"] = {"mesh.worker": 1, "mesh.data": mesh.workers}
    if model := config.model.shape():
        remedies["data.length"] = {"data.length": model.max_length}
    if method := METHODS.get(config.optimizer.name):
        remedies["optimizer.density"] = {"optimizer.density": method.density}
    if config.outer.group_size > 1:
        remedies["outer.payload_dtype"] = {"outer.payload_dtype": "int4"}
    if config.outer.name == "dadam":
        remedies["outer.local_steps"] = {"outer.local_steps": 1}
    # An indivisible batch grows if the run may pick it, and is otherwise cut into fewer micro-batches.
    rows, rest = divmod(data.global_batch, max(mesh.batch_parts, 1))
    if settings.picks_batch:
        batch = math.lcm(data.global_batch, mesh.batch_parts * data.accumulate)
        remedies["data.global_batch"] = {"data.global_batch": batch}
    elif not rest and min(rows, data.accumulate) > 0:
        remedies["data.global_batch"] = {"data.accumulate": largest_divisor(rows, data.accumulate)}
    return remedies


def _blamed_settings(settings: Resolution) -> list[str]:
    return [key for problem in settings.problems for key in _settings_at_fault(problem)]


def _settings_at_fault(problem: str) -> list[str]:
    """Returns the settings with which a problem's text begins."""
    subject = re.split(r" (?!and |\w+\.\w)", problem)[0]  # up to the first word that is no setting or "and"
    return re.findall(r"\w+\.\w+", subject)


def _name_cause(problem: str, request: Request, settings: Resolution) -> str:
    """Prefixes a problem with the user's flags that cause it, unless it blames one of them already."""
    blamed = _settings_at_fault(problem)
    if not blamed or settings.typed.intersection(blamed):
        return problem

    def is_solved_without(key: str) -> bool:
        return problem not in apply_remedies(stack_layers(request.without([key]))).problems

    # If no single setting causes it, all are named.
    causes = [key for key in sorted(settings.typed) if is_solved_without(key)]
    flags = as_flags({key: settings.values[key] for key in causes or sorted(settings.typed)})
    is_from_preset = settings.preset and not request.file.is_run_config
    source = f"--config {settings.preset}" if is_from_preset else "the stored run"
    return f"{flags} does not go with the settings of {source}: {problem}" if flags else problem
