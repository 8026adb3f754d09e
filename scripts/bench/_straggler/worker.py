"""A worker of straggler.py, which answers a command by training, and says when it computed and when it waited.

It saves its parameters after each round, since the model is evaluated after the run and not during it.
"""

import json
import pathlib
import sys
import time
from typing import Any

import jax
import numpy as np
import optax

import gasloc_jax
from _scape_common.memory.heap import keep_heap
from scape_gasloc import models
from scape_gasloc.config import WORKER_AXIS
from scape_gasloc.config._outer_section import OuterConfig
from scape_gasloc.data._loader import make_loader
from scape_gasloc.data.corpus import prepare_stdlib
from scape_gasloc.distributed import join
from scape_gasloc.distributed._host_collectives import all_gather
from scape_gasloc.launch.workers import answer, commands
from scape_gasloc.train._adaptive_steps import ADAPT_EVERY, Pace
from scripts.bench._straggler.task import MODEL, Plan


def _make_round(plan: Plan, graph: gasloc_jax.Topology) -> gasloc_jax.Round:
    """Returns the round. Its AdamW has a constant rate after the warm-up, so that methods can be compared at any time."""
    adamw = optax.adamw(optax.linear_schedule(0.0, 3e-3, 100), b2=0.95, weight_decay=0.1)
    inner = optax.chain(optax.clip_by_global_norm(1.0), adamw)
    step = gasloc_jax.make_local_step(models.loss_fn(MODEL), inner)
    nesterov = optax.sgd(0.7, momentum=0.9, nesterov=True)
    outer = gasloc_jax.gasloc(nesterov, graph, WORKER_AXIS, payload_dtype=plan.payload)
    return gasloc_jax.make_round(step, outer, gasloc_jax.make_mesh(len(plan.links)))


def _read_text(plan: Plan, worker: int) -> np.ndarray:
    """Returns a worker's batches as (rounds, H, rows, length + 1)."""
    workers = len(plan.links)
    with make_loader(
        prepare_stdlib().train,
        global_batch=plan.rows * workers,
        length=MODEL.max_length,
        seed=plan.seed,
        num_workers=workers,
        process_index=worker,
        process_count=workers,
    ) as loader:
        batches = np.stack([next(loader)["tokens"] for _ in range(plan.rounds * plan.local_steps)])
    return batches.reshape(plan.rounds, plan.local_steps, plan.rows, -1)


def main(plan: Plan, folder: pathlib.Path) -> None:
    keep_heap()
    join()
    own, workers = jax.process_index(), len(plan.links)
    # On the complete graph, GASLoC is DiLoCo bit for bit.
    graph = gasloc_jax.complete() if plan.system == "diloco" else gasloc_jax.random_pairs(plan.seed)
    run_round, text = _make_round(plan, graph), _read_text(plan, own)
    settings = OuterConfig(name="gasloc", local_steps=plan.local_steps, adapt=plan.adapt)
    pace = Pace(settings, graph.build(workers), slice(own, own + 1))

    def take_round(state: Any, number: int, steps: list[int]) -> tuple[Any, dict[str, float]]:
        start = time.monotonic()  # all processes of a machine share this clock
        tokens = jax.make_array_from_process_local_data(run_round.batch_sharding, text[number][None])
        state, _ = jax.block_until_ready(run_round.local(state, {"tokens": tokens}, steps))
        time.sleep(max(0.0, start + steps[own] * plan.step_ms * 1e-3 - time.monotonic()))
        stepped = time.monotonic()
        state = jax.block_until_ready(run_round.exchange(state))
        return state, {"start": start, "stepped": stepped, "end": time.monotonic()}

    # Compile everything, and connect all pairs: the exchange of times for the choice of steps, then the rounds.
    all_gather(np.zeros((1, ADAPT_EVERY, 2), np.float32))
    state = run_round.init(params := models.init_params(MODEL, plan.seed))
    for _ in range(8):
        state, _ = take_round(state, 0, [1] * workers)
    state, rows = run_round.init(params), []
    answer()
    for _ in commands():
        for number in range(plan.rounds):
            state, times = take_round(state, number, steps := pace.steps_of_next_round())
            pace.add(number, steps, times["stepped"] - times["start"], times["end"] - times["stepped"])
            rows.append({"round": number + 1, "steps": steps[own], **times})
            leaves = [np.ravel(x.addressable_data(0)) for x in jax.tree.leaves(state.params)]
            np.save(folder / f"{own}.{number + 1}.npy", np.concatenate(leaves))
        answer(rows=rows)


if __name__ == "__main__":
    main(Plan(**json.loads(sys.argv[1])), pathlib.Path(sys.argv[2]))
