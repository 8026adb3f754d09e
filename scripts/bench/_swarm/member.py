"""A member of swarm.py that trains in the swarm, and records when it computed and how many proposals it mixed."""

import time

import jax
import numpy as np

import gasloc_jax
from pallas_kernels.workers._memory.heap import keep_heap
from scape_gasloc import models
from scripts.bench._links.straggler_worker import local_step, model
from scripts.bench._swarm.task import Member

PORT = 7447


def make_swarm(member: Member) -> gasloc_jax.Swarm:
    return gasloc_jax.Swarm(
        join=[] if member.join is None else [f"tcp/{member.join}:{PORT}"],
        listen=f"tcp/{member.address}:{PORT}",
        password=member.password,
        name=f"member-{member.number}",
        slot=member.number,
        wait_for=member.wait_for,
        round_secs=member.task.round_secs,
        note=lambda text: print(f"{time.monotonic():.2f} {text}", flush=True),
    )


def main(member: Member) -> None:
    keep_heap()
    task = member.task
    step, params = local_step(task.learning_rate), models.init_params(model(), task.seed)
    outer = gasloc_jax.gasloc(None, gasloc_jax.random_pairs(task.seed))
    with make_swarm(member) as swarm:
        run_round = gasloc_jax.make_round(step, outer, swarm)
        # The halves of an ordinary round compile the large programs before the member joins.
        state, ordinary = gasloc_jax.Round.init(run_round, params), gasloc_jax.Round
        state, _ = ordinary.local(run_round, state, {"tokens": member.batches(0)[None]}, task.local_steps)
        jax.block_until_ready(ordinary.exchange(run_round, state))
        state = ordinary.init(run_round, params)
        member.wait_for_start()
        state = run_round.join(state)
        while (number := swarm.round) < task.rounds:
            start = time.monotonic()
            batches = {"tokens": member.batches(number)[None]}
            state, metrics = run_round.local(state, batches, task.local_steps)
            stepped = time.monotonic()
            state = jax.block_until_ready(run_round.catch_up(run_round.exchange(state)))
            row = {"round": swarm.round, "start": start, "stepped": stepped, "end": time.monotonic()}
            row |= {"steps": int(np.asarray(metrics["local_steps"])[0]), "kept": swarm.round == number + 1}
            row |= {name: len(getattr(swarm.last, name)) for name in ("on_time", "late", "missed")}
            member.record(row, jax.device_get(jax.tree.leaves(state.params)))
        member.wait_for_end()


if __name__ == "__main__":
    main(Member.of_process())
