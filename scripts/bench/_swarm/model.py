"""The model of swarm.py: initial weights, text, the held-out loss, and undisturbed runs to compare with."""

import functools
from typing import Any

import jax
import numpy as np
from jax.flatten_util import ravel_pytree

import gasloc_jax
from scape_gasloc import models
from scape_gasloc.config import WORKER_AXIS
from scape_gasloc.data import make_loader
from scape_gasloc.data.corpus import prepare_stdlib
from scripts.bench._links.straggler_worker import held_out_loss, model
from scripts.bench._swarm.member import local_step
from scripts.bench._swarm.task import Task

WORKERS = 4
_corpus = functools.cache(prepare_stdlib)


@functools.cache
def _initial(seed: int) -> Any:
    return models.init_params(model(), seed)


def weights(seed: int) -> dict[str, Any]:
    """The initial parameters by their paths, in the order of the leaves."""
    leaves = jax.tree.leaves_with_path(_initial(seed))
    return {jax.tree_util.keystr(path, simple=True, separator="/"): np.asarray(x) for path, x in leaves}


def text(task: Task, member: int) -> np.ndarray:
    """A member's batches, int32 (rounds, H, rows, length + 1). A fifth member reads on where the first one ends."""
    steps = task.rounds * task.local_steps
    loader = make_loader(
        _corpus().train,
        global_batch=task.rows * WORKERS,
        length=model().max_length,
        seed=task.seed,
        num_workers=WORKERS,
        start_step=member // WORKERS * steps,
        process_index=member % WORKERS,
        process_count=WORKERS,
        num_threads=0,
    )
    read = np.stack([next(loader)["tokens"] for _ in range(steps)])
    loader.close()
    return read.reshape(task.rounds, task.local_steps, task.rows, -1)


def loss(vector: Any) -> float:
    """The loss on straggler.py's held-out text, for all parameters as one vector."""
    return held_out_loss(ravel_pytree(_initial(0))[1](vector))


def undisturbed(task: Task, workers: int, every: int) -> list[dict[str, Any]]:
    """Trains by GASLoC in one process, without links or pauses; returns the loss of the mean model every few rounds."""
    outer = gasloc_jax.gasloc(None, gasloc_jax.random_pairs(task.seed), WORKER_AXIS)
    run_round = gasloc_jax.make_round(local_step(task, model()), outer, workers)
    state, curve = run_round.init(_initial(task.seed)), []
    for done, batches in enumerate(np.stack([text(task, n) for n in range(workers)], 1), 1):
        state, _ = run_round(state, {"tokens": batches}, task.local_steps)
        if done % every == 0 or done == task.rounds:
            mean = ravel_pytree(run_round.mean_params(state))[0]
            curve.append({"round": done, "steps": done * workers * task.local_steps, "loss": loss(mean)})
    return curve
