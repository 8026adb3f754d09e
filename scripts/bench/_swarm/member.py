"""A member of swarm.py that trains in the swarm, and records when it computed and how many proposals it mixed."""

import time
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import gasloc_jax
from _scape_common.memory.heap import keep_heap
from scape_gasloc import models
from scripts.bench._swarm.task import B2, WARM_UP_STEPS, WEIGHT_DECAY, Member, Task

PORT = 7447


def local_step(task: Task, config: models.LlamaConfig) -> gasloc_jax.LocalStep:
    """straggler.py's step of AdamW."""
    warm_up = optax.linear_schedule(0.0, task.learning_rate, WARM_UP_STEPS)
    adamw = optax.adamw(warm_up, b2=B2, weight_decay=WEIGHT_DECAY)
    return gasloc_jax.make_local_step(
        models.loss_fn(config), optax.chain(optax.clip_by_global_norm(1.0), adamw)
    )


def language_model(member: Member) -> tuple[gasloc_jax.LocalStep, Any]:
    config = models.LlamaConfig(**member.options["model"])
    params = jax.tree.structure(models.abstract_params(config)).unflatten(member.weights().values())
    return local_step(member.task, config), params


def message(entries: int) -> tuple[gasloc_jax.LocalStep, Any]:
    """No model: a vector whose entries all move, each by another amount."""
    step = gasloc_jax.make_local_step(
        lambda params, batch: jnp.sum(params["w"] ** 2) * jnp.mean(batch["tokens"]), optax.sgd(1e-5)
    )
    return step, {"w": np.random.default_rng(0).standard_normal(entries, np.float32)}


def make_swarm(member: Member) -> gasloc_jax.Swarm:
    return gasloc_jax.Swarm(
        join=[] if member.join is None else [f"tcp/{member.join}:{PORT}"],
        listen=f"tcp/{member.address}:{PORT}",
        password=member.options["password"],
        name=f"member-{member.number}",
        slot=member.number,
        wait_for=member.wait_for,
        round_secs=member.task.round_secs,
        note=lambda text: print(f"{time.monotonic():.2f} {text}", flush=True),
        **member.options.get("swarm", {}),
    )


def main(member: Member) -> None:
    keep_heap()
    task, entries = member.task, member.options.get("entries")
    step, params = message(entries) if entries else language_model(member)
    outer = gasloc_jax.gasloc(None, gasloc_jax.random_pairs(task.seed), **member.options.get("outer", {}))
    with make_swarm(member) as swarm:
        run_round = gasloc_jax.make_round(step, outer, swarm)
        # The halves of an ordinary round compile the large programs before the member joins.
        state, ordinary = gasloc_jax.Round.init(run_round, params), gasloc_jax.Round
        state, _ = ordinary.local(run_round, state, {"tokens": member.batches(0)[None]}, task.local_steps)
        jax.block_until_ready(ordinary.exchange(run_round, state))
        state, wire_bytes = ordinary.init(run_round, params), run_round.wire_bytes(params)
        member.wait_for_start()
        state = run_round.join(state)
        while (number := swarm.round) < task.rounds:
            start = time.monotonic()
            state, metrics = run_round.local(
                state, {"tokens": member.batches(number)[None]}, task.local_steps
            )
            stepped = time.monotonic()
            state = jax.block_until_ready(run_round.catch_up(run_round.exchange(state)))
            row = {"round": swarm.round, "start": start, "stepped": stepped, "end": time.monotonic()}
            row |= {"steps": int(np.asarray(metrics["local_steps"])[0]), "kept": swarm.round == number + 1}
            row |= {name: len(getattr(swarm.last, name)) for name in ("on_time", "late", "missed")}
            row["seen"] = len(swarm.members())
            if entries:
                row |= {"wait_secs": swarm.last.wait_secs, "wire_bytes": wire_bytes}
            member.record(row, [] if entries else jax.device_get(jax.tree.leaves(state.params)))
        member.wait_for_end()


if __name__ == "__main__":
    main(Member.of_process())
