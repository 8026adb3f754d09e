"""Controls for Distributed Lion in plain optax, with other exchanges and betas.

    JAX_PLATFORMS=cpu python scripts/bench/lion.py --out runs/lion

Model, batches, schedule and validation text are those of scripts/bench/convergence.py. Every run is a line of runs.jsonl and
is not repeated; tables.json has the table.
"""

import dataclasses
import pathlib
from collections.abc import Callable, Iterator
from dataclasses import replace
from typing import Any

import jax
import jax.numpy as jnp
import optax

from scape_gasloc import models
from scape_gasloc.commands import _cli
from scape_gasloc.train import prepare_for
from scape_gasloc.train.optimizers import decay_mask
from scape_gasloc.train.preflight import open_data
from scape_gasloc.train.schedules import make_schedule
from scripts.bench import convergence
from scripts.bench._lib import loop
from scripts.bench._lib.study import Row, Study

# From the signs of all workers, (W, ...), to the step.
EXCHANGES: dict[str, Callable[[jax.Array], jax.Array]] = {
    "mean": lambda signs: signs.mean(0),
    "vote": lambda signs: jnp.sign(signs.sum(0)),
}


@dataclasses.dataclass(frozen=True)
class Run:
    """Workers with a Lion of their own; one worker is dense Lion."""

    workers: int = 8
    exchange: str = "vote"
    b1: float = 0.9
    b2: float = 0.99
    rate: float = 0.0015
    decay: float = 0.3
    steps: int = 1200
    seed: int = 0

    def _methods(self) -> set[str]:
        return {"distributed_lion"}


def train(run: Run) -> dict[str, Any]:
    """Returns the validation loss."""
    settings = convergence.Settings(pathlib.Path(), steps=run.steps)
    config = convergence.configuration(settings, "distributed_lion", run.rate, run.seed)
    prepare_for(config)
    model, text, length = config.model.build(), open_data(config), config.data.length
    loss_fn, params = models.loss_fn(model), models.init_params(model, run.seed)
    own = optax.chain(optax.clip_by_global_norm(1.0), optax.scale_by_lion(run.b1, run.b2))
    common = optax.chain(
        optax.add_decayed_weights(run.decay, decay_mask(config.optimizer)),
        optax.scale_by_learning_rate(make_schedule(config.schedule, run.steps)),
    )

    @jax.jit
    def step(state: Any, tokens: jax.Array) -> Any:
        params, of_each, of_all = state

        def vote(x: Any) -> Any:
            loss, grads = jax.value_and_grad(loss_fn)(params, {"tokens": x[0]})
            return loss, *own.update(grads, x[1])

        losses, signs, of_each = jax.lax.map(vote, (tokens.reshape(run.workers, -1, length + 1), of_each))
        updates, of_all = common.update(jax.tree.map(EXCHANGES[run.exchange], signs), of_all, params)
        return (optax.apply_updates(params, updates), of_each, of_all), losses.mean()

    states = jax.tree.map(lambda x: jnp.stack([x] * run.workers), own.init(params)), common.init(params)
    (params, *_), _ = loop.train(step, (params, *states), convergence.batches(config, text))
    return {"loss": loop.held_out_loss(loss_fn, params, text.validation, length)}


def controls(study: Study[Run], base: Run) -> Iterator[Row]:
    """Other exchanges with the published betas, and then other betas."""
    for run in (
        replace(base, workers=1),
        replace(base, exchange="mean", rate=0.003),
        replace(base, b1=0.95, b2=0.98),
        replace(base, b1=0.8, b2=0.95, rate=0.003),
        replace(base, b1=0.8, b2=0.95, rate=0.006),
        replace(base, b1=0.5, b2=0.9, rate=0.003),
    ):
        yield {
            "step": "dense Lion" if run.workers == 1 else f"{run.exchange} of the signs",
            "b1, b2": f"{run.b1}, {run.b2}",
            "learning rate": f"{run.rate:g}",
            "validation loss": f"{study.over_seeds(run).mean():.3f}",
        }


TABLES = {"controls": controls}


@dataclasses.dataclass(frozen=True)
class Settings:
    """Controls for Distributed Lion."""

    out: pathlib.Path
    """Folder for runs.jsonl and tables.json."""
    seeds: tuple[int, ...] = (0,)
    """Seeds of parameters and data."""


def main(settings: Settings) -> None:
    """Trains what the folder lacks, and writes the table."""
    Study(settings.out / "runs.jsonl", train, settings.seeds).write(TABLES, tuple(TABLES), Run())


if __name__ == "__main__":
    _cli.run(main, Settings, __doc__)
