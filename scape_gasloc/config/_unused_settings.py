"""Finds the settings that the user gave and that have no effect on the run.

The values alone do not tell: presets and stored runs have many that their method ignores.
"""

from collections.abc import Collection, Iterator

from scape_gasloc._fields import dotted
from scape_gasloc.config._config import Config
from scape_gasloc.config._optimizer_section import names_taking
from scape_gasloc.config._outer_section import _ALL_TO_ALL, FEW_BITS, WITHOUT_STEP
from scape_gasloc.config._unmatched_patterns import unmatched_word_warnings

SET_BY_RESUME = ("optimizer.switched_at", "schedule.resumed", "schedule.restarted", "data.padding")
Rule = tuple[str, str]  # a dotted setting or a whole section, and why it has no effect
# Setting -> an argument that exactly those optimizers have which use it.
_ARGUMENTS = {
    "density_warmup_fraction": "density_warmup_steps",
    "no_decay": "weight_decay_mask",
    "selection": "rule",
    "finite_check": "rule",
}


def unused_settings(config: Config, given: Collection[str]) -> list[str]:
    """Returns one message for each reason for which some of the `given` dotted settings have no effect."""
    words = unmatched_word_warnings(
        config, [key for key in ("no_decay", "dense") if f"optimizer.{key}" in given]
    )
    return _describe(config, given, [*_of_optimizer(config), *_of_rounds(config), *_of_run(config)]) + words


def harmless_settings(config: Config, given: Collection[str]) -> list[str]:
    """Returns warnings on ignored settings that would affect only the run's speed or log, and not its result."""
    outer, rules = config.outer, []
    if not config.eval.every:
        rules.append(("eval.batches", "with eval.every 0. Use --eval.final_batches"))
    if config.mesh.workers_per_device == 1:
        rules.append(("mesh.together", "with mesh.workers_per_device 1"))
    if config.mesh.devices_of_worker > 1:
        why = "on the time with mesh.fsdp or mesh.tensor, whose collectives wait for the exchange"
        rules.append(("optimizer.overlap", why))
    has_fixed_graph = outer.name in _ALL_TO_ALL or outer.topology in ("ring", "complete")
    if not has_fixed_graph and config.mesh.worker >= 3:
        why = "on the time while the peers change. Use --outer.topology ring or complete"
        rules.append(("outer.delay", why))
    return _describe(config, given, rules)


def _describe(config: Config, given: Collection[str], rules: list[Rule]) -> list[str]:
    """Returns one "has no effect" message for each reason that applies to some of the `given` settings.

    Each rule is a setting or a section, and the reason. A setting that was given as its default of "off" is not reported.
    """
    defaults = dotted(Config())
    by_reason: dict[str, list[str]] = {}
    for key, value in dotted(config).items():
        is_left_off = value == defaults[key] and (not value or value in ("none", "auto"))
        section = key.partition(".")[0]
        reason = next((why for name, why in rules if name in (key, section)), None)
        if key in given and reason and not is_left_off:
            by_reason.setdefault(reason, []).append(key)
    return [
        f"{', '.join(keys)} {'have' if len(keys) > 1 else 'has'} no effect {why}."
        for why, keys in by_reason.items()
    ]


def _of_optimizer(config: Config) -> Iterator[Rule]:
    """Yields the optimizer's settings that this run ignores, each with the end of the sentence "... has no effect"."""
    optimizer = config.optimizer
    for key in dotted(optimizer):
        argument = _ARGUMENTS.get(key, key)
        is_for_quantizer = key == "implementation" and config._bits_in_use != 0
        is_used = optimizer._method.takes(argument) or is_for_quantizer
        # A setting that no optimizer takes is applied by the trainer itself, and so always has an effect.
        if not is_used and (others := names_taking(argument)):
            yield f"optimizer.{key}", f"with optimizer.name {optimizer.name}, only with {others}"
    if optimizer._is_compensated:
        for key in ("selection", "codec", "finite_check"):
            yield f"optimizer.{key}", "without optimizer.rule paper"
    if config.mesh.data == 1 and config.outer.name != "none":
        why = "in islands of one worker. --outer.payload_dtype int4 shrinks what rounds send"
        yield "optimizer.bits", why
    if config.mesh.data == 1:
        for key in ("optimizer.bits", "optimizer.overlap"):
            yield key, "with a single worker, which sends nothing (mesh.data)"
    if not optimizer.weight_decay:
        yield "optimizer.no_decay", "without optimizer.weight_decay"


def _of_rounds(config: Config) -> Iterator[Rule]:
    """Yields the outer settings that this run ignores, each with the end of the sentence "... has no effect"."""
    outer = config.outer
    if outer.name == "none":
        yield "outer", "without rounds. Add --outer.name gasloc"
    if outer.name in WITHOUT_STEP:
        for key in ("outer.learning_rate", "outer.momentum"):
            yield key, f"with outer.name {outer.name}, which has no outer step"
    if outer.payload_dtype not in FEW_BITS:
        yield "outer.random_signs", f"with outer.payload_dtype {outer.payload_dtype}, which is not rotated"
    if outer._is_modulo:
        yield "outer.random_signs", "in gossip, where no rotation takes that setting"
    if not outer.adapt:
        yield "outer.fewest_steps", "without outer.adapt"
    if outer.topology != "random_ring":
        yield "outer.peers", "without outer.topology random_ring"


def _of_run(config: Config) -> Iterator[Rule]:
    """Yields the other settings that this run ignores, each with the end of the sentence "... has no effect"."""
    schedule = config.schedule
    for key in SET_BY_RESUME:
        yield key, "since the trainer sets it"
    if not config.checkpoint.every:
        yield "checkpoint.keep_every", "with checkpoint.every 0, which saves only at the end"
    for section in config._sections:
        yield from section.unused(config)
    if schedule.name != "wsd":
        yield "schedule.decay_fraction", "without schedule.name wsd"
    if schedule.name == "constant" and not schedule.start_step:
        yield "schedule.end_learning_rate", "with schedule.name constant"
    if not schedule.warmup_fraction:
        yield "schedule.warmup_from", "without schedule.warmup_fraction"
    if not config.run.most_skipped:
        yield "run.rollbacks", "with run.most_skipped 0"
    if len(config.data.sources) == 1:
        yield "data.weights", "with a single data.source"
