"""The settings that `--config finetune` picks for a model, a text and a machine, wherever the user chose none."""

import math
from collections.abc import Collection
from typing import Any, NamedTuple

import jax
import numpy as np

from pallas_kernels._dispatch import MIN_CAPABILITY, capability
from scape_gasloc import models
from scape_gasloc.config import Config, dotted, update
from scape_gasloc.config._optimizer_section import allows_bits
from scape_gasloc.config._optimizers import OPTIMIZERS
from scape_gasloc.config._tuned import outer_step
from scape_gasloc.data._marks import Marks, has_prompts
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.distributed import gpu_models
from scape_gasloc.train import preflight
from scape_gasloc.train._hardware import DEVICES, UTILISATION, Device, flops_per_token, whitening_secs
from scape_gasloc.train._memory import _on_cpu, as_flags, estimate_memory, fits_with_checkpoint
from scape_gasloc.train._sharing import cores
from scape_gasloc.train.mesh import left_out, prepare_devices
from scape_jax._whiten.cost import whitening_cost

_PASSES, _MANY_TOKENS = 2, 20 * 10**6  # over a text with fewer tokens; a larger one is read once
_STEPS = 300  # are aimed at; in a swarm, whose members must agree whatever their text, they are taken
_SHORTEST = 32  # tokens of a sequence of plain text
_CPU_SECS, _CORE_FLOPS = 1800, 4e10  # a run on CPUs should end within that time
_LINE_SECS = 5  # between two lines of progress on a CPU
_EVALUATED = 0.05  # tokens of an evaluation, as a share of those that are trained
# The rate times the width, as in muP. It follows the model and the method alone, for the sake of swarms.
# scripts/bench/finetune.py found those of AdamW, onebit and SCAPE. The other two are guesses for steps that are signs.
_RATE_BY_WIDTH = 0.17
_RATE_FACTORS = {"onebit": 0.5, "scape": 3, "distributed_lion": 0.2, "demo": 0.2}
_WHITENING_SHARE = 0.25  # of the time of a step on a GPU
_WITH_ROOTS = 1.5  # whitening on a CPU, over its products alone
_OF_EXCHANGE = {"optimizer.name", "optimizer.density", "optimizer.whiten", "optimizer.bits"}


def workers(config: Config, chosen: Collection[str], processes: int) -> dict[str, Any]:
    """A worker for each GPU, or for each process on CPUs. Call it before `prepare_for`."""
    mesh, count = config.mesh, processes
    rows = 0 if "data.global_batch" in chosen else config.data.accumulate  # the fewest of a device
    if not {"mesh.data", "mesh.worker"}.isdisjoint(chosen):
        return {"data.global_batch": mesh.batch_parts * rows} if rows else {}
    if mesh.platform in ("gpu", "tpu") or (mesh.platform == "auto" and gpu_models() and not left_out()):
        prepare_devices(processes, mesh.platform, processes=processes)
        count = max(1, jax.device_count() // mesh.devices_of_worker)
    picked = {"mesh.data" if config.outer.name == "none" else "mesh.worker": count}
    return picked | ({"data.global_batch": count * mesh.fsdp * rows} if rows else {})


class _Given(NamedTuple):
    """What the picks follow. For a plan there may be no data, which stands for `_MANY_TOKENS` of plain text."""

    data: preflight.Data | None
    chosen: Collection[str]
    gpu: Device | None


def picks(config: Config, chosen: Collection[str], gpu: Device | None = None) -> dict[str, Any]:
    """All other settings, for the devices of this machine or for GPUs of the given kind. The token files must exist."""
    picked: dict[str, Any] = {}
    given, first = _Given(_data(config, chosen), chosen, gpu), config
    of_method, of_run = (_optimizer, _rate, _dtype), (_length, _batch, _steps, _last_rate, _outer_step)
    for pick in (*of_method, *of_run, _memory, _whitening, _intervals):
        values = {key: value for key, value in pick(config, given).items() if key not in chosen}
        config, picked = update(config, values), picked | values
    # onebit has less than half the state.
    if picked.get("optimizer.bits") and not fits_with_checkpoint(config, gpu):
        return {"optimizer.name": first.optimizer.name} | picks(first, {*chosen, "optimizer.name"}, gpu)
    return picked


def _data(config: Config, chosen: Collection[str]) -> preflight.Data | None:
    return preflight.open_data(config) if "data.source" in chosen else None


def described(config: Config, picked: Collection[str], chosen: Collection[str], gpu: Device | None) -> str:
    """Tells the user the most important picks, as the flags that would change them."""
    data, now = _data(config, chosen), dotted(config)
    shown = (
        "mesh.data", "mesh.worker", "optimizer.name", "schedule.learning_rate", "data.length", "data.global_batch",
        "data.accumulate", "model.remat", "optimizer.density", "optimizer.whiten", "optimizer.bits", "model.dtype",
        "outer.local_steps", "outer.learning_rate", "outer.momentum", "run.steps",
    )  # fmt: skip
    flags = as_flags({key: now[key] for key in shown if key in picked})
    passes = config.run.steps * config.tokens_per_step / _tokens(config, data)
    text = f"The run reads {f'the text {passes:.1f} times' if passes >= 1 else f'{passes:.1%} of the text'}."
    if data is None:
        text = f"Without a --data.source, this assumes {_MANY_TOKENS / 1e6:.0f} M tokens of plain text."
    if cut := int(np.sum(_chat_lengths(data) > config.data.length + 1)):
        text += f" {cut:,} chats are longer than --data.length, so their later answers are learned without the beginning."
    if config.swarm.is_on:
        text += " All members of a swarm need the same --run.steps."
    elif "run.steps" in picked and config.run.steps == _steps_in_time(config, gpu):
        text += " That is about half an hour's work for this CPU; a larger --run.steps reads more."
    return f"Picked for this model, text and machine: {flags}\n{text}" if flags else text


def _optimizer(config: Config, given: _Given) -> dict[str, Any]:
    name = config.optimizer.name
    # A worker that is alone, or alone in its island, has nothing to compress.
    if config.mesh.data == 1 and _OF_EXCHANGE.isdisjoint(given.chosen):
        name = "adamw"
    elif allows_bits(given.chosen):
        return {"optimizer.name": "adamw", "optimizer.bits": 2}
    if name == "onebit":
        return {"optimizer.name": name, "optimizer.b1": 0.95}
    sparse = {"optimizer.density": 0.1, "optimizer.density_warmup_fraction": 0.1}
    return {"optimizer.name": name} | (sparse if OPTIMIZERS[name].takes("density") else {})


def _rate(config: Config, given: _Given) -> dict[str, Any]:
    rate = _RATE_BY_WIDTH * _RATE_FACTORS.get(config.optimizer.name, 1) / max(config.model.build().width, 128)
    return {"schedule.learning_rate": max(float(f"{rate:.2g}"), config.schedule.end_learning_rate)}


def _dtype(config: Config, given: _Given) -> dict[str, Any]:
    version = given.gpu.capability if given.gpu else capability()
    narrow = not _on_cpu(given.gpu) and (version is None or version >= MIN_CAPABILITY)
    return {"model.dtype": "bfloat16" if narrow else "float32"}


def _length(config: Config, given: _Given) -> dict[str, Any]:
    """Long enough for most chats, and if they allow it, short enough that a small text fills a few batches."""
    usual, chats = 256 if _on_cpu(given.gpu) else 1024, _chat_lengths(given.data)
    shortest = _SHORTEST
    if chats.size:
        half, most = (2 ** math.ceil(math.log2(x)) for x in np.quantile(chats, (0.5, 0.95), method="higher"))
        shortest = max(half, min(most, 4 * usual))
    length, batch = min(max(usual, shortest), config.model.build().max_length), config.data.global_batch
    while length // 2 >= shortest and min(_rows(given.data, length)) < 4 * batch:
        length //= 2
    if "data.length" not in given.chosen and (rows := sum(_rows(given.data, length))) < batch:
        raise ValueError(
            f"the text fills only {rows} sequences of {length} tokens, and a step takes {batch}. Give more text, or "
            f"use fewer workers and a --data.global_batch of at most {max(rows, 1)}."
        )
    return {"data.length": length, "data.mask_documents": bool(chats.size)}


def _chat_lengths(data: preflight.Data | None) -> np.ndarray:
    files = data.train.files if data else ()
    return np.concatenate([[], *(np.diff(open_documents(x)) for x in files if has_prompts(x))])


def _rows(data: preflight.Data | None, length: int) -> list[int]:
    return Marks(data.train.files, length, None).sizes(short_rows=False) if data else [_MANY_TOKENS // length]


def _tokens(config: Config, data: preflight.Data | None) -> int:
    """The tokens of one pass, with those that fill the rows of chats."""
    return max(1, sum(_rows(data, config.data.length))) * config.data.length


def _wanted_tokens(config: Config, data: preflight.Data | None) -> int:
    return _tokens(config, data) * (_PASSES if data and len(data.train) < _MANY_TOKENS else 1)


def _batch(config: Config, given: _Given) -> dict[str, Any]:
    parts, length = config.mesh.batch_parts * config.data.accumulate, config.data.length
    fewest, most = (512, 1024) if _on_cpu(given.gpu) else (4096, 2**18)
    wanted, one_pass = _wanted_tokens(config, given.data), _tokens(config, given.data)
    tokens = min(max(wanted / _STEPS, fewest), most, one_pass / 4)
    return {"data.global_batch": parts * 2 ** max(0, math.floor(math.log2(tokens / (parts * length))))}


def _step_flops(config: Config) -> float:
    return flops_per_token(config.model.build(), config.data.length) * config.tokens_per_step


def _steps_in_time(config: Config, gpu: Device | None) -> float:
    if not _on_cpu(gpu):
        return math.inf
    return max(10, round(_CPU_SECS * _CORE_FLOPS * cores() * jax.process_count() / _step_flops(config)))


def _steps(config: Config, given: _Given) -> dict[str, Any]:
    data, chosen, gpu = given
    steps = min(math.ceil(_wanted_tokens(config, data) / config.tokens_per_step), _steps_in_time(config, gpu))
    steps = config.run.steps if "run.steps" in chosen else _STEPS if config.swarm.is_on else int(steps)
    if config.outer.name == "none":
        return {"run.steps": steps}
    # A short run still gets ten rounds, and whole ones.
    local = config.outer.steps_per_round if "outer.local_steps" in chosen else min(30, max(1, steps // 10))
    return {"run.steps": max(local, steps - steps % local), "outer.local_steps": local}


def _last_rate(config: Config, given: _Given) -> dict[str, Any]:
    """The last step has the end's rate, and at 0 it would learn nothing."""
    return {"schedule.end_learning_rate": config.schedule.learning_rate / config.run.steps}


def _outer_step(config: Config, given: _Given) -> dict[str, Any]:
    return outer_step(config, config.outer.momentum_in_use if "outer.momentum" in given.chosen else None)


def _memory(config: Config, given: _Given) -> dict[str, Any]:
    """The fewest micro-batches that fit, with recomputation only if no number does."""
    rows = config.data.global_batch // config.mesh.batch_parts
    splits = [{}, *({"data.accumulate": n} for n in range(2, rows + 1) if rows % n == 0)]
    ways = [
        {key: value for key, value in (split | more).items() if key not in given.chosen}
        for more in ({}, {"model.remat": True})
        for split in splits
    ]
    for values in ways:
        if fits_with_checkpoint(update(config, values), given.gpu):
            return values
    # The least may still fit, without room to spare. It need not have micro-batches, whose sum takes memory too.
    on_gpu = not _on_cpu(given.gpu)
    return min(ways[::-1], key=lambda x: estimate_memory(update(config, x), on_gpu=on_gpu).total_bytes)


def _whitening(config: Config, given: _Given) -> dict[str, Any]:
    """It gets a little more out of the same tokens, so it is picked where it takes neither tokens nor much time."""
    if config.optimizer.name != "onebit" or config.outer.name != "none":
        return {}
    model, flops = config.model.build(), _step_flops(config) / config.mesh.data
    if _on_cpu(given.gpu):
        share = whitening_cost(models.abstract_params(model)).operations * _WITH_ROOTS / flops
        is_cheap = config.run.steps * (1 + share) <= _steps_in_time(config, given.gpu)
    else:
        gpu = DEVICES["h100"]
        is_cheap = whitening_secs(gpu, model) <= _WHITENING_SHARE * flops / (UTILISATION * gpu.flops)
    picked = {"optimizer.whiten": True}
    return picked if is_cheap and fits_with_checkpoint(update(config, picked), given.gpu) else {}


def _intervals(config: Config, given: _Given) -> dict[str, Any]:
    steps, tokens = config.run.steps, config.tokens_per_step // config.data.accumulate
    flops = _CORE_FLOPS * cores()
    in_a_line = math.ceil(_LINE_SECS * flops / _step_flops(config)) if _on_cpu(given.gpu) else math.inf
    fewest = 16 * config.data.length  # A row of a chat may have few targets.
    batches = math.ceil(min(max(_EVALUATED * steps * config.tokens_per_step, fewest), 2**21) / tokens)
    return {
        # As many each time, so that the losses can be compared.
        "eval.batches": config.eval.final_batches if "eval.final_batches" in given.chosen else batches,
        "eval.final_batches": batches,
        "eval.every": max(10, math.ceil(steps / 4)),
        "checkpoint.every": min(1000, max(50, math.ceil(steps / 4))),
        "log.every": min(20, math.ceil(steps / 30), in_a_line),
    }
