"""Formats a run's startup summary and resume hint, and computes its final results."""

import array
import dataclasses
import statistics
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import jax

from scape_gasloc import models
from scape_gasloc._files import Place
from scape_gasloc._shell_commands import here, quote_path
from scape_gasloc._units import ESTIMATED, EXPOSED, SHARE
from scape_gasloc.config import Config
from scape_gasloc.config._outer_optimizer import growth_warning, make_outer
from scape_gasloc.config._tuned_defaults import PICKED_FOR
from scape_gasloc.distributed._join import how_to_rejoin
from scape_gasloc.distributed._peers import supervised_members
from scape_gasloc.evaluate import Evaluation
from scape_gasloc.report import REPORT_FILE
from scape_gasloc.report.progress import amount
from scape_gasloc.train import _disk_space
from scape_gasloc.train._memory import estimate_memory
from scape_gasloc.train._nodes import flat_mesh_warning
from scape_gasloc.train._setup import Setup
from scape_gasloc.train._state import State

BEFORE = "validation_loss_before"
"""In the totals and the summary of a run that starts from parameters: their loss."""


def startup_text(setup: Setup, folder: Place, state: State, disk_share: float = 1.0) -> str:
    """Describes the run that is about to start, in a few aligned lines. This disk holds `disk_share` of the workers."""
    config, step, mesh = setup.config, state.step, setup.config.mesh
    density = f", density {config.optimizer.density:g}" if config.optimizer.has_density else ""
    # Islands of one worker do not use the configured bits, so the title leaves them out.
    optimizer = dataclasses.replace(config.optimizer, bits=config._bits_in_use)._title + density
    devices = _describe_devices(setup)
    pretrained = config.checkpoint.parameters_from
    name = pretrained or config.model.preset
    dtype = f", computed in {setup.model.dtype}" if pretrained else ""
    rows = [
        ("run", f"{folder}" + (f", resuming from step {step}" if step else "")),
        ("model", f"{name}, {setup.parameters:,} parameters{dtype}"),
        *([("start", f"parameters of {state.source}")] if state.source else []),
        ("data", f"{len(setup.data.train):,} tokens of {setup.data.train}"),
    ]
    if setup.in_rounds:
        rows += _describe_rounds(setup, devices, optimizer) + state.method.describe(step)
    else:
        wire = setup.step.wire_bytes(config.run.steps - config.optimizer.switched_at)
        sent = f"{amount(wire.total_bytes)} per worker and step, dense {amount(wire.dense_total_bytes)}"
        if wire.total_bytes:
            sent += f" ({wire.dense_total_bytes / wire.total_bytes:.1f}x fewer)"
        rows += [("workers", f"{mesh.data}{devices}"), ("optimizer", optimizer), ("exchange", sent)]
    if config.link.rates:
        rows.append(("links", f"simulated: {', '.join(config.link.rates)}, latency {config.link.latency}"))
    space = _disk_space.space_warning(_disk_space.run_bytes(config, step, disk_share), folder)
    warnings = config.optimizer.decay_warning(), space
    rows += [("WARNING", warning) for warning in (*warnings, flat_mesh_warning(setup)) if warning]
    tensorboard = f", tensorboard --logdir {quote_path(folder)}" if config.log.tensorboard else ""
    rows += [
        ("batch", f"{config.tokens_per_step:,} tokens per step, {config.run.steps:,} steps"),
        ("tokens", _describe_length(setup, state)),
        ("rate", f"{config.schedule.learning_rate:g} at its peak"),
        ("memory", f"about {estimate_memory(config, devices=setup.mesh.size)}"),
        ("disk", _disk_space.describe(config, step, disk_share)),
        ("curves", f"{folder / REPORT_FILE}{tensorboard}"),
    ]
    return "\n".join(f"{name:<10} {text}" for name, text in rows)


def _describe_devices(setup: Setup) -> str:
    """Returns the text that follows the number of workers, such as " x (2 replicas) NVIDIA H100"."""
    mesh, kind = setup.config.mesh, setup.mesh.devices.flat[0].device_kind
    if setup.workers_per_device > 1:
        return f", sharing {setup.mesh.size} x {kind}; bytes are those that they would send"
    if mesh.devices_of_worker > 1:
        return f" x (fsdp {mesh.fsdp} x tensor {mesh.tensor}) {kind}"
    return f" x ({mesh.replicas} replicas) {kind}" if mesh.replicas > 1 else f" x {kind}"


def _describe_length(setup: Setup, state: State) -> str:
    """Says how many tokens and epochs the run will have trained on at its end."""
    steps_left = setup.config.run.steps - state.step
    tokens = state.totals["tokens"] + steps_left * setup.config.tokens_per_step
    text = "the data" if len(setup.data.train.files) == 1 else "the source that repeats most"
    return f"{tokens:,.0f} in all, which is {state.loader.epochs_after(steps_left):,.4g} epochs of {text}"


def _describe_rounds(setup: Setup, devices: str, optimizer: str) -> list[tuple[str, str]]:
    """Returns the startup rows on islands, rounds and the outer optimizer, with warnings about conflicting settings."""
    config, outer = setup.config, setup.config.outer
    workers, island_size = config.mesh.worker, config.mesh.data
    params, steps = models.abstract_params(setup.model), outer.steps_per_round
    wire = setup.tx.wire(params, num_workers=island_size, step=config.run.steps)
    sent = f"{amount(wire.total_bytes)} per device and step" if island_size > 1 else "no exchange"
    length = f"{steps if isinstance(outer.local_steps, int) else outer.local_steps} steps a round"
    adapted = f", adapted from {outer.fewest_steps} to {steps}" if outer.adapt else ""
    graph = "" if workers == 1 else f"; {make_outer(config).describe(params, workers)}"
    rows = [
        ("workers", f"{workers} islands of {island_size}{devices}"),
        ("inner", f"{optimizer}, {sent} inside an island"),
        ("outer", f"{outer.name}, {length}{adapted}{graph}"),
    ]
    if outer.name in PICKED_FOR:
        rows.append(
            ("outer step", f"learning rate {outer.learning_rate:g}, momentum {outer.momentum_in_use:g}")
        )
    rows += [("WARNING", warning) for warning in (growth_warning(config), outer.step_warning()) if warning]
    inner = config.optimizer
    is_dense_scape = inner.name == "scape" and inner.density >= 1
    if island_size == 1 and inner.has_density and not is_dense_scape:
        warning = (
            f"in islands of one device nothing is sent inside, so {inner.name} holds entries back and saves "
            "no bytes. Use --optimizer.name adamw, or islands of more devices (--mesh.data)."
        )
        rows.append(("WARNING", warning))
    return rows


def worse_warning(summary: dict[str, Any], config: Config) -> str | None:
    """Returns a warning if the run ended with a higher loss than it started with."""
    before, after = summary.get(BEFORE), summary["validation_loss"]
    if before is None or after < before + 5e-5:  # A smaller rise would not show in the four decimals below.
        return None
    schedule = config.schedule
    lower_rates = f"--schedule.learning_rate {schedule.learning_rate / 4:.2g}"
    if schedule.end_learning_rate:  # It must stay below the peak.
        lower_rates += f" --schedule.end_learning_rate {schedule.end_learning_rate / 4:.2g}"
    return (
        f"WARNING: the model got worse: its validation loss rose from {before:.4f} to {after:.4f}. Start again with "
        f"{lower_rates}, or with fewer --run.steps if the loss fell at first."
    )


def resume_hint(folder: Place) -> str:
    """Returns the command that resumes the run with this interpreter."""
    if supervised_members():
        return "to resume, repeat the command on each host on which it has ended"
    count = jax.process_count()
    command = here(f"scape-gasloc train --resume {quote_path(folder)}")
    if count == 1:
        return f"to resume: {command}"
    how, flags = how_to_rejoin()
    return f"to resume, in all {count} processes{how}: {command} {flags}"


_ROUNDS = (
    "local_steps", "local_secs", "exchange_secs", "sequences_left_out", "island_bytes_total", "skipped_steps",
)  # fmt: skip


def summarise(
    setup: Setup, state: State, final: Evaluation, records: Iterable[dict[str, Any]]
) -> dict[str, Any]:
    """Returns the results of a finished run. The training loss is the mean over the last 5 % of the steps."""
    config = setup.config
    last, logged = _training_columns(records)
    # A log that ends early says nothing about the run's end: another host was rank 0 then, and has the rest. A run that
    # trains with others may have such a gap because it jumped ahead.
    if last and last["step"] < state.step - config.log.every and not state.method.may_jump:
        last = {}
    losses = zip(logged["step"], logged["loss_mean"], strict=True)
    final_losses = [loss for step, loss in losses if step > 0.95 * state.step]
    sent, validation = state.method.sent_per_step(state.step), setup.data.validation
    return {
        "steps": state.step,
        "train_loss": statistics.fmean(final_losses or [last["loss_mean"]]) if last else None,
        **({BEFORE: state.totals[BEFORE]} if BEFORE in state.totals else {}),
        "validation_loss": final.loss,
        "validation_data": [validation.checksum, [round(x, 6) for x in validation.shares]],
        "perplexity": final.perplexity,
        "bits_per_byte": final.bits_per_byte,
        "tokens_per_sec": statistics.median(logged["tokens_per_sec"]) if last else None,
        "secs": state.totals["secs"],
        **state.simulated_time,
        **_communication(last, logged),
        "parameters": setup.parameters,
        "workers": config.mesh.worker * config.mesh.data,
        **(_round_settings(config) if setup.in_rounds else {}),
        "bytes_per_step": sent.total_bytes,
        "dense_bytes_per_step": sent.dense_bytes,
        **state.so_far,
        "skipped": last.get("skipped", 0) if last else None,
        **final.disagreement,
        **{name: last[name] for name in _ROUNDS if name in last},
    }


def _training_columns(
    records: Iterable[dict[str, Any]],
) -> tuple[dict[str, Any], Mapping[str, Sequence[float]]]:
    """Returns the last record of the training loss, and the columns that are averaged. A whole log can take gigabytes."""
    last: dict[str, Any] = {}
    columns = {
        key: array.array("d") for key in ("step", "loss_mean", "tokens_per_sec", SHARE, EXPOSED, ESTIMATED)
    }
    for record in records:
        if "loss_mean" in record:
            last = record
            for key in columns.keys() & record.keys():
                columns[key].append(record[key])
    return last, columns


def _communication(last: dict[str, Any], logged: Mapping[str, Sequence[float]]) -> dict[str, Any]:
    """Returns the median share of communication, or {} if the run ended without a link."""
    if SHARE not in last:
        return {}
    shares = {key: statistics.median(logged[key]) for key in (SHARE, EXPOSED) if key in last}
    return shares | {ESTIMATED: any(logged[ESTIMATED])}


def _round_settings(config: Config) -> dict[str, Any]:
    """Returns the settings with which the report compares the last round."""
    return {
        "islands": config.mesh.worker,
        "island_devices": config.mesh.data,
        "local_steps_set": config.outer.steps_of_each(config.mesh.worker),
    }
