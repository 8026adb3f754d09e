"""A member that trains in a swarm or in a group of processes, and records when it computed and when it waited."""

import os
import time
from typing import Any

import jax
import numpy as np

import gasloc_jax
from _scape_common.memory.heap import keep_heap
from scape_gasloc import models
from scape_gasloc.config._outer_section import OuterConfig
from scape_gasloc.config._swarm_section import PASSWORD_VARIABLE
from scape_gasloc.distributed import join
from scape_gasloc.distributed._host_collectives import all_gather
from scape_gasloc.launch._network_namespaces import address
from scape_gasloc.train._adaptive_steps import ADAPT_EVERY, Pace
from scripts.bench._swarm import model
from scripts.bench._swarm.task import Member

_PORT = 7447


def _make_swarm(member: Member) -> gasloc_jax.Swarm:
    plan, number = member.plan, member.number
    synchronous: dict[str, Any] = {"wait_secs": 600.0} if plan.waits else {}
    return gasloc_jax.Swarm(
        join=[] if member.joins_through == number else [f"tcp/{address(member.joins_through)}:{_PORT}"],
        listen=f"tcp/{address(number)}:{_PORT}",
        password=os.environ[PASSWORD_VARIABLE],
        name=f"member-{number}",
        slot=number,
        wait_for=len(plan.links) if number < len(plan.links) else 1,
        round_secs=plan.round_secs,
        adapt=plan.adapt,
        **synchronous,
    )


def train_in_swarm(member: Member) -> None:
    plan, params = member.plan, models.init_params(model.MODEL, member.plan.seed)
    text = model.text(plan, member.number)
    with _make_swarm(member) as swarm:
        run_round, ordinary = model.make_round(plan, swarm), gasloc_jax.Round
        # The halves of an ordinary round compile the large programs before the member joins.
        state, _ = ordinary.local(
            run_round, ordinary.init(run_round, params), {"tokens": text[:1]}, plan.local_steps
        )
        jax.block_until_ready(ordinary.exchange(run_round, state))
        state = ordinary.init(run_round, params)
        member.wait_for_start()
        state = run_round.join(state)
        while (number := swarm.round) < plan.rounds:
            start = time.monotonic()
            state, metrics = run_round.local(state, {"tokens": text[number][None]}, plan.local_steps)
            stepped = time.monotonic()
            state = jax.block_until_ready(run_round.catch_up(run_round.exchange(state)))
            row = {"round": swarm.round, "start": start, "stepped": stepped, "end": time.monotonic()}
            row |= {"steps": int(np.asarray(metrics["local_steps"])[0]), "kept": swarm.round == number + 1}
            member.record(
                row | {x: len(getattr(swarm.last, x)) for x in ("on_time", "late", "missed")}, state.params
            )
        member.wait_for_end()


def train_in_group(member: Member) -> None:
    join()
    plan, own, text = member.plan, member.number, model.text(member.plan, member.number)
    run_round = model.make_round(plan, gasloc_jax.make_mesh(plan.members))
    settings = OuterConfig(name="gasloc", local_steps=plan.local_steps, adapt=plan.adapt)
    pace = Pace(settings, model.graph_of(plan).build(plan.members), slice(own, own + 1))

    def take_round(state: Any, number: int, steps: list[int]) -> tuple[Any, dict[str, float]]:
        start = time.monotonic()
        tokens = jax.make_array_from_process_local_data(run_round.batch_sharding, text[number][None])
        state, _ = jax.block_until_ready(run_round.local(state, {"tokens": tokens}, steps))
        time.sleep(max(0.0, start + steps[own] * plan.step_ms * 1e-3 - time.monotonic()))
        stepped = time.monotonic()
        state = jax.block_until_ready(run_round.exchange(state))
        return state, {"start": start, "stepped": stepped, "end": time.monotonic()}

    # Compile everything, and connect all pairs: the exchange of times for the choice of steps, then the rounds.
    all_gather(np.zeros((1, ADAPT_EVERY, 2), np.float32))
    state = run_round.init(params := models.init_params(model.MODEL, plan.seed))
    for _ in range(8):
        state, _ = take_round(state, 0, [1] * plan.members)
    state = run_round.init(params)
    member.wait_for_start()
    for number in range(plan.rounds):
        state, times = take_round(state, number, steps := pace.steps_of_next_round())
        pace.add(number, steps, times["stepped"] - times["start"], times["end"] - times["stepped"])
        member.record({"round": number + 1, "steps": steps[own], **times}, state.params)
    member.wait_for_end()


if __name__ == "__main__":
    keep_heap()
    this_member = Member.of_process()
    (train_in_swarm if this_member.plan.system == "swarm" else train_in_group)(this_member)
