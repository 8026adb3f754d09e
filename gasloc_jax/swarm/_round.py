"""Rounds of a member of a swarm: the two halves of an ordinary round, with the swarm's exchange between them.

    local steps    y_i for each of the member's workers
    the swarm      their mean is offered, and the peers' pull is added to every y_i
    the exchange   the member's own, which ends with the outer step
    late pulls     are added to the result

The outer step is linear in the proposals, so a member of one worker takes GASLoC's step. Late pulls go past the outer
momentum, through which a delayed feedback would let the members swing apart, and are damped by `late_gain`.
"""

import functools
import hashlib
import math
import time
from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.mesh.replica import Replica
from _scape_common.mesh.shared_mesh import Workers
from gasloc_jax._gossip.graphs import Graph
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._round.inputs import check_batches, steps_of_workers
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import RoundState, WorkerRound
from gasloc_jax.swarm._arrivals import Arrival
from gasloc_jax.swarm._codec import Codec, Offer
from gasloc_jax.swarm._drift import Drift, rise_of
from gasloc_jax.swarm._member import Member
from gasloc_jax.swarm._presence import Presence
from gasloc_jax.swarm._swarm import Swarm
from gasloc_jax.swarm._terms import check_fits, terms_of
from gasloc_jax.swarm._transfers import Form, Parcel
from gasloc_jax.swarm._whole import Whole, like_mean

_LARGE = 64  # members


class SwarmRound(Round):
    """A `Round` whose workers are one member of a swarm; `make_round` makes it of a `Swarm`.

    Its state is that of an ordinary round, so a checkpoint passes both ways. What narrow or sparse messages still owe is
    not part of it. `mean_params` and its like read this member alone.

    Attributes:
      swarm: its membership.
      steps_allowed: the most local steps that the last round had time for.
    """

    def __init__(
        self, worker: WorkerRound, mesh: Workers, axis_name: str, replica: Replica | None, swarm: Swarm
    ):
        check_fits(worker)
        super().__init__(worker, mesh, axis_name, replica)
        self.swarm, self._whole, self._fragments = swarm, Whole(self.mesh), worker.fragments.count
        self._outer: OuterOptimizer = worker.outer
        self._pool = functools.cache(self._outer.pool)
        self.steps_allowed, self._has_met = 0, False
        self._codec: Any = None
        self._joined: Member | None = None
        self._residuals: dict[int, Any] = {}  # by fragment
        self._offers: dict[int, Any] = {}  # `Offer.own` of the rounds whose peers may still come

    # Coming and going ---------------------------------------------------------------------------------------------

    def init(self, params: Any) -> RoundState:
        """`Round.init`, and then `join`."""
        return self.join(super().init(params))

    def join(self, state: RoundState) -> RoundState:
        """Enters the swarm with a state, such as a restored one, and returns it.

        If the swarm is ahead or has another model, the member takes that after its first round, which compiles.

        Raises:
          ValueError: the swarm trains something else; the message names what differs.
          OSError: the member cannot listen, or has not trained yet and finds nobody.
        """
        self._own_state.check(state)
        # The program of `_hand_over`, which then need not be compiled between two rounds.
        swarm, ((params, _, _), round) = self.swarm, self._whole.mean((_learned(state), state.round))
        swarm.close()
        swarm.round, self._residuals, self._offers, self._has_met = int(round), {}, {}, False
        self._codec = Codec(like_mean(state.params), self._outer.mixer.payload, self.worker.fragments)

        def enter() -> int:
            origin = hashlib.blake2b(digest_size=8)
            for leaf in jax.tree.leaves(params):
                origin.update(np.ascontiguousarray(leaf).reshape(-1).view(np.uint8).data)
            terms = swarm.terms | terms_of(self.worker, like_mean(_learned(state)), swarm.max_age)
            needs = [self._codec.messages_for_all] * self._fragments
            lineage = (swarm.round and swarm.lineage) or {"origin": origin.hexdigest(), "work": 0}
            swarm._presence = Presence(swarm, terms, lineage["origin"], lineage["work"])
            self._joined = Member(swarm, swarm._presence, self._codec.form, needs)
            return swarm._presence.me.slot

        swarm.slot = self._whole.decided(enter)
        return state

    def catch_up(self, state: RoundState) -> RoundState:
        """Takes parameters and outer state from another member if this one has to give way; `swarm.round` then jumps.

        That is so after joining, after a stop, and after a round that did harm. The inner optimizer keeps its own state.

        Raises:
          ValueError: this member's rounds have done harm three times within a short while.
        """
        self._check_half(state, after_first=False)
        leaves, treedef = jax.tree.flatten(like_mean(_learned(state)))
        taken: list[Any] = []

        def fetch() -> tuple[int, bool] | None:
            if (found := self._member.catch_up(Form.of(leaves))) is None:
                return None
            parcel, round = found
            if parcel is not None:
                taken.extend(parcel.arrays)
                self._residuals = {}
            return round, parcel is not None

        if (jump := self._whole.decided(fetch)) is None:
            return state
        self.swarm.round, has_model = jump
        state = state._replace(round=self._whole.replaced(state.round, np.int32(self.swarm.round)))
        if not has_model:
            return state
        new = treedef.unflatten(taken) if self._whole.is_first else None
        params, anchor, chain = self._whole.replaced(_learned(state), new)
        return state._replace(params=params, anchor=anchor, outer=state.outer._replace(outer=chain))

    def finish(self, state: RoundState) -> RoundState:
        """Ends this member's training: all its workers get the mean of the members that end within a few rounds.

        Communicates the parameters in float32 with each of them.
        """
        self._check_half(state, after_first=False)
        leaves, treedef = jax.tree.flatten(self._hand_over(state, keep=True))
        mean = None
        if self._whole.is_first:
            found = self._member.finish(self.swarm.round, Parcel(leaves, self.swarm.round), Form.of(leaves))
            same = zip(*(parcel.arrays for parcel in found), strict=True)
            mean = treedef.unflatten([sum(arrays) / np.float32(len(arrays)) for arrays in same])
            del found, same
        return state._replace(params=self._whole.replaced(state.params, mean))

    # Rounds -------------------------------------------------------------------------------------------------------

    def __call__(
        self, state: RoundState, batches: Any, local_steps: int | Sequence[int]
    ) -> tuple[RoundState, dict[str, Any]]:
        """`local`, `exchange` and `catch_up`. The metric local_steps tells how many of these steps were taken."""
        state, metrics = self.local(state, batches, local_steps)
        return self.catch_up(self.exchange(state)), metrics

    def local(
        self, state: RoundState, batches: Any, local_steps: int | Sequence[int]
    ) -> tuple[RoundState, dict[str, Any]]:
        """Asks the peers for their proposals, and takes as many of the local steps as there is time for."""
        self._check_half(state, after_first=False)
        held = check_batches(batches, self.num_workers, self.island_size)
        wanted = steps_of_workers(local_steps, num_workers=self.num_workers, held=held, delay=0, wanted=None)
        swarm, most = self.swarm, max(wanted)

        def begin() -> tuple[int, int]:
            return self._member.begin(swarm.round, most, self._graph), self._member.here.me.slot

        steps, swarm.slot = self._whole.decided(begin)
        self.steps_allowed, began = steps, time.perf_counter()
        state, metrics = jax.block_until_ready(super().local(state, batches, [min(n, steps) for n in wanted]))
        secs = time.perf_counter() - began
        loss = float(np.mean(metrics["loss"].addressable_data(0))) if "loss" in metrics else math.nan
        moved, size, shrunk = self._whole.drift(state.anchor, state.params)
        drift = Drift(moved, size, shrunk, steps, loss if math.isfinite(loss) else None)
        if "loss" in metrics and self._whole.decided(lambda: self._member.needs_test(drift)):
            drift = drift._replace(rise=self._rise(state, batches))
        if self._whole.is_first:
            self._member.stepped(drift, secs)
        return state, metrics

    def _rise(self, state: RoundState, batches: Any) -> float:
        """`Drift.rise`, by two forward passes. Few members ever need their program."""
        if "first loss" not in self._programs:
            self._programs["first loss"] = self._build.first_loss(state)
        batches, _ = self._checked(batches, 1)
        losses = (self._programs["first loss"](x, state.inner, batches) for x in (state.anchor, state.params))
        return rise_of(*(float(self._whole.mean(loss)) for loss in losses))

    def exchange(self, state: RoundState) -> RoundState:
        """Offers the proposal, waits for the peers within their deadlines, and takes the outer step."""
        self._check_half(state, after_first=True)
        whole, pulls = self._whole, {}
        # Whatever is as large as the model is popped where it is used, which frees it for what comes next.
        means = [whole.mean((state.params, state.anchor if self._codec.needs_anchor else None))]

        def meet() -> tuple[list[str], bool]:
            pulls.update(self._pulls(self._offer(*means.pop())))
            return list(pulls), self._member.here.shelf.is_asked_for("state", "params")

        kinds, is_asked = whole.decided(meet)
        if "now" in kinds:
            state = state._replace(params=whole.added(state.params, pulls.pop("now", None)))
        state = jax.block_until_ready(super().exchange(state))
        if "late" in kinds:
            anchor = None if state.anchor is None else whole.added(state.anchor, pulls.get("late"))
            state = state._replace(params=whole.added(state.params, pulls.get("late")), anchor=anchor)
        self.swarm.round += 1
        if is_asked:
            self._hand_over(state)
        return state

    def _bytes_of(self, params: Any) -> int:
        """Of a round in a swarm that is large enough for all neighbours; with the complete graph, to each member."""
        pool, like = self._pool(_LARGE), jax.eval_shape(lambda tree: tree, params)
        form = Codec(like, self._outer.mixer.payload, self.worker.fragments).form
        return form.size * (1 if pool.all_reduce else int(pool.graphs[0].sends().max()))

    # The first process --------------------------------------------------------------------------------------------

    @property
    def _member(self) -> Member:
        if self.swarm._presence is None or self._joined is None:
            raise ValueError(
                "a round in a swarm must have joined it, got one that has not, or has left. Call init(params), or "
                "join(state) for a restored state."
            )
        return self._joined

    def _graph(self, members: int) -> Graph:
        pool, round = self._pool(members), self.swarm.round
        return pool.graph(round // self._fragments if pool.in_turn else round)

    def _offer(self, proposal: Any, anchor: Any) -> Offer:
        codec, round = self._codec, self.swarm.round
        fragment = round % self._fragments
        residual = self._residuals.pop(fragment) if fragment in self._residuals else codec.first_residual()
        offer = codec.offer(proposal, anchor, residual, np.int32(fragment), self._member.is_listened_to)
        self._residuals[fragment], self._offers[round] = offer.residual, offer.own
        return jax.block_until_ready(offer)

    def _pulls(self, offer: Offer) -> dict[str, Any]:
        """What is added before the outer step, "now", and after it, "late"; an entry is missing if nothing is."""
        codec, member, round = self._codec, self._member, self.swarm.round
        fragment, is_first, self._has_met = round % self._fragments, not self._has_met, True
        message = jax.device_get(jax.tree.leaves(offer.message))
        arrivals = member.meet(message, lambda x: codec.distance(self._offers[x.round], x.arrays))
        on_time = [x for x in arrivals if x.parcel.round == round and member.offers]
        pulls = {}
        if on_time or offer.shift is not None:
            # Who has not come is left out of the mean.
            present = 1.0 - member.peers_weight + sum(x.weight for x in on_time)
            messages = [x.parcel.arrays for x in on_time]
            weights = [x.share * x.weight / present for x in on_time]
            pulls["now"] = codec.pull(offer.own, offer.shift, messages, weights, fragment)
        elif is_first:  # a pull of nothing, which compiles before anybody waits for this member
            codec.distance(offer.own, message)
            pulls["now"] = codec.pull(offer.own, None, [message], [0.0], fragment)
        if late := [self._late_pull(x) for x in arrivals if x.parcel.round < round or not member.offers]:
            pulls["late"] = jax.tree.map(lambda *same: functools.reduce(jnp.add, same), *late)
        self._offers = {number: self._offers[number] for number in member.rounds_expected()}
        return jax.block_until_ready(pulls)

    def _late_pull(self, arrival: Arrival) -> Any:
        round = arrival.parcel.round
        # A guest takes the proposal over.
        gain = 1.0 if arrival.weight == 1 else late_gain(self.swarm.round - round, self._member.peers_weight)
        message, weight = arrival.parcel.arrays, gain * arrival.share * arrival.weight
        return self._codec.pull(self._offers[round], None, [message], [weight], round % self._fragments)

    def _hand_over(self, state: RoundState, keep: bool = False) -> Any:
        """Answers those who ask for the model: members that join, and onlookers. Returns the parameters."""
        learned, round = jax.device_get(self._whole.mean((_learned(state), state.round)))
        if self._whole.is_first:
            parcels = {"state": learned, "params": learned[0]}
            self._member.here.shelf.put(
                keep, **{k: Parcel(jax.tree.leaves(x), int(round)) for k, x in parcels.items()}
            )
        return learned[0]


def late_gain(age: int, peers_weight: float) -> float:
    """The share of its weight with which a proposal counts `age` rounds late.

    Disagreement follows d(t + 1) = d(t) - g l d(t - age), with l <= 2 peers_weight of the graph. That is stable
    for g l < 2 sin(pi / (4 age + 2)). The gain stays a tenth below that.
    """
    return 0.9 * 2 * math.sin(math.pi / (4 * age + 2)) / max(1.0, 2 * peers_weight)


def _learned(state: RoundState) -> tuple[Any, Any, Any]:
    """What a member that joins takes over."""
    return state.params, state.anchor, state.outer.outer
