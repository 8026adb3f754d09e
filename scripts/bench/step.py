"""Times one optimizer update relative to optax.adamw on the same arrays, on one device.

    JAX_PLATFORMS=cpu python scripts/bench/step.py
    JAX_PLATFORMS=cpu python scripts/bench/step.py --million 25 --repeats 5

The update is that of ONE worker among `--workers`: it selects in its own share of the rows, and local copies replace the
results of collectives, so that only the update is timed. Methods take turns, and each figure is a ratio of neighbouring
runs, so it does not change when the speed of the machine drifts.
"""

import contextlib
import dataclasses
import functools
import itertools
import pathlib
import platform
import time
from collections.abc import Callable, Iterator
from typing import Any
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import optax
from rich.table import Table

import scape_jax
from scape_gasloc.commands import _cli
from scape_gasloc.report._terminal import console_on
from scape_jax._core import collectives
from scripts.bench._lib.common import save


@dataclasses.dataclass(frozen=True)
class Settings:
    """Timing of one optimizer update."""

    million: float = 50.0
    """Number of parameters in millions, in leaves shaped like a Llama's stacked layers."""
    workers: int = 8
    """Number of workers, which share the selection; one of them is timed."""
    sharded: tuple[int, ...] = ()
    """Also time the update with sharded=True at density 0.1, for each of these numbers of workers."""
    repeats: int = 15
    """Number of turns, in each of which every method runs once."""
    keep_heap: bool = True
    """Keep freed memory with the process, as the trainer does."""
    out: pathlib.Path | None = None
    """JSON file for the figures."""


def llama_like(million: float) -> dict[str, jax.Array]:
    """Random float32 leaves in a Llama's proportions: stacked layers, embedding, head, norms."""
    width, layers, vocab = 512, 6, 8192
    unit = {
        "embed": (vocab, width),
        "query": (layers, width, width),
        "key": (layers, width, width // 2),
        "value": (layers, width, width // 2),
        "out": (layers, width, width),
        "gate": (layers, width, width * 8 // 3 // 32 * 32),
        "up": (layers, width, width * 8 // 3 // 32 * 32),
        "down": (layers, width * 8 // 3 // 32 * 32, width),
        "norm": (2 * layers + 1, width),
        "head": (width, vocab),
    }
    size = sum(int(np.prod(s)) for s in unit.values())
    times = max(1, round(million * 1e6 / size))
    key = jax.random.key(0)
    shapes = {n: (s[0] * times, *s[1:]) if n not in ("norm",) else s for n, s in unit.items()}
    return {
        n: 0.02 * jax.random.normal(jax.random.fold_in(key, i), s, jnp.float32)
        for i, (n, s) in enumerate(shapes.items())
    }


@contextlib.contextmanager
def one_worker_of(num_workers: int) -> Iterator[None]:
    """Lets scape_jax compute what worker 0 of `num_workers` does, with local copies in place of collectives."""

    with (
        mock.patch.object(collectives, "axis_size", lambda _: num_workers),
        mock.patch.object(collectives, "check_local", lambda *_: None),
        mock.patch.object(collectives, "worker_index", lambda _: jnp.zeros((), jnp.int32)),
        mock.patch.object(
            collectives, "all_gather", lambda x, *_: jnp.broadcast_to(x, (num_workers, *x.shape))
        ),
        mock.patch.object(collectives, "all_to_all", lambda x, *_: x),
        mock.patch.object(collectives, "all_reduce_sum", lambda tree, *_: tree),
        mock.patch.object(collectives, "reduce_scatter", lambda x, _: x[0].astype(jnp.float32)),
    ):
        yield


def updater(
    tx: Any, params: Any, grads: list[Any], num_workers: int, warm: int, fused: bool = False, **extra: Any
) -> Callable[[], float]:
    """Returns a function that runs one update with apply_updates and returns its seconds; state and params are donated.

    fused: by the optimizer's own `apply`, not in optax' two steps.
    """

    def update(params: Any, state: Any, grads: Any, **extra: Any) -> tuple[Any, Any]:
        return one_update(tx, params, state, grads, fused, extra)

    with one_worker_of(num_workers):
        state = jax.jit(tx.init)(params)
        run = jax.jit(update, donate_argnums=(0, 1))
        sharded = getattr(tx, "sharded", None)  # a step then holds a bfloat16 copy
        params = jax.tree.map(jnp.array, params if sharded is None else sharded.copy(params))
        for i in range(warm):
            params, state = run(params, state, grads[i % len(grads)])
        if extra:
            run = jax.jit(functools.partial(update, **extra), donate_argnums=(0, 1))
            params, state = run(params, state, grads[0])
    turns = itertools.cycle(grads)

    def once() -> float:
        nonlocal params, state
        start = time.perf_counter()
        params, state = jax.block_until_ready(run(params, state, next(turns)))
        return time.perf_counter() - start

    return once


def one_update(
    tx: Any, params: Any, state: Any, grads: Any, fused: bool, extra: dict[str, Any]
) -> tuple[Any, Any]:
    """Returns new parameters and state, by the optimizer's own `apply` if `fused`, else in optax' two steps."""
    if fused:
        return tx.apply(grads, state, params, **extra)
    updates, state = tx.update(grads, state, params, **extra)
    return optax.apply_updates(params, updates), state


def main(settings: Settings) -> dict[str, Any]:
    if settings.million < 25 or settings.repeats < 1 or settings.workers < 1:
        raise SystemExit(
            "million must be at least 25, repeats and workers at least 1; got "
            f"{settings.million:g}, {settings.repeats}, {settings.workers}."
        )
    if settings.keep_heap:
        scape_jax.keep_heap()
    params = llama_like(settings.million)
    size = sum(p.size for p in params.values())
    key = jax.random.key(1)
    grads = [
        {
            n: 1e-3 * jax.random.normal(jax.random.fold_in(key, i * 100 + j), p.shape)
            for j, (n, p) in enumerate(params.items())
        }
        for i in range(3)
    ]
    plan = f"compiling, then {settings.repeats} of each"
    print(f"updates of {size / 1e6:.0f} M parameters: {plan} ...", flush=True)
    options: dict[str, Any] = {"weight_decay": 0.1, "clip_norm": 1.0}
    adamw = optax.adamw(1e-3, weight_decay=0.1)
    theirs = {"optax.adamw": adamw, "optax.clip + adamw": optax.chain(optax.clip_by_global_norm(1.0), adamw)}
    methods = {name: updater(tx, params, grads, 1, 1) for name, tx in theirs.items()}
    ours = {"adamw": scape_jax.adamw(1e-3, **options), "adams": scape_jax.adams(1e-3, **options)}
    ours |= {f"onebit d={density}": scape_jax.onebit(1e-3, density, **options) for density in (1, 0.25)}
    ours |= {f"scape d={density}": scape_jax.scape(1e-3, density, **options) for density in (0.1, 0.01)}
    options_of_rule = options | {"rule": "compensated", "density_warmup_steps": 0}
    ours |= {f"compensated d={x}": scape_jax.scape(1e-3, x, **options_of_rule) for x in (0.1, 0.01)}
    for name, tx in ours.items():
        final = {"level": tx.final_level} if tx.final_level else {}
        methods[name] = updater(tx, params, grads, settings.workers, 3, True, **final)
        methods[f"{name}, optax form"] = updater(tx, params, grads, settings.workers, 3, False, **final)
    for workers in settings.sharded:
        tx = scape_jax.scape(1e-3, 0.1, sharded=True, **options)
        once = updater(tx, params, grads, workers, 3, True, level=tx.final_level)
        methods[f"scape d=0.1, sharded over {workers}"] = once
    copy = jax.jit(lambda x: x + 1.0, donate_argnums=0)
    buffer = jnp.zeros((size,), jnp.float32)
    rows: dict[str, list[float]] = {name: [] for name in methods}
    copies = []
    for _ in range(settings.repeats):
        start = time.perf_counter()
        buffer = jax.block_until_ready(copy(buffer))
        copies.append(time.perf_counter() - start)
        for name, once in methods.items():
            rows[name].append(once())
    bandwidth = 8 * size / float(np.median(copies))
    # Bytes that must be moved for each parameter: adamw reads g, m, v, p and writes m, v, p; scape reads g, h, p and writes
    # h, p.
    floor_bytes = {"optax.adamw": 28, "optax.clip + adamw": 32, "adamw": 32, "adams": 24, "onebit": 24}
    floor_bytes["compensated"] = 26  # it also reads g for its norm, and reads and writes the ages
    result: dict[str, Any] = {
        "params": size,
        "workers": settings.workers,
        "repeats": settings.repeats,
        "keep_heap": settings.keep_heap,
        "python": platform.python_version(),
        "jax": jax.__version__,
        "device": str(jax.devices()[0].device_kind),
        "bandwidth_gb_per_sec": bandwidth / 1e9,
        "methods": {},
    }
    table = Table(
        title=f"{size / 1e6:.1f} M parameters, one worker of {settings.workers}, {jax.devices()[0].device_kind}"
    )
    table.add_column("method")
    ratios = "ratio to adamw", "min .. max", "to clip + adamw"
    for column in ("ms (median)", *ratios, "floor bytes/param", "floor ms"):
        table.add_column(column, justify="right")
    base = np.array(rows["optax.adamw"])
    for name, times in rows.items():
        ratio = np.array(times) / base
        to_clipped = np.quantile(np.array(times) / rows["optax.clip + adamw"], [0, 0.5, 1])
        moved = floor_bytes.get(name.split(",")[0].split(" d=")[0], 20)
        floor_ms = moved * size / bandwidth * 1e3
        result["methods"][name] = {
            "median_ms": float(np.median(times) * 1e3),
            "ratio_median": float(np.median(ratio)),
            "ratio_to_clipped": to_clipped.round(3).tolist(),
            "ratio_min": float(ratio.min()),
            "ratio_max": float(ratio.max()),
            "floor_bytes_per_param": moved,
            "floor_ms": floor_ms,
        }
        table.add_row(
            name,
            f"{np.median(times) * 1e3:.1f}",
            f"{np.median(ratio):.2f}",
            f"{ratio.min():.2f} .. {ratio.max():.2f}",
            f"{to_clipped[1]:.2f}",
            str(moved),
            f"{floor_ms:.1f}",
        )
    console = console_on()
    console.print(table)
    console.print(f"copy bandwidth {bandwidth / 1e9:.1f} GB/s (x + 1 in place, median)")
    if settings.out:
        save(settings.out, result, indent=2)
    return result


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
