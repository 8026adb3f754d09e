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
_CPU_SECS, _CORE_FLOPS = 1800, 4e10  # a run on CPUs should end within that time
_LINE_SECS = 5  # between two lines of progress on a CPU
_EVALUATED = 0.05  # tokens of an evaluation, as a share of those that are trained
# The rate times the width, as in muP. It follows the model and the method alone, so that member runs agree.
_RATE_BY_WIDTH = 0.17
_PUBLISHED_RULE_RATE = 3  # over AdamW's
_WHITENING_SHARE = 0.25  # of the time of a step on a GPU
_OF_EXCHANGE = {"optimizer.name", "optimizer.density", "optimizer.rule", "optimizer.whiten", "optimizer.bits"}


def pick_workers(config: Config, chosen: Collection[str], processes: int) -> dict[str, Any]:
    """Picks one worker per GPU, or per process on CPUs. Call it before `prepare_for`."""
    mesh, count = config.mesh, processes
    rows = 0 if "data.global_batch" in chosen else config.data.accumulate  # per device; 0 keeps the batch
    if not {"mesh.data", "mesh.worker"}.isdisjoint(chosen):  # the user has set the workers
        return {"data.global_batch": mesh.batch_parts * rows} if rows else {}
    if devices := count_accelerators(config, processes):
        count = max(1, devices // (mesh.replicas * mesh.devices_of_worker))
    picked = {"mesh.data" if config.outer.name == "none" else "mesh.worker": count}
    return picked | ({"data.global_batch": count * mesh.replicas * mesh.fsdp * rows} if rows else {})


class _Inputs(NamedTuple):
    """Holds what the settings are picked from. Without data, a plan assumes `_MANY_TOKENS` of plain text."""

    data: preflight.Data | None
    chosen: Collection[str]
    gpu: Device | None


def pick_settings(config: Config, chosen: Collection[str], gpu: Device | None = None) -> dict[str, Any]:
    """Picks all settings except the workers, for this machine or for `gpu`. The token files must exist."""
    picked: dict[str, Any] = {}
    inputs, original = _Inputs(_open_data_if_given(config, chosen), chosen, gpu), config
    of_method = (_pick_optimizer, _pick_lr, _pick_dtype)
    of_run = (_pick_length, _pick_batch, _pick_steps, _pick_end_rate, _pick_outer_step)
    for pick in (*of_method, *of_run, _pick_accumulation, _pick_whitening, _pick_intervals):
        values = {key: value for key, value in pick(config, inputs).items() if key not in chosen}
        config, picked = update(config, values), picked | values
    # If the run does not fit with the picked optimizer, pick again with the original one: onebit has under half the state.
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
    text = f"The run reads {f'the text {passes:.1f} times' if passes >= 1 else f'{passes:.1%} of the text'}."
    if data is None:
        text = f"Without a --data.source, this assumes {_MANY_TOKENS / 1e6:.0f} M tokens of plain text."
    if cut := int(np.sum(_chat_lengths(data) > config.data.length + 1)):
        text += f" {cut:,} chats are longer than --data.length, so their later answers are learned without the beginning."
    if config._has_other_runs:
        text += " All members need the same --run.steps."
    elif "run.steps" not in chosen and config.run.steps == _cpu_step_limit(config, gpu):
        text += " That is about half an hour's work for this CPU; a larger --run.steps reads more."
    return text


def _pick_optimizer(config: Config, given: _Inputs) -> dict[str, Any]:
    """Returns the optimizer settings for a run: AdamW, with 2-bit gradients if possible, or the chosen method."""
    name = config.optimizer.name
    # A worker that is alone has nothing to compress, and neither has an island that was laid out on a node.
    is_node = config.outer.name != "none" and "mesh.data" not in given.chosen
    if (config.mesh.data == 1 or is_node) and _OF_EXCHANGE.isdisjoint(given.chosen):
        name = "adamw"
    elif allows_bits(given.chosen):
        return {"optimizer.name": "adamw", "optimizer.bits": 2}
    if name == "onebit":
        return {"optimizer.name": name, "optimizer.b1": 0.95}
    warmup = 0.0 if config.optimizer._compensates else 0.1  # that rule has a default of its own
    sparse = {"optimizer.density": 0.1, "optimizer.density_warmup_fraction": warmup}
    return {"optimizer.name": name} | (sparse if METHODS[name].takes("density") else {})


def _pick_lr(config: Config, given: _Inputs) -> dict[str, Any]:
    is_published = config.optimizer.name == "scape" and config.optimizer.rule == "paper"
    factor = _PUBLISHED_RULE_RATE if is_published else config.optimizer._method.finetuning_rate
    rate = _RATE_BY_WIDTH * factor / max(config.model.build().width, 128)
    return {"schedule.learning_rate": max(float(f"{rate:.2g}"), config.schedule.end_learning_rate)}


def _pick_dtype(config: Config, given: _Inputs) -> dict[str, Any]:
    version = given.gpu.capability if given.gpu else capability()
    has_bfloat16 = not _on_cpu(given.gpu) and (version is None or version >= MIN_CAPABILITY)
    return {"model.dtype": "bfloat16" if has_bfloat16 else "float32"}


def _pick_length(config: Config, given: _Inputs) -> dict[str, Any]:
    """Picks a sequence length that fits most chats and, if possible, lets a small text fill a few batches."""
    default, chats = 256 if _on_cpu(given.gpu) else 1024, _chat_lengths(given.data)
    shortest = _SHORTEST
    if chats.size:
        p50, p95 = (2 ** math.ceil(math.log2(x)) for x in np.quantile(chats, (0.5, 0.95), method="higher"))
        shortest = max(p50, min(p95, 4 * default))
    length, batch = min(max(default, shortest), config.model.build().max_length), config.data.global_batch
    while length // 2 >= shortest and min(_rows_per_file(given.data, length)) < 4 * batch:
        length //= 2
    if "data.length" not in given.chosen and (rows := sum(_rows_per_file(given.data, length))) < batch:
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
    return config.run.tokens or _epoch_tokens(config, data) * (
        _PASSES if data and len(data.train) < _MANY_TOKENS else 1
    )


def _pick_batch(config: Config, given: _Inputs) -> dict[str, Any]:
    """Picks a power of two of rows per micro-batch that gives about `_STEPS` steps, and at least four in an epoch."""
    shards, length = config.mesh.batch_parts * config.data.accumulate, config.data.length
    min_tokens, max_tokens = (512, 1024) if _on_cpu(given.gpu) else (4096, 2**18)
    budget, one_pass = _token_budget(config, given.data), _epoch_tokens(config, given.data)
    tokens = min(max(budget / _STEPS, min_tokens), max_tokens, one_pass / 4)
    return {"data.global_batch": shards * 2 ** max(0, math.floor(math.log2(tokens / (shards * length))))}


def _step_flops(config: Config) -> float:
    return flops_per_token(config.model.build(), config.data.length) * config.tokens_per_step


def _cpu_step_limit(config: Config, gpu: Device | None) -> float:
    if not _on_cpu(gpu):
        return math.inf
    return max(10, round(_CPU_SECS * _CORE_FLOPS * cores() * jax.process_count() / _step_flops(config)))


def _pick_steps(config: Config, given: _Inputs) -> dict[str, Any]:
    """Picks enough steps for the token budget, within the time limit on a CPU, and in whole rounds if there are any."""
    data, chosen, gpu = given
    steps = min(math.ceil(_token_budget(config, data) / config.tokens_per_step), _cpu_step_limit(config, gpu))
    if config.run.tokens:
        steps = math.ceil(config.run.tokens / config.tokens_per_step)
    steps = config.run.steps if "run.steps" in chosen else _STEPS if config._has_other_runs else int(steps)
    if config.outer.name == "none":
        return {"run.steps": steps}
    # A short run still gets ten rounds, all of full length.
    local = config.outer.steps_per_round if "outer.local_steps" in chosen else min(30, max(1, steps // 10))
    steps += -steps % local if config.run.tokens else 0
    return {"run.steps": max(local, steps - steps % local), "outer.local_steps": local}


def _pick_end_rate(config: Config, given: _Inputs) -> dict[str, Any]:
    """Picks a small positive final learning rate, since at 0 the last step would learn nothing."""
    return {"schedule.end_learning_rate": config.schedule.learning_rate / config.run.steps}


def _pick_outer_step(config: Config, given: _Inputs) -> dict[str, Any]:
    return outer_step(config, given.chosen)


def _pick_accumulation(config: Config, given: _Inputs) -> dict[str, Any]:
    """Picks the fewest micro-batches that fit in memory, with rematerialization only if no number does."""
    rows = config.data.global_batch // config.mesh.batch_parts
    splits = [{}, *({"data.accumulate": n} for n in range(2, rows + 1) if rows % n == 0)]
    options = [
        {key: value for key, value in (split | more).items() if key not in given.chosen}
        for more in ({}, {"model.remat": True})
        for split in splits
    ]
    for values in options:
        if fits_with_checkpoint(update(config, values), given.gpu):
            return values
    # The least may still fit, without room to spare. It need not have micro-batches, whose sum takes memory too.
    on_gpu = not _on_cpu(given.gpu)
    return min(options[::-1], key=lambda x: estimate_memory(update(config, x), on_gpu=on_gpu).total_bytes)


def _pick_whitening(config: Config, given: _Inputs) -> dict[str, Any]:
    """Enables whitening, which gains a little per token, where it costs no training tokens and little time."""
    if config.optimizer.name != "onebit" or config.outer.name != "none":
        return {}
    model, flops = config.model.build(), _step_flops(config) / config.mesh.data
    if _on_cpu(given.gpu):
        extra_work = WHITEN.cost(models.abstract_params(model), False).operations / flops
        is_cheap = config.run.steps * (1 + extra_work) <= _cpu_step_limit(config, given.gpu)
    else:
        gpu = DEVICES["h100"]
        is_cheap = stage_secs(gpu, WHITEN, model) <= _WHITENING_SHARE * flops / (UTILISATION * gpu.flops)
    picked = {"optimizer.whiten": True}
    return picked if is_cheap and fits_with_checkpoint(update(config, picked), given.gpu) else {}


def _pick_intervals(config: Config, given: _Inputs) -> dict[str, Any]:
    """Picks how often to log, evaluate and checkpoint, and how many batches to evaluate."""
    steps, tokens = config.run.steps, config._eval_rows * config.data.length
    flops = _CORE_FLOPS * cores()
    line_steps = math.ceil(_LINE_SECS * flops / _step_flops(config)) if _on_cpu(given.gpu) else math.inf
    fewest = 16 * config.data.length  # A row of a chat may have few targets.
    batches = math.ceil(min(max(_EVALUATED * steps * config.tokens_per_step, fewest), 2**21) / tokens)
    return {
        # As many each time, so that the losses can be compared.
        "eval.batches": config.eval.final_batches if "eval.final_batches" in given.chosen else batches,
        "eval.final_batches": batches,
        "eval.every": max(10, math.ceil(steps / 4)),
        "checkpoint.every": min(1000, max(50, math.ceil(steps / 4))),
        "log.every": min(20, math.ceil(steps / 30), line_steps),
    }
