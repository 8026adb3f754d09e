"""Compares the loss of methods that exchange little with dense AdamW and AdamS, by tokens, bytes and time.

    JAX_PLATFORMS=cpu python scripts/bench/convergence.py --steps 1200 --out docs/results/convergence
    JAX_PLATFORMS=cpu python scripts/bench/convergence.py --seeds 0 1 2 --learning-rates 1e-3 3e-3 --out runs/tuned
    JAX_PLATFORMS=cpu python scripts/bench/convergence.py --steps 40 --learning-rates 3e-3 --methods onebit_d1 --out runs/a

Every method trains the same model on the same batches, for the same number of tokens; only the optimizer differs. The
workers share one device (docs/one-device.md), and take the steps that a cluster takes. The table
shows each method with the learning rate that has the lowest mean validation loss. Finished runs are not repeated, so an
interrupted bench continues where it was, and the table shows all runs in the folder. Writes convergence.md, .json and .png.
"""

import dataclasses
import functools
import itertools
import pathlib
import time
from collections.abc import Iterator
from typing import Any, Literal

import jax
import numpy as np
from rich.console import Console

import scape_jax
from scape_gasloc import _json, models
from scape_gasloc.commands import _cli
from scape_gasloc.config import Config, OptimizerConfig, preset, update
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.launch import parse_bandwidth
from scape_gasloc.report._terminal import console_on
from scape_gasloc.train import prepare_for
from scape_gasloc.train._setup import mesh_of
from scape_gasloc.train.optimizers import make_optimizer
from scape_gasloc.train.preflight import open_data
from scape_gasloc.train.schedules import make_schedule
from scripts.bench import _convergence_report as report
from scripts.bench._lib import journal, loop, revisions

LENGTH = 128
AXIS = "data"
CURVE = 60  # points of the training loss
BLOCK = 1024  # length of the rows of `onebit`, shorter than usual because the leaves are small


def _optimizers() -> dict[str, OptimizerConfig]:
    """Settings of each method.

    With eight workers, the densities of top-k, DeMo and SparseLoCo send as much as scape at 0.1 and 0.01, and onebit at 1.
    """
    methods = {"adamw": OptimizerConfig(name="adamw"), "adams": OptimizerConfig(name="adams")}
    for density in (1.0, 0.5, 0.25):
        methods[f"onebit_d{density:g}"] = OptimizerConfig(name="onebit", density=density, block_size=BLOCK)
    lion = functools.partial(OptimizerConfig, name="distributed_lion", b1=0.9, b2=0.99)
    methods["distributed_lion"] = lion()
    # Decay is multiplied by the learning rate. At a third or a tenth of the others' rate, these decay as much as they do.
    for decay in (0.3, 1.0):
        methods[f"distributed_lion_wd{decay:g}"] = lion(weight_decay=decay)
    # The published betas remember a hundred steps, which is too long for a run of this length.
    methods["distributed_lion_tuned"] = lion(b1=0.5, b2=0.9, weight_decay=0.3)
    for density in (0.017, 0.0023):
        methods[f"topk_adamw_d{density:g}"] = OptimizerConfig(name="topk_adamw", density=density)
        methods[f"topk_adams_d{density:g}"] = OptimizerConfig(name="topk_adams", density=density)
    for density in (0.1, 0.01):
        scape = functools.partial(OptimizerConfig, name="scape", density=density)
        methods[f"scape_d{density:g}"] = scape()
        methods[f"scape_d{density:g}_stale1"] = scape(staleness_power=1.0)
        methods[f"scape_d{density:g}_replay_adam"] = scape(rule="replay_adam", b2=0.99)
    for density in (0.023, 0.0045, 0.001):
        methods[f"demo_d{density:g}"] = OptimizerConfig(name="demo", density=density)
    for density in (0.077, 0.019, 0.0075):
        methods[f"sparseloco_d{density:g}"] = OptimizerConfig(name="sparseloco", density=density)
    return methods


METHODS = _optimizers()


@dataclasses.dataclass(frozen=True)
class Settings:
    """Convergence of the methods at one token budget."""

    out: pathlib.Path
    """Folder for table and picture; each run is a line of its runs.jsonl."""
    steps: int = 1200
    """Number of optimizer steps of every method."""
    methods: tuple[str, ...] = tuple(METHODS)
    """Methods to run."""
    learning_rates: tuple[float, ...] = (1e-3,)
    """Peak learning rates to try for each method; after the warm-up a cosine leads to a tenth of the peak."""
    warmup_fraction: float = 0.05
    """Fraction of the run in which the learning rate rises to its peak."""
    seeds: tuple[int, ...] = (0,)
    """Seeds of the parameters and the data. Several seeds show the spread."""
    workers: int = 8
    """Number of simulated workers."""
    global_batch: int = 16
    """Sequences of 128 tokens in a step of all workers together."""
    density_warmup_fraction: float = 0.1
    """Fraction of the run in which the density of scape and onebit falls from 1 to its final value."""
    revision: Literal[1, 2] = 2
    """Version of onebit's rule; 1 is that of the first release."""
    n_layers: int = 2
    """Number of decoder layers."""
    width: int = 64
    """Width of the residual stream. Heads have a width of 32, the feed-forward part has 2.75 times the width."""
    dtype: Literal["float32", "bfloat16"] = "float32"
    """Type of the model's activations."""
    own_text: bool = False
    """Give each worker its own kind of text: the sequences of a batch are sorted by their share of blanks."""
    source: str = "stdlib"
    """Text: the Python library's sources as bytes, or a folder that scape-gasloc prepare made, with its vocabulary."""
    bandwidth: str = "10mbit"
    """Rate of each worker's link, for the picture over time."""
    step_secs: float = 0.05
    """Time of a step without its exchange, for the picture over time."""


def vocabulary(source: str) -> int | None:
    """Number of token ids of a text; None to keep that of the configuration."""
    if source == "stdlib":
        return None
    train = pathlib.Path(source) / "train.tokens"
    return open_tokens(train, verify=False).vocab_size  # open_data verifies the file later


def configuration(settings: Settings, method: str, rate: float, seed: int) -> Config:
    """The demo configuration with this method, learning rate and seed, and the size and length of the bench."""
    optimizer = METHODS[method]
    if optimizer.name in ("scape", "onebit"):
        warmup = settings.density_warmup_fraction
        optimizer = dataclasses.replace(optimizer, density_warmup_fraction=warmup, revision=settings.revision)
    changes = {
        "run.steps": settings.steps, "run.seed": seed, "mesh.data": settings.workers,
        "mesh.platform": "auto", "mesh.workers_per_device": settings.workers,
        "model.n_layers": settings.n_layers, "model.width": settings.width, "model.n_heads": settings.width // 32,
        "model.n_kv_heads": max(1, settings.width // 64), "model.ff_width": settings.width * 11 // 4,
        "model.dtype": settings.dtype, "model.vocab_size": vocabulary(settings.source),
        "data.source": settings.source, "data.global_batch": settings.global_batch, "data.length": LENGTH,
        "schedule.learning_rate": rate, "schedule.end_learning_rate": rate / 10,
        "schedule.warmup_fraction": settings.warmup_fraction,
    }  # fmt: skip
    return dataclasses.replace(update(preset("demo"), changes), optimizer=optimizer)


def by_blanks(group: np.ndarray) -> np.ndarray:
    """Sorts the sequences of each batch by their share of spaces."""
    return np.stack([x[np.argsort((x == ord(" ")).mean(axis=1), kind="stable")] for x in group])


def batches(config: Config, text: Any, size: int = 1) -> Iterator[np.ndarray]:
    """The batches of a run, in groups of `size` steps."""
    shape = {"global_batch": config.data.global_batch, "length": LENGTH, "seed": config.run.seed}
    return loop.groups(
        text.train, config.run.steps, size, **shape, vocab_size=config.model.build().vocab_size
    )


def train(config: Config, own_text: bool = False) -> dict[str, Any]:
    """Trains, and returns losses, bytes and size of the state."""
    began, steps, workers = time.perf_counter(), config.run.steps, config.mesh.data
    prepare_for(config)
    model, text = config.model.build(), open_data(config)
    tx = make_optimizer(config, make_schedule(config.schedule, steps), AXIS)
    params = models.init_params(model, config.run.seed)
    size = models.num_params(model)
    sent = np.cumsum([tx.wire(params, num_workers=workers, step=i + 1).total_bytes for i in range(steps)])
    loss_fn = models.loss_fn(model)
    step = scape_jax.make_train_step(loss_fn, tx, mesh_of(config))
    state = step.init(params)
    of_worker = lambda x, spec: x.nbytes / (workers if AXIS in spec else 1)  # noqa: E731
    state_bytes = sum(jax.tree.leaves(jax.tree.map(of_worker, state, scape_jax.state_specs(state)))) / size
    groups = map(by_blanks, batches(config, text)) if own_text else batches(config, text)
    (params, _), losses = loop.train(loop.in_steps(step), (params, state), groups)
    ends = [*range(0, steps, -(-steps // CURVE)), steps]
    curve = [[b, float(losses[a:b].mean()), int(sent[b - 1])] for a, b in itertools.pairwise(ends)]
    return {
        "parameters": size,
        "validation_loss": loop.held_out_loss(loss_fn, params, text.validation, LENGTH),
        "train_loss": float(np.mean(losses[-max(1, steps // 20) :])),
        "bytes_per_step": tx.wire(params, num_workers=workers).total_bytes,
        "dense_bytes_per_step": tx.wire(params, num_workers=workers).dense_total_bytes,
        "state_bytes": state_bytes,
        "curve": curve,
        "secs": time.perf_counter() - began,
    }


def common_settings(settings: Settings) -> dict[str, Any]:
    """Settings that must be the same in all runs of a folder."""
    names = (
        "steps", "workers", "global_batch", "density_warmup_fraction", "n_layers", "width", "dtype", "own_text", "source",
    )  # fmt: skip
    # Runs from before this setting have its default, and do not name it.
    later = () if settings.warmup_fraction == Settings.warmup_fraction else ("warmup_fraction",)
    return {name: getattr(settings, name) for name in names + later}


def stored(out: pathlib.Path) -> list[dict[str, Any]]:
    """The runs in a folder that are up to date. The releases wrote a file for each."""
    of_releases = [_json.loads(path.read_text()) for path in out.glob("runs/*.json")]
    runs = [revisions.of_first_release(_methods(run["method"])) | run for run in of_releases]
    runs += journal.read(out / "runs.jsonl")
    return [run for run in runs if revisions.is_reusable(run, _methods(run["method"]), out)]


def _methods(method: str) -> set[str]:
    return {METHODS[method].name} if method in METHODS else set()


def all_runs(settings: Settings) -> dict[str, list[dict[str, Any]]]:
    """All runs with these settings by method, including those of earlier calls with other methods, rates and seeds."""
    runs = [run for run in stored(settings.out) if run["settings"] == common_settings(settings)]
    return {name: own for name in METHODS if (own := [run for run in runs if run["method"] == name])}


def run_all(settings: Settings, console: Console) -> None:
    """Trains each method with each learning rate and seed, unless the folder has the run."""
    done = {
        (run["seed"], run["method"], run["learning_rate"]): run["settings"] for run in stored(settings.out)
    }
    for seed, method, rate in itertools.product(settings.seeds, settings.methods, settings.learning_rates):
        name = f"{method}, learning rate {rate:g}, seed {seed}"
        if (before := done.get((seed, method, rate))) == common_settings(settings):
            continue
        if before:
            raise SystemExit(f"{name} was made with other settings, {before}. Give them, or another --out.")
        console.print(f"{name}: training ...")
        result = train(configuration(settings, method, rate, seed), settings.own_text)
        run = {"method": method, "learning_rate": rate, "seed": seed, "settings": common_settings(settings)}
        journal.add(settings.out / "runs.jsonl", run | result | revisions.stamp(_methods(method)))
        console.print(f"{name}: {result['validation_loss']:.3f} after {result['secs']:.0f} s")


def main(settings: Settings) -> None:
    """Trains what is missing, and writes table and picture."""
    unknown = sorted(set(settings.methods) - set(METHODS))
    if unknown:
        raise SystemExit(f"methods must be among {', '.join(METHODS)}; got {', '.join(unknown)}.")
    if settings.global_batch % settings.workers:
        raise SystemExit(
            f"global_batch must be a multiple of the workers, got {settings.global_batch} and {settings.workers}."
        )
    bits_per_sec = parse_bandwidth(settings.bandwidth)
    console = console_on()
    run_all(settings, console)
    best = {method: report.best(runs) for method, runs in all_runs(settings).items()}
    text = report.write(settings.out, best, settings, bits_per_sec, settings.global_batch * LENGTH)
    console.print(text, soft_wrap=True, highlight=False)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
