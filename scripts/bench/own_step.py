"""Compares a user's own jitted step, with its two changed lines, with make_train_step: time, scratch memory and bytes.

    JAX_PLATFORMS=cpu python scripts/bench/own_step.py
    JAX_PLATFORMS=cpu python scripts/bench/own_step.py --out docs/results/bench_own_step.json

All steps train the same decoder on the same text, at the final density. They take turns, and each time is a ratio of
neighbouring runs. Bytes are read from the compiled programs. A user's step also holds SCAPE's dense first step, which needs
a copy of the residual.
"""

import argparse
import dataclasses
import pathlib
import statistics
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import numpy as np
import optax
from flax import nnx
from jax.sharding import Mesh, NamedSharding, PartitionSpec
from rich.table import Table

import scape_jax
from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.report._terminal import console_on
from scripts.bench._lib.common import provenance, save

OPTIMIZERS: dict[str, Callable[[], Any]] = {
    "scape": lambda: scape_jax.scape(1e-3, density=0.1, weight_decay=0.1, axis_name="data"),
    "onebit": lambda: scape_jax.onebit(1e-3, weight_decay=0.1, axis_name="data"),
}
REFERENCE = "make_train_step"


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings:
    """A user's own step beside make_train_step."""

    model: str = "demo"
    """Preset of the decoder."""
    workers: int = 4
    """Number of workers, each a CPU device."""
    rows: int = 4
    """Sequences of each worker in a step."""
    length: int = 128
    """Tokens of a sequence. With few of them the update is most of a step."""
    repeats: int = 40
    """Number of turns, in each of which every step runs once."""
    out: pathlib.Path | None = None
    """JSON file for the figures."""


class Contender(NamedTuple):
    """take: a step on a batch, which returns its loss. wire_bytes: by the closed form, if it has one."""

    take: Callable[[Any], jax.Array]
    compiled: Any
    wire_bytes: int | None = None


def _carried(step: Callable[..., Any], *carry: Any) -> Callable[[Any], Any]:
    """A step (params, state, batch) -> (params, state, result) as a function of the batch."""

    def take(batch: Any) -> Any:
        nonlocal carry
        params, state, result = jax.block_until_ready(step(*carry, batch))
        carry = params, state
        return result["loss"] if isinstance(result, dict) else result

    return take


def made(config: models.Config, tx: Any, mesh: Mesh, batch: Any) -> Contender:
    step = scape_jax.make_train_step(models.loss_fn(config), tx, mesh)
    params = step.place(models.init_params(config))
    state = step.init(params)
    compiled = step.lower(params, state, batch, final=True).compile()
    return Contender(_carried(step, params, state), compiled, step.wire_bytes().total_bytes)


def own(config: models.Config, tx: Any, mesh: Mesh, batch: Any, value_and_grad: Any) -> Contender:
    def step(params: Any, state: Any, batch: Any) -> Any:
        loss, grads = value_and_grad(models.loss_fn(config))(params, batch)
        updates, state = tx.update(grads, state, params)
        return optax.apply_updates(params, updates), state, loss

    jitted = jax.jit(step, donate_argnums=(0, 1))
    params = jax.device_put(models.init_params(config), NamedSharding(mesh, PartitionSpec()))
    state = tx.init(params)
    return Contender(_carried(jitted, params, state), jitted.lower(params, state, batch).compile())


def _ours(loss_fn: Any) -> Any:
    return scape_jax.value_and_grad(loss_fn, axis_name="data")


def own_nnx(config: models.Config, tx: Any, batch: Any) -> Contender:
    def loss_fn(model: models.Decoder, batch: Any) -> jax.Array:
        return models.loss_fn(config)(models.params_of(model), batch)

    @nnx.jit(donate_argnums=(0, 1))
    def step(model: Any, optimizer: Any, batch: Any) -> jax.Array:
        loss, grads = _ours(loss_fn)(model, batch)
        optimizer.update(model, grads)
        return loss

    model = models.merge(config, jax.device_put(models.init_params(config), PartitionSpec()))
    optimizer = nnx.Optimizer(model, tx, wrt=nnx.Param)
    compiled = step.lower(model, optimizer, batch).compile()
    return Contender(lambda batch: jax.block_until_ready(step(model, optimizer, batch)), compiled)


def main(settings: Settings) -> dict[str, Any]:
    if min(settings.workers, settings.rows, settings.length, settings.repeats) < 1:
        raise SystemExit(f"workers, rows, length and repeats must be at least 1, got {settings}.")
    if jax.config.jax_num_cpu_devices < settings.workers:
        jax.config.update("jax_num_cpu_devices", settings.workers)
    scape_jax.keep_heap()
    config, mesh = models.preset(settings.model), Mesh(jax.devices()[: settings.workers], ("data",))
    source = np.frombuffer(pathlib.Path(argparse.__file__).read_bytes(), np.uint8)
    text = source.astype(np.int32) % config.vocab_size
    windows = np.lib.stride_tricks.sliding_window_view(text, settings.length + 1)

    def batch_of(seed: int) -> dict[str, jax.Array]:
        starts = np.random.default_rng(seed).integers(len(windows), size=settings.workers * settings.rows)
        return {"tokens": jax.device_put(windows[starts], NamedSharding(mesh, PartitionSpec("data")))}

    rows, first = [], batch_of(0)
    for name, make in OPTIMIZERS.items():
        print(f"compiling the steps of {name} ...", flush=True)
        with jax.set_mesh(mesh):
            contenders = {
                REFERENCE: made(config, make(), mesh, first),
                "make_train_step, optax.chain": made(config, optax.chain(make()), mesh, first),
                "own step, jax.jit": own(config, optax.chain(make()), mesh, first, _ours),
                "own step, nnx.jit": own_nnx(config, optax.chain(make()), first),
                "own step before, optax.adamw": own(
                    config, optax.adamw(1e-3), mesh, first, jax.value_and_grad
                ),
            }
            secs: dict[str, list[float]] = {form: [] for form in contenders}
            losses = {}
            for turn in range(-3, settings.repeats):  # the first steps compile
                batch = batch_of(turn + 3)
                for form, contender in contenders.items():
                    began = time.perf_counter()
                    losses[form] = contender.take(batch)
                    secs[form] += [time.perf_counter() - began] if turn >= 0 else []
        for form, contender in contenders.items():
            ratios = np.divide(secs[form], secs[REFERENCE])
            rows.append(
                {
                    "optimizer": name,
                    "form": form,
                    "secs": statistics.median(secs[form]),
                    "ratio_quartiles": np.quantile(ratios, (0.25, 0.5, 0.75)).tolist(),
                    "scratch_bytes": contender.compiled.memory_analysis().temp_size_in_bytes,
                    "sent_bytes": scape_jax.traffic(contender.compiled, mesh)["data"],
                    "wire_bytes": contender.wire_bytes,
                    "last_loss": float(losses[form]),
                }
            )
    table = Table("optimizer", "step", "ms", "ratio (quartiles)", "scratch MB", "bytes sent", "last loss")
    for row in rows:
        table.add_row(
            row["optimizer"],
            row["form"],
            f"{1e3 * row['secs']:.0f}",
            "{1:.2f} ({0:.2f} .. {2:.2f})".format(*row["ratio_quartiles"]),
            f"{row['scratch_bytes'] / 1e6:.1f}",
            f"{row['sent_bytes']:,}",
            f"{row['last_loss']:.4f}",
        )
    console_on().print(table)
    result = {**provenance("bench/own_step"), "parameters": models.num_params(config), "rows": rows}
    if settings.out:
        save(settings.out, result, indent=1)
    return result


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
