"""Runs a swarm member's rounds, which put the exchange with other members between an ordinary round's two halves.

    local steps    y_i for each of the member's workers
    the swarm      their mean is offered, and the peers' pull is added to every y_i
    the exchange   the member's own, which ends with the outer step
    late pulls     are added to the result

A proposal is that mean, and a pull is the weighted sum of the peers' proposals' differences from it.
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
from _scape_common.typing import Batch, Params
from gasloc_jax._gossip.graphs import Graph
from gasloc_jax._outer.base import OuterOptimizer, stability_of
from gasloc_jax._round.inputs import check_batches, resolve_local_steps
from gasloc_jax._round.payload_check import PayloadCheck
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import RoundState, WorkerRound
from gasloc_jax.swarm._arrivals import Arrival
from gasloc_jax.swarm._codec import Offer
from gasloc_jax.swarm._compatibility import check_round_supported, shared_settings
from gasloc_jax.swarm._frozen import candidate_weights, frozen_checksums
from gasloc_jax.swarm._leader import Leader, mean_structs
from gasloc_jax.swarm._member import Member
from gasloc_jax.swarm._membership import Membership
from gasloc_jax.swarm._modulo_codec import make_codec
from gasloc_jax.swarm._outliers import Drift, relative_increase
from gasloc_jax.swarm._status import PENDING
from gasloc_jax.swarm._swarm import Swarm
from gasloc_jax.swarm._transfers import Message, MessageSpec

_LARGE = 64  # members


class SwarmRound(Round):
    """Runs rounds whose workers form one member of a swarm. `make_round` creates it from a `Swarm`.

    Its state is that of an ordinary round, so checkpoints are interchangeable. The error feedback residuals of quantized or
    sparse messages are not part of it. `mean_params` and similar methods read only this member.

    Attributes:
      swarm: its membership.
      steps_allowed: the most local steps that the last round had time for.
    """

    def __init__(
        self, worker: WorkerRound, mesh: Workers, axis_name: str, replica: Replica | None, swarm: Swarm
    ):
        check_round_supported(worker)
        super().__init__(worker, mesh, axis_name, replica)
        self.swarm, self._leader, self._fragments = swarm, Leader(self.mesh), worker.fragments.count
        self._outer: OuterOptimizer = worker.outer
        self._pool = functools.cache(self._outer.pool)
        self._stability = stability_of(self._outer)
        self._payload_check = PayloadCheck(worker, self.num_workers, in_swarm=True)
        self.steps_allowed, self._has_met, self._frozen = 0, False, ""
        self._codec: Any = None
        self._joined: Member | None = None
        self._residuals: dict[int, Any] = {}  # by fragment
        self._own_by_round: dict[int, Any] = {}  # `Offer.own` of the rounds whose peers may still come

    def init(self, params: Params) -> RoundState:
        """Initializes the state like `Round.init`, and then joins the swarm."""
        return self.join(super().init(params))

    def join(self, state: RoundState) -> RoundState:
        """Enters the swarm with a state, such as a restored one, and returns it.

        If the swarm is ahead or has another model, the member takes that after its first round, which compiles. That
        round also shows which weights are frozen, and raises ValueError if they are not the swarm's.

        Raises:
          ValueError: the swarm trains something else; the message names what differs.
          OSError: the member cannot listen, or has not trained yet and finds nobody.
        """
        self._state_checker.check(state)
        # Only `params` is needed, but averaging the whole state compiles the program that `_publish_model` uses later.
        (params, _, _), round = self._leader.mean((_transferable_state(state), state.round))
        swarm = self.swarm
        swarm.close()
        swarm.round = int(round)
        self._residuals, self._own_by_round, self._has_met = {}, {}, False
        self._codec = make_codec(mean_structs(state.params), self._outer.mixer.payload, self.worker.fragments)
        self._frozen = PENDING if candidate_weights(state.inner) else ""

        def enter() -> int:
            """Connects the leading process to the swarm, and returns this member's slot."""
            self._check_stability(swarm.wait_for)
            origin = hashlib.blake2b(digest_size=8)
            for leaf in jax.tree.leaves(params):
                origin.update(np.ascontiguousarray(leaf).reshape(-1).view(np.uint8).data)
            shapes = mean_structs(_transferable_state(state))
            terms = swarm.terms | shared_settings(self.worker, shapes, swarm.max_age)
            needs = [self._codec.messages_per_fragment] * self._fragments
            # A resumed member keeps its origin and work. A new model is identified by the hash of its parameters.
            lineage = (swarm.round and swarm.lineage) or {"origin": origin.hexdigest(), "work": 0}
            swarm._presence = Membership(swarm, terms, lineage["origin"], lineage["work"], self._frozen)
            self._joined = Member(swarm, swarm._presence, self._codec, needs)
            self._check_stability(len(swarm.members()))
            return swarm._presence.me.slot

        swarm.slot = self._leader.broadcast_result(enter)
        return state

    def catch_up(self, state: RoundState) -> RoundState:
        """Takes parameters and outer state from another member if this one has to give way; `swarm.round` then jumps.

        That is so after joining, after a stop, and after a round that did harm. The inner optimizer keeps its own state.

        Raises:
          ValueError: this member's rounds have done harm three times within a short while.
        """
        self._check_half(state, after_first=False)
        leaves, treedef = jax.tree.flatten(mean_structs(_transferable_state(state)))
        taken: list[Any] = []

        def fetch() -> tuple[int, bool] | None:
            """Returns the swarm's round and whether a peer's model was put into `taken`, or None if in step."""
            if (result := self._member.catch_up(MessageSpec.of(leaves))) is None:
                return None
            message, round = result
            if message is not None:
                taken.extend(message.arrays)
                self._residuals = {}
            return round, message is not None

        if (jump := self._leader.broadcast_result(fetch)) is None:
            return state
        self.swarm.round, has_model = jump
        self._payload_check.restart()
        state = state._replace(round=self._leader.set_on_workers(state.round, np.int32(self.swarm.round)))
        if not has_model:
            return state
        new = treedef.unflatten(taken) if self._leader.is_first else None
        params, anchor, chain = self._leader.set_on_workers(_transferable_state(state), new)
        return state._replace(params=params, anchor=anchor, outer=state.outer._replace(outer=chain))

    def finish(self, state: RoundState) -> RoundState:
        """Ends this member's training: all its workers get the mean of the members that end within a few rounds.

        Communicates the parameters in float32 with each of them.
        """
        self._check_half(state, after_first=False)
        leaves, treedef = jax.tree.flatten(self._publish_model(state, keep=True))
        mean = None
        if self._leader.is_first:
            local = Message(leaves, self.swarm.round)
            models = self._member.finish(self.swarm.round, local, MessageSpec.of(leaves))
            per_leaf = zip(*(message.arrays for message in models), strict=True)
            mean = treedef.unflatten([sum(arrays) / np.float32(len(arrays)) for arrays in per_leaf])
            del models, per_leaf
        return state._replace(params=self._leader.set_on_workers(state.params, mean))

    def __call__(
        self, state: RoundState, batches: Batch, local_steps: int | Sequence[int]
    ) -> tuple[RoundState, dict[str, Any]]:
        """Runs `local`, `exchange` and `catch_up`. The metric local_steps reports how many steps were taken."""
        state, metrics = self.local(state, batches, local_steps)
        return self.catch_up(self.exchange(state)), metrics

    def local(
        self, state: RoundState, batches: Batch, local_steps: int | Sequence[int]
    ) -> tuple[RoundState, dict[str, Any]]:
        """Asks the peers for their proposals, and takes as many of the local steps as there is time for."""
        self._check_half(state, after_first=False)
        batch_steps = check_batches(batches, self.num_workers, self.island_size)
        wanted = resolve_local_steps(
            local_steps, num_workers=self.num_workers, held=batch_steps, delay=0, wanted=None
        )
        swarm, max_steps = self.swarm, max(wanted)
        if self._frozen == PENDING:
            self._publish_frozen_digest(state, batches)

        def begin() -> tuple[int, int]:
            steps = self._member.begin(swarm.round, max_steps, self._current_graph)
            return steps, self._member.membership.me.slot

        steps, swarm.slot = self._leader.broadcast_result(begin)
        self.steps_allowed = steps
        began = time.perf_counter()
        state, metrics = jax.block_until_ready(super().local(state, batches, [min(n, steps) for n in wanted]))
        secs = time.perf_counter() - began
        loss = float(np.mean(metrics["loss"].addressable_data(0))) if "loss" in metrics else math.nan
        moved, size, shrunk = self._leader.drift(state.anchor, state.params)
        drift = Drift(moved, size, shrunk, steps, loss if math.isfinite(loss) else None)
        if "loss" in metrics and self._leader.broadcast_result(lambda: self._member.needs_test(drift)):
            drift = drift._replace(rise=self._measure_loss_increase(state, batches))
        if self._leader.is_first:
            self._member.record_steps(drift, secs)
        return state, metrics

    def _publish_frozen_digest(self, state: RoundState, batches: Batch) -> None:
        """Puts a hash of the frozen weights into the status, so that peers with another base model are refused."""
        program = self._build.map_workers(functools.partial(frozen_checksums, self.worker.local_step), state)
        checksums = self._leader.mean(program(state.params, state.inner, self.place(batches)))
        self._frozen = hashlib.sha256(np.array(checksums, "<u4").data).hexdigest()[:16] if checksums else ""
        self._leader.broadcast_result(lambda: self._member.membership.update_status(frozen=self._frozen))

    def _measure_loss_increase(self, state: RoundState, batches: Batch) -> float:
        """Measures by two forward passes how much this round's steps raised the loss of its first batch."""
        if "first loss" not in self._programs:
            self._programs["first loss"] = self._build.map_workers(self.worker.first_loss, state)
        batches, _ = self._prepare_inputs(batches, 1)
        losses = (self._programs["first loss"](x, state.inner, batches) for x in (state.anchor, state.params))
        return relative_increase(*(float(self._leader.mean(loss)) for loss in losses))

    def exchange(self, state: RoundState) -> RoundState:
        """Offers the proposal, waits for the peers within their deadlines, and takes the outer step."""
        self._check_half(state, after_first=True)
        leader, pulls = self._leader, {}
        # Model-sized values are kept in containers and popped when used, so that their memory is freed early.
        means = [leader.mean((state.params, state.anchor if self._codec.needs_anchor else None))]

        def meet() -> tuple[list[str], bool]:
            pulls.update(self._exchange_with_peers(self._encode_proposal(*means.pop())))
            return list(pulls), self._member.membership.server.is_asked_for("state", "params")

        # Only the leading process meets the peers and has the pulls. The others learn which there are, and pass None.
        pull_kinds, is_model_wanted = leader.broadcast_result(meet)
        if "now" in pull_kinds:
            state = state._replace(params=leader.add_to_workers(state.params, pulls.pop("now", None)))
        state = jax.block_until_ready(super().exchange(state))
        if "late" in pull_kinds:
            late = pulls.get("late")
            anchor = None if state.anchor is None else leader.add_to_workers(state.anchor, late)
            state = state._replace(params=leader.add_to_workers(state.params, late), anchor=anchor)
        self.swarm.round += 1
        if is_model_wanted:
            self._publish_model(state)
        return state

    def _bytes_per_round(self, params: Params) -> int:
        """Returns the bytes per round in a swarm with enough neighbours, or per member on the complete graph."""
        pool, like = self._pool(_LARGE), jax.eval_shape(lambda tree: tree, params)
        codec = make_codec(like, self._outer.mixer.payload, self.worker.fragments)
        return codec.exchange_bytes * (1 if pool.all_reduce else int(pool.graphs[0].sends().max()))

    @property
    def _member(self) -> Member:
        if self.swarm._presence is None or self._joined is None:
            raise ValueError(
                "this round has not joined its swarm, or has left it. Call init(params), or join(state) for a restored "
                "state."
            )
        return self._joined

    def _check_stability(self, members: int) -> None:
        if self._stability is not None and self._stability.check(self._pool(members), may_refuse=False):
            self._stability = None  # not again for each member that joins

    def _current_graph(self, members: int) -> Graph:
        self._check_stability(members)
        pool, round = self._pool(members), self.swarm.round
        return pool.graph(round // self._fragments if pool.in_turn else round)

    def _encode_proposal(self, proposal: Params, anchor: Params) -> Offer:
        """Encodes this round's proposal, and stores its residual and what the peers' proposals are compared with."""
        codec, round = self._codec, self.swarm.round
        fragment = round % self._fragments
        residual = self._residuals.pop(fragment) if fragment in self._residuals else codec.init_residual()
        offer = codec.offer(proposal, anchor, residual, round, self._member.has_receivers)
        self._residuals[fragment], self._own_by_round[round] = offer.residual, offer.own
        return jax.block_until_ready(offer)

    def _exchange_with_peers(self, offer: Offer) -> dict[str, Any]:
        """Exchanges proposals, and returns any corrections to add before ("now") and after ("late") the outer step."""
        codec, member, round = self._codec, self._member, self.swarm.round
        message = jax.device_get(jax.tree.leaves(offer.message))
        arrivals = member.meet(message, lambda x: codec.distance(self._own_by_round[x.round], x.arrays))
        # A member that offers nothing has no part in the round's mixing, so all proposals count as late.
        on_time = [x for x in arrivals if x.message.round == round and member.is_offering]
        late = [x for x in arrivals if x.message.round < round or not member.is_offering]
        pulls = {}
        if on_time or offer.shift is not None:  # SPICE moves a member to its own z, also without peers
            pulls["now"] = self._correction(offer, on_time)
        elif not self._has_met:  # so that the first real meeting need not wait for the compiler
            pulls["now"] = self._compile_correction(offer, message)
        if late:
            corrections = map(self._late_correction, late)
            pulls["late"] = jax.tree.map(lambda *same: functools.reduce(jnp.add, same), *corrections)
        self._has_met = True
        self._own_by_round = {number: self._own_by_round[number] for number in member.rounds_expected()}
        return jax.block_until_ready(pulls)

    def _correction(self, offer: Offer, on_time: list[Arrival]) -> Any:
        """Returns the pull of the peers that are on time, with the weights normalized over them and this member."""
        total_weight = 1.0 - self._member.peers_weight + sum(x.weight for x in on_time)
        messages = [x.message.arrays for x in on_time]
        weights = [x.share * x.weight / total_weight for x in on_time]
        return self._codec.pull(offer.own, offer.shift, messages, weights, self.swarm.round)

    def _compile_correction(self, offer: Offer, message: list[np.ndarray]) -> Any:
        """Returns a pull of weight 0, so that its programs are compiled before any peer has to wait for that."""
        codec = self._codec
        if codec.sample_form is not None:  # A peer's message then has another form than this member's.
            message = [np.zeros(shape, dtype) for shape, dtype in codec.form.arrays]
        codec.distance(offer.own, message)
        return codec.pull(offer.own, None, [message], [0.0], self.swarm.round)

    def _late_correction(self, arrival: Arrival) -> Any:
        """Returns the damped correction for a late proposal, against this member's own proposal of that round."""
        round = arrival.message.round
        # Only a member that is catching up gives a proposal the weight 1, and it takes that over undamped.
        gain = 1.0 if arrival.weight == 1 else late_gain(self.swarm.round - round, self._member.peers_weight)
        message, weight = arrival.message.arrays, gain * arrival.share * arrival.weight
        return self._codec.pull(self._own_by_round[round], None, [message], [weight], round)

    def _publish_model(self, state: RoundState, keep: bool = False) -> Any:
        """Sends the model to the joining members and onlookers that have requested it, and returns the parameters."""
        learned, round = jax.device_get(self._leader.mean((_transferable_state(state), state.round)))
        if self._leader.is_first:
            trees = {"state": learned, "params": learned[0]}
            messages = {kind: Message(jax.tree.leaves(tree), int(round)) for kind, tree in trees.items()}
            self._member.membership.server.put(keep, **messages)
        return learned[0]


def late_gain(age: int, peers_weight: float) -> float:
    """Returns the factor by which a proposal's weight is damped when it is `age` rounds late.

    Disagreement follows d(t + 1) = d(t) - g l d(t - age), with l <= 2 peers_weight of the graph. That is stable
    for g l < 2 sin(pi / (4 age + 2)). The gain stays a tenth below that.
    """
    return 0.9 * 2 * math.sin(math.pi / (4 * age + 2)) / max(1.0, 2 * peers_weight)


def _transferable_state(state: RoundState) -> tuple[Any, Any, Any]:
    """Returns the parameters, anchor and outer state, which a joining member copies from another."""
    return state.params, state.anchor, state.outer.outer
