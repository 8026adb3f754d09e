"""Suggests commands when a run cannot start on this machine: one to prepare its data, and a trial that fits."""

import importlib.util
import shlex
import sys
from collections.abc import Iterator, Sequence
from typing import Any

from scape_gasloc._shell_commands import here, install, quote_path
from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config.presets import _TEXTS
from scape_gasloc.train._memory import fits_with_checkpoint
from scape_gasloc.train.preflight import lacking_source

_STEPS, _LENGTH = 4, 64
_END = "schedule.end_learning_rate"


def commands(config: Config, arguments: Sequence[str]) -> str:
    """Formats the suggested commands for an error message. `arguments` are the flags that produced `config`."""
    lines, source = [], lacking_source(config)
    if source is not None and source in _TEXTS:
        text, tokenizer = _TEXTS[source]
        command = here(f"scape-gasloc prepare --source {text} --tokenizer {tokenizer} --out {source}")
        if not all(map(importlib.util.find_spec, ("datasets", "tokenizers"))):
            command = f"{quote_path(sys.executable)} -m {install('data')} && {command}"
        lines.append("To prepare the data, which downloads the text and takes an hour or more:")
        lines.append(f"    {command}")
    trials = _trial_settings(config, has_data=source is None)
    trial = next((x for x in trials if fits_with_checkpoint(update(config, x))), None)
    if trial is not None:
        current = dotted(config)
        flags = [
            f"--{key}" if value == () else f"--{key} {shlex.quote(str(value))}"
            for key, value in trial.items()
            # The end rate is always given, since it may otherwise be derived from the new peak rate.
            if value != current[key] or key == _END
        ]
        command = " ".join([here("scape-gasloc train"), *map(shlex.quote, arguments), *flags])
        text = "" if source is None else ", on the built-in text"
        lines += [f"To try {_STEPS} short steps on this machine{text}:", f"    {command}"]
    return "\n".join(lines)


def _trial_settings(config: Config, has_data: bool) -> Iterator[dict[str, Any]]:
    """Yields valid settings of ever smaller trial runs, dropping workers before layers."""
    in_rounds, layers = config.outer.name != "none", config.model.build().n_layers
    short: dict[str, Any] = {} if has_data else {"data.source": "stdlib", "data.weights": ()}
    short |= {"run.steps": _STEPS, "log.every": 1, "eval.final_batches": 1}
    # So few steps have no warm-up, and the peak rate would make the loss jump. The trial uses the end rate throughout.
    if config.schedule.end_learning_rate:
        short["schedule.learning_rate"] = short[_END] = config.schedule.end_learning_rate
    short |= {"run.folder": ""}  # The real run still needs its folder.
    short |= {"data.length": min(_LENGTH, config.data.length), "data.accumulate": 1, "data.global_batch": 2}
    if in_rounds:
        short |= {"outer.local_steps": 2, "mesh.data": 1}
    for halvings in range(layers.bit_length()):  # down to one layer
        for workers in (2, 1):
            trial = short | {"mesh.worker" if in_rounds else "mesh.data": workers}
            if halvings:
                trial["model.n_layers"] = layers // 2**halvings
            try:
                update(config, trial)
            except ValueError:
                continue
            yield trial
