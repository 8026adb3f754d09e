"""Trains in rounds as a swarm member, following the swarm's step count and reading data by slot.

All members shuffle alike, and slots 0, 1, 2, 3, 4, .. start at 0, 1/2, 1/4, 3/4, 1/8, .. of an epoch. So the number of
members need not be known in advance, and a member that takes over a slot continues from its position.
"""

import collections
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

import gasloc_jax
import scape_jax
from _scape_common.adapters.initial_params import place_host_array
from _scape_common.memory.heap import trim_heap
from _scape_common.typing import Batch, OptState, Params
from scape_gasloc._units import ESTIMATED, SHARE, amount
from scape_gasloc.checkpoint import Restored
from scape_gasloc.config import to_dict
from scape_gasloc.data._loader import BatchLoader
from scape_gasloc.swarm.status import as_record
from scape_gasloc.train._setup import Setup
from scape_gasloc.train.method import Sent
from scape_gasloc.train.rounds import Rounds, split

_OUTCOMES = ("on_time", "late", "missed", "limited")  # of proposals


def first_batch(slot: int, batches_per_epoch: int) -> int:
    """Returns a slot's first batch. The slot's bits, reversed behind the binary point, give the fraction of an epoch."""
    digits = f"{slot:b}"
    return batches_per_epoch * int(digits[::-1], 2) >> len(digits)


class MemberRounds(Rounds):
    """Implements `Method` for a member of a swarm."""

    _round: gasloc_jax.SwarmRound
    may_jump = True

    def __init__(self, setup: Setup):
        super().__init__(setup)
        self._swarm: gasloc_jax.Swarm = self._round.swarm
        tokenizer = setup.data.train.tokenizer_name
        self._swarm.terms["tokenizer"] = tokenizer
        self._swarm.about = {"model": to_dict(setup.config.model), "tokenizer": tokenizer}
        if not setup.config.checkpoint.parameters_from:  # A pretrained model may know longer inputs.
            self._swarm.about["length"] = setup.config.data.length
        self._is_clocked = True  # Its schedule follows the swarm's step, and not its own updates.
        self.in_flight = 0
        self._reported_bytes = 0
        self._outcomes: collections.Counter[str] = collections.Counter()
        self._read_slot = self._read_until = 0  # the slot and the step at which the loader stands
        # A model's origin -> the last step at which a peer's model replaced it.
        self._replaced: dict[str, int] = {}
        self._times: dict[str, Any] = {}  # of the latest round
        self.on_wait: Callable[[], Any] = lambda: None

    def describe(self, step: int) -> list[tuple[str, str]]:
        return super().describe(0)  # Its rounds are the swarm's, wherever it resumes.

    def _describe_message(self) -> list[tuple[str, str]]:
        size = amount(self._round_bytes)
        rows = [("swarm", f"these workers are one member, which sends {size} a round to the others")]
        if self._config.swarm.listen:
            rows.append(("", "and as much again for each member that joins here without listening itself"))
        return rows

    def begin(self, params: Params) -> tuple[Any, Any]:
        self._metrics.start()
        return split(gasloc_jax.Round.init(self._round, params))  # which does not join yet

    def enter(
        self, params: Params, opt_state: OptState, note: Callable[[str], Any], on_wait: Callable[[], Any]
    ) -> None:
        """Connects to the swarm with this state, and prints the member's name and address."""
        self.on_wait = on_wait
        self._swarm.note = lambda text: note(f"swarm: {text}")
        self._round.join(opt_state._replace(params=params))
        me = self._swarm.status
        if me is not None:
            where = self._swarm.listen or "".join(me.addresses)
            self._swarm.note(f"this is {me.name}, listening on {where}" if where else f"this is {me.name}")

    def leave(self) -> None:
        self._swarm.close()

    def steps_ahead(self, step: int) -> int:
        """Returns the steps up to the end of the swarm's round, which are fewer after a resume with other local steps."""
        length = self._outer.steps_per_round
        return min(super().steps_ahead(step), length - step % length)

    def _next_batches(self, loader: BatchLoader, count: int) -> list[dict[str, np.ndarray]]:
        """Reads `count` batches at this member's place in the data: its slot's first batch, plus the current step.

        The loader first moves if the slot has changed, or if the step has jumped because the member caught up.
        """
        # The move is relative, since the loader's position also includes skipped batches and earlier changes of the data.
        slot, epoch = self._swarm.slot, loader.batches_per_epoch
        to_new_slot = first_batch(slot, epoch) - first_batch(self._read_slot, epoch)
        distance = to_new_slot + self._step - self._read_until
        if distance:
            loader._move(distance)
        self._read_slot, self._read_until = slot, self._step + count
        return super()._next_batches(loader, count)

    def _run_round(
        self, state: gasloc_jax.RoundState, batch: Batch, counts: list[int]
    ) -> tuple[Any, dict[str, Any], list[int]]:
        """Takes the local steps and exchanges with the swarm. Returns the state, metrics and each worker's step count."""
        began = time.perf_counter()
        state, measured = self._round.local(state, batch, counts)
        stepped = time.perf_counter()
        self.on_wait()
        # The buffers of peers' messages fragment the heap, which would otherwise grow for dozens of rounds.
        trim_heap()
        state = self._round.exchange(state)
        trim_heap()
        local_secs, exchange_secs = stepped - began, time.perf_counter() - stepped
        self._times = {"local_secs": [local_secs], "exchange_secs": [exchange_secs]}
        self._times |= {SHARE: exchange_secs / (local_secs + exchange_secs), ESTIMATED: False}
        self._outcomes.update({kind: len(getattr(self._swarm.last, kind)) for kind in _OUTCOMES})
        return state, measured, [min(count, self._round.steps_allowed) for count in counts]

    def between_advances(self, params: Params, opt_state: OptState, step: int) -> tuple[Any, Any, int]:
        """Takes over the swarm's model if this member has fallen behind. Returns params, opt_state and the step to go on
        from.
        """
        self.on_wait()
        before = self._swarm.round
        origin = (self._swarm.lineage or {}).get("origin", "")
        state = self._round.catch_up(opt_state._replace(params=params))
        was_replaced = state.params is not params
        # `steps_to_keep` then keeps a checkpoint of the model that was given up.
        if was_replaced and step > 0:
            self._replaced[origin] = step
        step += (self._swarm.round - before) * self._outer.steps_per_round
        return *split(state), min(step, self._config.run.steps)

    def steps_to_keep(self, saved: Sequence[int]) -> list[int]:
        """Returns the last of the `saved` steps before each replacement, whose work no other checkpoint has."""
        return [max((x for x in saved if x <= step), default=0) for step in self._replaced.values()]

    def finish(self, params: Params, opt_state: OptState) -> tuple[Any, Any]:
        """Gives all workers the mean over the members."""
        self.on_wait()
        return split(self._round.finish(opt_state._replace(params=params)))

    def bytes_sent(self, step: int, steps: int) -> Sent:
        """Returns the bytes that this member sent since the last call, including models for joining members."""
        ordinary, me = super().bytes_sent(step, steps), self._swarm.status
        total = 0 if me is None else me.bytes_sent
        sent, self._reported_bytes = total - self._reported_bytes, total
        members = max(1, len(self._swarm.members()))
        dense = scape_jax.wire_bytes(self._params, num_workers=members, method="all_reduce")
        self._dense_bytes = dense.dense_total_bytes
        return Sent(sent, steps * self._dense_bytes, ordinary.line)

    def times(self) -> dict[str, Any]:
        members = self._swarm.members()
        return {
            **self._times,
            **{f"proposals_{kind}": self._outcomes[kind] for kind in _OUTCOMES},
            "swarm_size": len(members),
            "swarm": list(map(as_record, members)),
        }

    def get_state(self) -> dict[str, Any]:
        member = {"slot": self._swarm.slot, "lineage": self._swarm.lineage, "proposals": dict(self._outcomes)}
        return super().get_state() | member | {"read_slot": self._read_slot, "replaced": self._replaced}

    def set_state(self, state: Mapping[str, Any]) -> None:
        super().set_state(state)
        self._swarm.lineage = state.get("lineage")
        self._swarm.slot = state.get("slot", 0)
        self._replaced = dict(state.get("replaced", {}))
        self._read_slot = state.get("read_slot", self._swarm.slot)
        self._outcomes = collections.Counter(state.get("proposals", {}))

    def resume(self, saved: Restored) -> tuple[Any, Any]:
        """Returns a checkpoint's (params, opt_state), with the round number recomputed from its step and today's round
        length.
        """
        params, state = super().resume(saved)
        self._read_until = saved.step
        self._swarm.pretrained |= saved.step > 0  # in round 0 it would count as new
        rounds = np.full(self._workers, saved.step // self._outer.steps_per_round, np.int32)
        return params, state._replace(round=place_host_array(rounds, state.round.sharding))
