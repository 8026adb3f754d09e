"""Picks the fine-tuning settings that the user left unset, to suit the model, text and machine."""

import math
from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import numpy as np

from pallas_kernels import MIN_CAPABILITY, capability
from scape_gasloc import models
from scape_gasloc.config import Config, update
from scape_gasloc.config._optimizer_section import allows_bits
from scape_gasloc.config._tuned_defaults import outer_step
from scape_gasloc.data._packing import RowLayout, has_prompts
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.train import preflight
from scape_gasloc.train._hardware import DEVICES, UTILISATION, Device, flops_per_token, stage_secs
from scape_gasloc.train._memory import _on_cpu, estimate_memory, fits_with_checkpoint
from scape_gasloc.train._sharing import cores, count_accelerators
from scape_jax.methods import METHODS, WHITEN

_PASSES, _MANY_TOKENS = 2, 20 * 10**6  # over a text with fewer tokens; a larger one is read once
_STEPS = 300  # are aimed at; member runs, which must agree whatever their text, take them
_SHORTEST = 32  # tokens of a sequence of plain text
_FEWEST_BATCHES = 4  # in an epoch
_CPU_SECS, _CORE_FLOPS = 1800, 4e10  # a run on CPUs should end within that time
_LINE_SECS = 5  # between two lines of progress on a CPU
_EVALUATED = 0.05  # tokens of an evaluation, as a share of those that are trained
_MOST_EVALUATED = 2**21  # tokens
# The rate times the width, as in muP. It follows the model and the method alone, so that member runs agree.
_RATE_BY_WIDTH = 0.17
_PUBLISHED_RULE_RATE = 3  # over AdamW's
_WHITENING_SHARE = 0.25  # of the time of a step on a GPU
_EXCHANGE_SETTINGS = {
    "optimizer.name",
    "optimizer.density",
    "optimizer.rule",
    "optimizer.whiten",
    "optimizer.bits",
}


def pick_workers(config: Config, chosen: Collection[str], processes: int) -> dict[str, Any]:
    """Picks one worker per GPU, or per process on CPUs, and the smallest batch for them. Call it before `prepare_for`."""
    mesh, picked = config.mesh, {}
    if "mesh.data" in chosen or "mesh.worker" in chosen:
        batch_shards = mesh.batch_parts
    else:
        devices = count_accelerators(config, processes)
        workers = max(1, devices // (mesh.replicas * mesh.devices_of_worker)) if devices else processes
        picked["mesh.data" if config.outer.name == "none" else "mesh.worker"] = workers
        batch_shards = workers * mesh.replicas * mesh.fsdp
    if "data.global_batch" not in chosen:
        picked["data.global_batch"] = batch_shards * config.data.accumulate
    return picked


class _Inputs(NamedTuple):
    """Holds what the settings are picked from. Without data, a plan assumes `_MANY_TOKENS` of plain text."""

    data: preflight.Data | None
    chosen: Collection[str]
    gpu: Device | None


def pick_settings(config: Config, chosen: Collection[str], gpu: Device | None = None) -> dict[str, Any]:
    """Picks all settings except the workers, for this machine or for `gpu`. The token files must exist."""
    picked: dict[str, Any] = {}
    inputs, original = _Inputs(_open_data_if_given(config, chosen), chosen, gpu), config
    # Each pick sees the ones before it, so their order matters.
    of_method = (_pick_optimizer, _pick_lr, _pick_dtype)
    of_run = (_pick_length, _pick_batch, _pick_steps, _pick_end_rate, _pick_outer_step)
    for pick in (*of_method, *of_run, _pick_accumulation, _pick_whitening, _pick_intervals):
        values = {key: value for key, value in pick(config, inputs).items() if key not in chosen}
        config, picked = update(config, values), picked | values
    # If quantized AdamW was picked and does not fit, pick again with the preset's optimizer, which has less state.
    if picked.get("optimizer.bits") and not fits_with_checkpoint(config, gpu):
        rest = pick_settings(original, {*chosen, "optimizer.name"}, gpu)
        return {"optimizer.name": original.optimizer.name} | rest
    return picked


def _open_data_if_given(config: Config, chosen: Collection[str]) -> preflight.Data | None:
    return preflight.open_data(config) if "data.source" in chosen else None


def describe(config: Config, chosen: Collection[str], gpu: Device | None) -> str:
    """Says how much of the text the run reads."""
    data = _open_data_if_given(config, chosen)
    passes = config.run.steps * config.tokens_per_step / _epoch_tokens(config, data)
    if data is None:
        text = f"Without a --data.source, this assumes {_MANY_TOKENS / 1e6:.0f} M tokens of plain text."
    elif passes >= 1:
        text = f"The run reads the text {passes:.1f} times."
    else:
        text = f"The run reads {passes:.1%} of the text."
    row_tokens = config.data.length + 1  # the inputs, and one more target
    if cut := int(np.sum(_chat_lengths(data) > row_tokens)):
        text += f" {cut:,} chats are longer than --data.length, so their later answers are learned without the beginning."
    if config._has_other_runs:
        text += " All members need the same --run.steps."
    elif "run.steps" not in chosen and config.run.steps == _cpu_step_limit(config, gpu):
        text += " That is about half an hour's work for this CPU; a larger --run.steps reads more."
    return text


def _pick_optimizer(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks the optimizer and its compression.

    It is plain AdamW if no gradients cross a slow link and the user has given none of `_EXCHANGE_SETTINGS`.
    Otherwise it is AdamW with 2-bit gradients if the user's settings allow that, and else the configured
    method, with settings that suit a short run.
    """
    name = config.optimizer.name
    # In rounds, a data axis that the user has not chosen holds the devices of one node, which have fast links.
    is_within_node = config.outer.name != "none" and "mesh.data" not in inputs.chosen
    has_chosen_exchange = any(key in inputs.chosen for key in _EXCHANGE_SETTINGS)
    if (config.mesh.data == 1 or is_within_node) and not has_chosen_exchange:
        name = "adamw"
    elif allows_bits(inputs.chosen):
        return {"optimizer.name": "adamw", "optimizer.bits": 2}
    if name == "onebit":
        return {"optimizer.name": name, "optimizer.b1": 0.95}  # as docs/choosing.md advises
    if not METHODS[name].takes("density"):
        return {"optimizer.name": name}
    # SCAPE's compensated rule has a default density warm-up of its own.
    warmup = 0.0 if config.optimizer._is_compensated else 0.1
    return {"optimizer.name": name, "optimizer.density": 0.1, "optimizer.density_warmup_fraction": warmup}


def _pick_lr(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks a peak learning rate that is inversely proportional to the model's width, for widths from 128."""
    is_published = config.optimizer.name == "scape" and config.optimizer.rule == "paper"
    factor = _PUBLISHED_RULE_RATE if is_published else config.optimizer._method.finetuning_rate
    rate = _RATE_BY_WIDTH * factor / max(config.model.build().width, 128)
    return {"schedule.learning_rate": max(float(f"{rate:.2g}"), config.schedule.end_learning_rate)}


def _pick_dtype(config: Config, inputs: _Inputs) -> dict[str, Any]:
    version = inputs.gpu.capability if inputs.gpu else capability()
    has_bfloat16 = not _on_cpu(inputs.gpu) and (version is None or version >= MIN_CAPABILITY)
    return {"model.dtype": "bfloat16" if has_bfloat16 else "float32"}


def _pick_length(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks a sequence length that fits most chats and, if possible, lets a small text fill a few batches."""
    default = 256 if _on_cpu(inputs.gpu) else 1024
    chats, shortest = _chat_lengths(inputs.data), _SHORTEST
    if chats.size:
        # Half of the chats must fit, and 95 % should, unless that takes over four times the default length.
        p50, p95 = (2 ** math.ceil(math.log2(x)) for x in np.quantile(chats, (0.5, 0.95), method="higher"))
        shortest = max(p50, min(p95, 4 * default))
    length = min(max(default, shortest), config.model.build().max_length)
    batch = config.data.global_batch
    # Shorter sequences give more rows, so the length is halved until each file fills a few batches.
    while length // 2 >= shortest and min(_rows_per_file(inputs.data, length)) < _FEWEST_BATCHES * batch:
        length //= 2
    rows = sum(_rows_per_file(inputs.data, length))
    if "data.length" not in inputs.chosen and rows < batch:
        raise ValueError(
            f"the text fills only {rows} sequences of {length} tokens, and a step takes {batch}. Give more text, or "
            f"use fewer workers and a --data.global_batch of at most {max(rows, 1)}."
        )
    return {"data.length": length, "data.mask_documents": bool(chats.size)}


def _chat_lengths(data: preflight.Data | None) -> np.ndarray:
    files = data.train.files if data else ()
    return np.concatenate([[], *(np.diff(open_documents(x)) for x in files if has_prompts(x))])


def _rows_per_file(data: preflight.Data | None, length: int) -> list[int]:
    if not data:
        return [_MANY_TOKENS // length]
    return RowLayout(data.train.files, length, None).sizes(short_rows=False)


def _epoch_tokens(config: Config, data: preflight.Data | None) -> int:
    """Returns the tokens in one epoch, including the padding in rows of chats."""
    return max(1, sum(_rows_per_file(data, config.data.length))) * config.data.length


def _token_budget(config: Config, data: preflight.Data | None) -> float:
    if config.run.tokens:
        return config.run.tokens
    is_small_text = data is not None and len(data.train) < _MANY_TOKENS
    return _epoch_tokens(config, data) * (_PASSES if is_small_text else 1)


def _pick_batch(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks a batch size that spends the token budget in about `_STEPS` steps, and leaves a few batches in an
    epoch.

    Each micro-batch of a device gets a power of two of rows.
    """
    shards, length = config.mesh.batch_parts * config.data.accumulate, config.data.length
    min_tokens, max_tokens = (512, 1024) if _on_cpu(inputs.gpu) else (4096, 2**18)
    budget, epoch_tokens = _token_budget(config, inputs.data), _epoch_tokens(config, inputs.data)
    step_tokens = min(max(budget / _STEPS, min_tokens), max_tokens, epoch_tokens / _FEWEST_BATCHES)
    rows = 2 ** max(0, math.floor(math.log2(step_tokens / (shards * length))))
    return {"data.global_batch": shards * rows}


def _step_flops(config: Config) -> float:
    return flops_per_token(config.model.build(), config.data.length) * config.tokens_per_step


def _cpu_step_limit(config: Config, gpu: Device | None) -> float:
    if not _on_cpu(gpu):
        return math.inf
    return max(10, round(_CPU_SECS * _CORE_FLOPS * cores() * jax.process_count() / _step_flops(config)))


def _pick_steps(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks enough steps for the token budget, within the time limit on a CPU, and in whole rounds if there are any."""
    data, chosen, gpu = inputs
    if "run.steps" in chosen:
        steps = config.run.steps
    elif config._has_other_runs:  # Runs that train together must agree on the steps, whatever their texts.
        steps = _STEPS
    else:
        steps = math.ceil(_token_budget(config, data) / config.tokens_per_step)
        if not config.run.tokens:  # The user's tokens are trained however long that takes.
            steps = int(min(steps, _cpu_step_limit(config, gpu)))
    if config.outer.name == "none":
        return {"run.steps": steps}
    # A short run still gets ten rounds, all of full length.
    local_steps = (
        config.outer.steps_per_round if "outer.local_steps" in chosen else min(30, max(1, steps // 10))
    )
    # The user's tokens are a minimum, so their rounds are rounded up.
    rounds = math.ceil(steps / local_steps) if config.run.tokens else steps // local_steps
    return {"run.steps": max(1, rounds) * local_steps, "outer.local_steps": local_steps}


def _pick_end_rate(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks a small positive final learning rate, since at 0 the last step would learn nothing."""
    return {"schedule.end_learning_rate": config.schedule.learning_rate / config.run.steps}


def _pick_outer_step(config: Config, inputs: _Inputs) -> dict[str, Any]:
    return outer_step(config, inputs.chosen)


def _pick_accumulation(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks the fewest micro-batches that fit in memory, with rematerialization only if no number of them fits."""
    rows = config.data.global_batch // config.mesh.batch_parts
    accumulations = [{}, *({"data.accumulate": n} for n in range(2, rows + 1) if rows % n == 0)]
    options = []  # changes to the settings, in the order of preference
    for remat in ({}, {"model.remat": True}):
        for accumulation in accumulations:
            options.append({key: x for key, x in (accumulation | remat).items() if key not in inputs.chosen})
    for values in options:
        if fits_with_checkpoint(update(config, values), inputs.gpu):
            return values

    def needed_bytes(values: dict[str, Any]) -> int:
        return estimate_memory(update(config, values), on_gpu=not _on_cpu(inputs.gpu)).total_bytes

    # No option leaves headroom, so take the one that needs least, and of equal ones the last.
    return min(reversed(options), key=needed_bytes)


def _pick_whitening(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Turns whitening on for the onebit optimizer if it is cheap and fits in memory. It lowers the loss per
    token a little.

    On a CPU it is cheap if the run still ends within the time limit, and on a GPU if it adds little to the
    time of a step.
    """
    if config.optimizer.name != "onebit" or config.outer.name != "none":
        return {}
    model, flops = config.model.build(), _step_flops(config) / config.mesh.data
    if _on_cpu(inputs.gpu):
        extra_work = WHITEN.cost(models.abstract_params(model), False).operations / flops
        is_cheap = config.run.steps * (1 + extra_work) <= _cpu_step_limit(config, inputs.gpu)
    else:
        gpu = DEVICES["h100"]  # stands for any GPU
        is_cheap = stage_secs(gpu, WHITEN, model) <= _WHITENING_SHARE * flops / (UTILISATION * gpu.flops)
    picked = {"optimizer.whiten": True}
    return picked if is_cheap and fits_with_checkpoint(update(config, picked), inputs.gpu) else {}


def _pick_intervals(config: Config, inputs: _Inputs) -> dict[str, Any]:
    """Picks how often to log, evaluate and checkpoint, and how many batches to evaluate."""
    steps, batch_tokens = config.run.steps, config._eval_rows * config.data.length
    cpu_flops = _CORE_FLOPS * cores()
    steps_between_lines = (
        math.ceil(_LINE_SECS * cpu_flops / _step_flops(config)) if _on_cpu(inputs.gpu) else math.inf
    )
    fewest_tokens = 16 * config.data.length  # A row of a chat may have few targets.
    eval_tokens = min(max(_EVALUATED * steps * config.tokens_per_step, fewest_tokens), _MOST_EVALUATED)
    batches = math.ceil(eval_tokens / batch_tokens)
    # A run has about four evaluations and checkpoints, and about 30 lines or more in its log.
    return {
        # Every evaluation takes as many batches as the final one, so that the losses can be compared.
        "eval.batches": config.eval.final_batches if "eval.final_batches" in inputs.chosen else batches,
        "eval.final_batches": batches,
        "eval.every": max(10, math.ceil(steps / 4)),
        "checkpoint.every": min(1000, max(50, math.ceil(steps / 4))),
        "log.every": min(20, math.ceil(steps / 30), steps_between_lines),
    }
