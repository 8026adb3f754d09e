"""One worker of straggler.py: trains in rounds by one method, and records when it computed and waited.

    {"prepare": METHOD}              -> {"bytes": sent by a worker in a round}
    {"rounds": n, "folder": path}    -> {"rounds": [[start, end of the steps, end of the exchange, number of steps]]}

The times are on the clock that all processes of a machine share. Every few rounds the parameters are saved in the folder, so
that the model is evaluated after the run, not during it.
"""

import dataclasses
import pathlib
import time
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax
import tyro

import gasloc_jax
from _scape_common.memory.heap import keep_heap
from scape_gasloc import models
from scape_gasloc.config import WORKER_AXIS
from scape_gasloc.config._outer_section import OuterConfig
from scape_gasloc.data import make_loader
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.distributed import join
from scape_gasloc.distributed._host_collectives import gathered
from scape_gasloc.launch.workers import answer, commands
from scape_gasloc.train._adaptive_steps import ADAPT_EVERY, Pace
from scripts.bench.gossip import Task as Model


@dataclasses.dataclass(frozen=True, kw_only=True)
class Task:
    """Settings that all methods and workers share."""

    local_steps: int = 30
    """H of every worker; with adapted steps the maximum."""
    rows: int = 4
    """Sequences of 128 bytes in a worker's step."""
    step_ms: float = 40.0
    """Minimum time of a local step; a faster worker sleeps. Processes that share a machine's cores take turns of uneven
    length. With this, all compute equally fast, as separate nodes would, and only the links differ."""
    learning_rate: float = 3e-3
    """Learning rate of the inner AdamW, constant after 100 steps of warm-up, so that methods can be compared at any time."""
    every: int = 5
    """Rounds between two evaluations."""
    seed: int = 0
    """Seed of the parameters, the data and the random pairs."""


def _gasloc(**options: Any) -> Callable[[int], gasloc_jax.OuterOptimizer]:
    return lambda seed: gasloc_jax.gasloc(None, gasloc_jax.random_pairs(seed), WORKER_AXIS, **options)


# Name -> the outer optimizer for a seed, and whether local steps adapt to measured times.
METHODS: dict[str, tuple[Callable[[int], gasloc_jax.OuterOptimizer], bool]] = {
    "diloco": (lambda seed: gasloc_jax.diloco(axis_name=WORKER_AXIS), False),
    "diloco_int8": (lambda seed: gasloc_jax.diloco(axis_name=WORKER_AXIS, payload_dtype=jnp.int8), False),
    "gasloc_1peer": (_gasloc(), False),
    "gasloc_1peer_adapt": (_gasloc(), True),
    "gasloc_1peer_int8": (_gasloc(payload_dtype=jnp.int8), False),
    "gasloc_1peer_int8_adapt": (_gasloc(payload_dtype=jnp.int8), True),
}


_MODEL = Model()
model = _MODEL.model


def local_step(learning_rate: float) -> gasloc_jax.LocalStep:
    """The model's step of AdamW."""
    warm_up = optax.linear_schedule(0.0, learning_rate, 100)
    inner = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(warm_up, b2=0.95, weight_decay=0.1))
    return gasloc_jax.make_local_step(models.loss_fn(model()), inner)


def held_out_loss(params: Any) -> float:
    """The model's loss on 192 sequences of the validation text."""
    return _MODEL.held_out_loss(params, 6)


class Trainer:
    """Everything that the runs of one method need."""

    def __init__(self, task: Task, method: str):
        make, adapt = METHODS[method]
        outer, workers = make(task.seed), jax.process_count()
        self.task, config = task, model()
        local = local_step(task.learning_rate)
        self.round = gasloc_jax.make_round(local, outer, gasloc_jax.make_mesh(workers))
        self.params = models.init_params(config, task.seed)
        settings = OuterConfig(name="gasloc", local_steps=task.local_steps, adapt=adapt)
        own = slice(jax.process_index(), jax.process_index() + 1)
        self.pace = Pace(settings, outer.pool(workers), own)
        self.loader = make_loader(
            prepare_stdlib().train,
            global_batch=task.rows * workers,
            length=config.max_length,
            seed=task.seed,
            num_workers=workers,
            process_index=jax.process_index(),
            process_count=workers,
        )
        self.read = self.batches()

    def batches(self) -> Any:
        """Reads H batches of this worker; with fewer steps the last ones are not used."""
        read = np.stack([next(self.loader)["tokens"] for _ in range(self.task.local_steps)])[None]
        return {"tokens": jax.make_array_from_process_local_data(self.round.batch_sharding, read)}

    def run_round(self, state: Any, counts: list[int]) -> tuple[Any, list[float]]:
        """Returns the new state, and the times of the start and the end of both halves."""
        start = time.monotonic()
        state, metrics = self.round.local(state, self.read, counts)
        self.read = self.batches()  # of the next round, while this one computes
        jax.block_until_ready((state, metrics))
        min_secs = counts[jax.process_index()] * self.task.step_ms * 1e-3
        time.sleep(max(0.0, start + min_secs - time.monotonic()))
        stepped = time.monotonic()
        state = jax.block_until_ready(self.round.exchange(state))
        return state, [start, stepped, time.monotonic()]

    def run(self, rounds: int, folder: pathlib.Path) -> list[list[float]]:
        """Trains; returns times and number of steps of each round."""
        state, rows = self.round.init(self.params), []
        for number in range(rounds):
            counts = self.pace.steps_of_next_round()
            state, times = self.run_round(state, counts)
            rows.append([*times, counts[jax.process_index()]])
            self.pace.add(number, counts, times[1] - times[0], times[2] - times[1])
            if (number + 1) % self.task.every == 0:
                params = jax.tree.map(lambda x: x.addressable_data(0)[0], state.params)
                leaves = jax.device_get(jax.tree.leaves(params))
                np.savez(folder / f"{number + 1}-{jax.process_index()}.npz", *leaves)
        return rows


def main(task: Task) -> None:
    """Answers commands until there are no more."""
    keep_heap()
    join()
    trainer: Trainer | None = None
    answer(parameters=models.num_params(model()), jax=jax.__version__)
    for command in commands():
        if "prepare" in command:
            if trainer is not None:
                trainer.loader.close()
            trainer = None  # frees the memory of the previous method
            trainer = Trainer(task, command["prepare"])
            state = trainer.round.init(trainer.params)
            # Compile everything, and connect all pairs: the exchange of times for the choice of steps, then the rounds.
            gathered(np.zeros((1, ADAPT_EVERY, 2), np.float32))
            for _ in range(8):
                state, _ = trainer.run_round(state, [1] * jax.process_count())
            answer(bytes=trainer.round.wire_bytes(trainer.params))
        else:
            assert trainer is not None
            answer(rounds=trainer.run(command["rounds"], pathlib.Path(command["folder"])))
    if trainer is not None:
        trainer.loader.close()


if __name__ == "__main__":
    main(tyro.cli(Task, description=__doc__))
