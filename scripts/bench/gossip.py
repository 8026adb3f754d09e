"""Compares GASLoC with its alternatives: the same model, data, tokens and inner AdamW, with other outer optimizers.

    JAX_PLATFORMS=cpu python scripts/bench/gossip.py --repeats 3 --out docs/results/gossip
    JAX_PLATFORMS=cpu python scripts/bench/gossip.py --steps 60 --points diloco:10 gasloc_1peer:10 --out runs/gossip

A point is METHOD:H, with H local steps between two exchanges. Every point trains a byte-level Llama of 0.1 M parameters on
the standard library's sources from the same seed. Worker n gets the n-th block of rows of each global batch, whatever the
method. Writes gossip.md (table), gossip.json and gossip.png. Each finished point is a line of runs.jsonl, so an interrupted
bench continues where it was, and more points or repeats can be added.
"""

import dataclasses
import functools
import pathlib
import platform
import sys
import time
from collections.abc import Callable
from typing import Any, Literal

import jax
import numpy as np
import optax
from jax import lax
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter

import gasloc_jax
from scape_gasloc import _json, models
from scape_gasloc.commands import _cli
from scape_gasloc.config import ScheduleConfig
from scape_gasloc.data import eval_batches
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.data.token_file import TokenFile, open_tokens
from scape_gasloc.evaluate import evaluate
from scape_gasloc.report import log_ticks
from scape_gasloc.report._terminal import console_on
from scape_gasloc.train._sharing import mesh_for
from scape_gasloc.train.mesh import make_mesh
from scape_gasloc.train.schedules import make_schedule
from scripts.bench._lib import journal, loop, revisions
from scripts.bench._lib.common import save

EVAL_ROWS = 32  # sequences of an evaluation batch


@dataclasses.dataclass(frozen=True, kw_only=True)
class Task:
    """Settings that all points of a bench or sweep share."""

    steps: int = 3000
    """Inner steps of every worker, a multiple of every H."""
    global_batch: int = 16
    """Sequences in an inner step of all workers together."""
    length: int = 128
    """Bytes of a sequence."""
    learning_rate: float = 3e-3
    """Peak learning rate of the inner AdamW; warm-up over 5 % of the steps, then a cosine."""
    end_fraction: float = 0.1
    """End of the cosine, as a fraction of the peak."""
    weight_decay: float = 0.1
    """Weight decay of the inner AdamW, which has b1 = 0.9, b2 = 0.95 and gradients clipped at norm 1."""
    n_layers: int = 2
    """Number of decoder layers."""
    width: int = 64
    """Width of the residual stream, a multiple of 32; heads are 32 wide, the feed-forward part 2.75 times the width."""
    evaluations: int = 10
    """Number of evaluations during training, each of the mean model at the next exchange."""
    eval_batches: int = 4
    """Batches of 32 sequences in such an evaluation."""
    final_batches: int = 12
    """Batches of 32 sequences in the last evaluation, which includes each worker."""
    seed: int = 0
    """Seed of the parameters, the data and the random graphs."""
    source: str = "stdlib"
    """stdlib, or a folder with train.tokens and validation.tokens with at most 257 different ids."""

    def check_fits(self, local_steps: int, workers: int) -> None:
        """Raises SystemExit if steps or batch cannot be divided."""
        if self.steps % local_steps or self.global_batch % workers:
            raise SystemExit(
                f"steps must be a multiple of H and global_batch one of the workers, got {self.steps} steps with "
                f"H = {local_steps}, {self.global_batch} sequences for {workers} workers. Change one of them."
            )

    def model(self) -> models.LlamaConfig:
        return models.LlamaConfig(
            vocab_size=257,
            max_length=self.length,
            n_layers=self.n_layers,
            width=self.width,
            n_heads=self.width // 32,
            n_kv_heads=max(1, self.width // 64),
            ff_width=self.width * 11 // 4,
            tied_head=True,
            dtype="float32",
            scan_unroll=self.n_layers,
        )

    def inner(self) -> optax.GradientTransformation:
        rate = ScheduleConfig(
            learning_rate=self.learning_rate,
            end_learning_rate=self.learning_rate * self.end_fraction,
            warmup_fraction=0.05,
        )
        adamw = optax.adamw(make_schedule(rate, self.steps), b2=0.95, weight_decay=self.weight_decay)
        return optax.chain(optax.clip_by_global_norm(1.0), adamw)

    def tokens(self, split: Literal["train", "validation"]) -> TokenFile:
        if self.source == "stdlib":
            return getattr(prepare_stdlib(), split)
        return open_tokens(pathlib.Path(self.source) / f"{split}.tokens")

    @functools.cached_property
    def _validation(self) -> TokenFile:
        return self.tokens("validation")

    def held_out_loss(self, params: Any, batches: int) -> float:
        # On one device, so that the sequences do not depend on the number of workers.
        held_out = eval_batches(self._validation, EVAL_ROWS, self.length, batches)
        params = jax.device_put(params, jax.devices()[0])
        result = evaluate(self.model(), params, held_out, make_mesh(1), "data")
        assert result is not None
        return result.loss


def train_point(
    task: Task,
    outer: gasloc_jax.OuterOptimizer,
    local_steps: int,
    workers: int,
    *,
    average_gradients: bool = False,
) -> dict[str, Any]:
    """Trains with one outer optimizer, and returns the results as plain JSON.

    With `average_gradients` the workers are one island, which averages its gradients in every step. This is plain
    data parallelism.
    """
    task.check_fits(local_steps, workers)
    mesh = mesh_for({"worker": 1, "data": workers} if average_gradients else {"worker": workers})
    start, config, inner = time.perf_counter(), task.model(), task.inner()
    if average_gradients:
        inner = optax.chain(optax.stateless(lambda grads, _: lax.pmean(grads, "data")), inner)
    round = gasloc_jax.make_round(gasloc_jax.make_local_step(models.loss_fn(config), inner), outer, mesh)
    params = models.init_params(config, task.seed)
    all_reduce_bytes = gasloc_jax.local_sgd().bytes_per_round(params, workers)
    step_bytes = all_reduce_bytes if average_gradients else round.wire_bytes(params) / local_steps
    state, loss = round.init(params), task.held_out_loss

    curve = [[0, loss(params, task.eval_batches), 0.0]]

    def after(done: int, state: gasloc_jax.RoundState) -> None:
        step = done * local_steps
        if step * task.evaluations // task.steps > curve[-1][0] * task.evaluations // task.steps:
            mean = loss(round.mean_params(state), task.eval_batches)
            curve.append([step, mean, float(round.consensus_distance(state))])

    shape = {"global_batch": task.global_batch, "length": task.length, "seed": task.seed}
    text = loop.groups(task.tokens("train"), task.steps, local_steps, **shape, vocab_size=config.vocab_size)
    state, _ = loop.train(loop.in_rounds(round), state, text, after=after)
    losses = [loss(round.worker_params(state, n), task.final_batches) for n in range(round.num_workers)]
    return {
        "loss": loss(round.mean_params(state), task.final_batches),
        "best_worker": min(losses),
        "worst_worker": max(losses),
        "consensus_distance": curve[-1][2],
        "bytes_per_step": step_bytes,
        "skipped": int(np.sum(jax.device_get(state.skipped))),
        "parameters": models.num_params(config),
        "secs": time.perf_counter() - start,
        "curve": curve,  # [step, loss of the mean model on fewer batches, consensus distance]
    }


# Method -> the outer optimizer; a seed chooses the random graphs.
METHODS: dict[str, Callable[[int], gasloc_jax.OuterOptimizer]] = {
    "ddp_adamw": lambda seed: gasloc_jax.gasloc(optax.sgd(1.0), axis_name="worker"),
    "dadam": lambda seed: gasloc_jax.dadam(gasloc_jax.random_pairs(seed), "worker"),
    "diloco": lambda seed: gasloc_jax.diloco(axis_name="worker"),
    "gasloc_1peer": lambda seed: gasloc_jax.gasloc(None, gasloc_jax.random_pairs(seed), "worker"),
    "gasloc_2peer": lambda seed: gasloc_jax.gasloc(None, gasloc_jax.random_ring(seed), "worker"),
    "local_dadam": lambda seed: gasloc_jax.local_dadam(gasloc_jax.random_pairs(seed), "worker"),
    "local_gossip": lambda seed: gasloc_jax.local_gossip(gasloc_jax.random_pairs(seed), "worker"),
    "noloco": lambda seed: gasloc_jax.noloco(topology=gasloc_jax.random_pairs(seed), axis_name="worker"),
    "diloco_int4": lambda seed: gasloc_jax.diloco(axis_name="worker", payload_dtype="int4"),
    "diloco_int2": lambda seed: gasloc_jax.diloco(axis_name="worker", payload_dtype="int2"),
    "diloco_int1": lambda seed: gasloc_jax.diloco(axis_name="worker", payload_dtype="int1"),
}
# DAdam, Local-DAdam and rounds of one step need rates of their own.
POINTS = ("ddp_adamw:1", "local_gossip:1") + tuple(
    f"{m}:{h}" for h in (10, 30) for m in list(METHODS)[2:] if m != "local_dadam"
)


@dataclasses.dataclass(frozen=True, kw_only=True)
class Settings(Task):
    """Outer optimizers at one token budget."""

    out: pathlib.Path
    """Folder for gossip.md, gossip.json and gossip.png."""
    points: tuple[str, ...] = POINTS
    """Points to run, as METHOD:H. The table also shows earlier results from the folder."""
    workers: int = 8
    """Number of workers, which share the devices at hand."""
    repeats: int = 1
    """Number of runs of each point, with the seeds seed, seed + 1, ..."""


def parse(point: str) -> tuple[str, int]:
    """Splits METHOD:H."""
    method, _, steps = point.partition(":")
    every_step = method in ("ddp_adamw", "dadam")  # these exchange in every step
    if method not in METHODS or not steps.isdecimal() or int(steps) < 1 or (every_step and steps != "1"):
        raise SystemExit(
            f"a point must be METHOD:H with a method among {', '.join(METHODS)} and H >= 1 (1 for ddp_adamw and "
            f"dadam), got {point!r}. For example gasloc_1peer:10."
        )
    return method, int(steps)


def finished(out: pathlib.Path, settings: dict[str, Any]) -> dict[str, Any]:
    """The results in a folder by point and seed, which must have the same settings."""
    runs = journal.read(out / "runs.jsonl")
    if (out / "gossip.json").exists():  # the releases wrote no journal
        result = _json.loads((out / "gossip.json").read_text())
        runs += [
            {
                "settings": result["settings"],
                "point": point,
                "seed": seed,
                "result": revisions.of_first_release(_methods(point)) | found,
            }
            for point, seeds in result["points"].items()
            for seed, found in seeds.items()
        ]
    points: dict[str, Any] = {}
    for run in sorted(runs, key=lambda run: parse(run["point"])[::-1]):
        other = [f"{k} was {v}, is {settings[k]}" for k, v in run["settings"].items() if v != settings[k]]
        if other:
            raise SystemExit(f"{out} holds points of another task: {'; '.join(other)}. Use another --out.")
        if revisions.is_reusable(run["result"], _methods(run["point"]), out / "gossip.json"):
            points.setdefault(run["point"], {})[str(run["seed"])] = run["result"]
    return points


def _methods(point: str) -> set[str]:
    name = parse(point)[0]
    if name.startswith("diloco_"):
        return revisions.of_rounds(*name.split("_"))
    return {{"ddp_adamw": "diloco", "dadam": "local_dadam"}.get(name, "gasloc" if "peer" in name else name)}


def table(settings: Settings, points: dict[str, Any]) -> str:
    """Shows the results as Markdown, as means over seeds."""
    first = next(iter(points.values()))
    lines = [
        f"{next(iter(first.values()))['parameters']:,} parameters, {settings.workers} workers, {settings.steps} inner "
        f"steps of {settings.global_batch * settings.length:,} bytes of text, inner AdamW with peak learning rate "
        f"{settings.learning_rate:g}. Losses in nats per byte on the same held-out text, means over seeds; what follows "
        f'"to" is the mean difference of runs with the same seed and its range. Python {platform.python_version()}, '
        f"JAX {jax.__version__}.\n",
        f"    python scripts/bench/gossip.py {' '.join(sys.argv[1:])}\n",
        "| method | H | seeds | mean model | to DiLoCo | best worker | worst worker | consensus | bytes per step |",
        "|---|---|---|---|---|---|---|---|---|",
    ]
    for point, runs in points.items():
        method, steps = parse(point)
        diloco = points.get(f"diloco:{steps}", {})
        gaps = np.array([r["loss"] - diloco[seed]["loss"] for seed, r in runs.items() if seed in diloco])
        names = [name for name in next(iter(runs.values())) if name not in ("curve", "commit", "revisions")]
        mean = {name: np.mean([r[name] for r in runs.values()]) for name in names}
        lines.append(
            f"| {method} | {steps} | {len(runs)} | {mean['loss']:.4f} | {_spread(gaps)} "
            f"| {mean['best_worker']:.4f} | {mean['worst_worker']:.4f} | {mean['consensus_distance']:.3f} "
            f"| {mean['bytes_per_step']:,.0f} |"
        )
    return "\n".join(lines) + "\n"


def _spread(values: np.ndarray) -> str:
    """Mean and range as text."""
    if not len(values):
        return ""
    spread = f" ({values.min():+.4f} .. {values.max():+.4f})" if len(values) > 1 else ""
    return f"{values.mean():+.4f}{spread}"


def picture(points: dict[str, Any]) -> Figure:
    """Draws the loss of the mean model over inner steps and over the bytes of a worker, for the first seed of each point."""
    drawing = Figure(figsize=(13, 5.6), layout="constrained")
    by_step, by_bytes = drawing.subplots(1, 2, sharey=True)
    dashes = {1: ":", 10: "-", 30: "--"}
    for point, runs in points.items():
        method, steps = parse(point)
        r = next(iter(runs.values()))
        style: dict[str, Any] = {"color": f"C{list(METHODS).index(method)}", "ls": dashes.get(steps, "-.")}
        at, loss, _ = np.array(r["curve"][1:]).T
        by_step.plot(at, loss, label=point, **style)
        by_bytes.plot(at * r["bytes_per_step"], loss, **style)
    for axes in (by_step, by_bytes):
        axes.grid(alpha=0.3)
    by_step.set(title="validation loss of the mean model", xlabel="inner step", ylabel="nats per byte")
    by_bytes.set(title="for bytes sent by a worker", xlabel="bytes", xscale="log")
    log_ticks(by_bytes.xaxis, EngFormatter(unit="B"))  # after set(), which replaces the ticks
    drawing.legend(loc="outside lower center", ncols=6)
    return drawing


def main(settings: Settings) -> None:
    """Trains the points that the folder lacks, and writes table and picture."""
    wanted = [parse(point) for point in settings.points]
    for _, steps in wanted:
        settings.check_fits(steps, settings.workers)
    if settings.workers < 2 or settings.repeats < 1:
        raise SystemExit(
            f"workers must be at least 2 and repeats at least 1, got {settings.workers} and {settings.repeats}. One worker "
            "meets nobody."
        )
    mesh_for({"worker": settings.workers})  # the devices of all points
    console = console_on()
    excluded = ("out", "points", "repeats")
    task_settings = {k: v for k, v in dataclasses.asdict(settings).items() if k not in excluded}
    points = finished(settings.out, task_settings)
    for seed in range(settings.seed, settings.seed + settings.repeats):
        for point, (method, steps) in zip(settings.points, wanted, strict=True):
            if str(seed) in points.get(point, {}):
                console.print(f"{point}, seed {seed}: done before")
                continue
            task = dataclasses.replace(settings, seed=seed)
            console.print(f"{point}, seed {seed}: compiling, then {settings.steps} steps ...")
            outer = METHODS[method](seed)
            result = train_point(
                task, outer, steps, settings.workers, average_gradients=method == "ddp_adamw"
            )
            result |= revisions.stamp(_methods(point))
            run = {"settings": task_settings, "point": point, "seed": seed, "result": result}
            journal.add(settings.out / "runs.jsonl", run)
            console.print(f"{point}, seed {seed}: {result['loss']:.4f}, {result['secs']:.0f} s")
    points = finished(settings.out, task_settings)
    save(settings.out / "gossip.json", {"settings": task_settings, "points": points}, indent=1)
    text = table(settings, points)
    (settings.out / "gossip.md").write_text(f"# Gossip\n\n{text}")
    picture(points).savefig(settings.out / "gossip.png", dpi=110)
    console.print(text, soft_wrap=True)


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
