"""Defines the interface that all outer optimizers share, and the step around each one's update rule."""

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import optax

from _scape_common.arrays import finite
from _scape_common.arrays.trees import describe_mismatch
from _scape_common.typing import Grads, OptState, Params, PyTree
from _scape_common.update_signs import has_optimizer_before, refuse_if_reversed
from gasloc_jax._checks import check_floating
from gasloc_jax._gossip.diagnostics import chained_message
from gasloc_jax._gossip.graphs import Pool
from gasloc_jax._gossip.mix import Mixer, Proposal
from gasloc_jax._gossip.spice import CHUNK, Sparse, check_int32_indexable
from gasloc_jax._outer.stability import StabilityCheck

# For optax.inject_hyperparams with any factory here: arguments that are not numbers which may change while training.
# Add payload_density and group_size if you give them.
STATIC_ARGS = ("axis_name", "payload_dtype", "payload_block_size", "island_axis")


class OuterOptimizer(optax.GradientTransformationExtraArgs):
    """Extends an optax transformation with metadata about its exchange, which wrapping it with optax discards.

    Attributes:
      mixer: the exchange.
      trees_sent: trees of the size of the parameters in a message.
      local_steps: the number of local steps that the method is defined for; None: any.
      recursion: W -> the arguments (carried, mixed) of `Pool.growth`; None if they are not known.
      mixes_proposals: whether its step follows from the mixed proposals alone, as a swarm needs it.
    """

    mixer: Mixer
    trees_sent: int = 1
    local_steps: int | None = None
    recursion: Callable[[int], tuple[Any, Any]] | None = None
    mixes_proposals: bool = False
    _stability: StabilityCheck | None = None

    @classmethod
    def build(cls, init: Callable, update: Callable, mixer: Mixer, **attributes: Any) -> OuterOptimizer:
        """Builds an outer optimizer whose `init` refuses an unstable step, and `update` a foreign state."""

        def init_with_checks(params: Params) -> OptState:
            state = init(params)
            if optimizer._stability is not None:
                optimizer._stability.check(mixer.pool())
            return state

        def update_with_checks(updates: Grads, state: OptState, params: Params = None, **extra: Any) -> Any:
            like = jax.eval_shape(init, updates if params is None else params)
            if differs := describe_mismatch(state, like):
                raise ValueError(
                    f"the outer optimizer's state differs from what init makes for this worker's parameters: {differs}. "
                    "Inside shard_map give each worker its own shard, as gasloc_jax.make_round does."
                )
            misuse = chained_message(mixer.axis_name)
            if has_optimizer_before(updates):
                raise ValueError(misuse)
            new, state = update(updates, state, params, **extra)
            return refuse_if_reversed(new, updates, params, misuse, is_outer=True), state

        optimizer = cls(init_with_checks, update_with_checks)
        optimizer.mixer = mixer
        for name, value in attributes.items():
            setattr(optimizer, name, value)
        return optimizer

    @property
    def axis_name(self) -> str | None:
        return self.mixer.axis_name

    @property
    def island_axis(self) -> str | None:
        return self.mixer.island_axis

    def pool(self, num_workers: int) -> Pool:
        """Returns the communication graphs for W workers."""
        return self.mixer.topology.build(num_workers)

    def bytes_per_round(self, params: Params, num_workers: int) -> int:
        """Returns the bytes that all devices of a worker send in a round. `params` may be ShapeDtypeStructs."""
        return self.mixer.bytes_per_round((params,) * self.trees_sent, self.pool(num_workers))

    def growth(self, num_workers: int) -> float | None:
        """Returns the per-round factor of the squared consensus distance (`Pool.growth`), or None if it is unknown."""
        return None if self.recursion is None else self.pool(num_workers).growth(*self.recursion(num_workers))

    def describe(self, params: Params, num_workers: int) -> str:
        """Returns a one-line summary of the topology, its spectral gap, its speed of consensus and its bytes."""
        pool, growth = self.pool(num_workers), self.growth(num_workers)
        if num_workers == 1:
            return f"{pool.name}, 1 worker: nobody to exchange with"
        if (rounds := pool.rounds_to_agree()) is None:
            mixing = f"disagreement halves in {pool.rounds_to_halve():.1f} rounds"
            squared = "squared"  # The line has named the disagreement already.
        else:
            mixing = "all agree after a round" if rounds == 1 else f"all agree after {rounds} rounds"
            squared = "disagreement squared"
        if isinstance(payload := self.mixer.payload, Sparse):
            mixing = f"SPICE with {payload.keep} of every {CHUNK} entries"
        if growth is not None:
            mixing += f" ({squared}, with this momentum: times {growth:.3f} a round)"
        return (
            f"{pool.name}, {num_workers} workers: expected spectral gap {pool.expected_gap():.3f}, {mixing}, "
            f"{self.bytes_per_round(params, num_workers):,} bytes sent by a worker in a round"
        )


@dataclasses.dataclass(frozen=True)
class OuterStep:
    """Holds one worker's float32 inputs to an outer step, and gives access to the exchange.

    Attributes:
      updates: the pseudo-gradient as `update` got it.
      local: what it brings to the exchange.
      count: int32 (), exchanges done: what schedules are functions of, as in optax's own chains.
    """

    updates: Any
    local: Proposal
    count: jax.Array
    mixer: Mixer

    def mix(self, tree: PyTree) -> tuple[Any, Any]:
        """Mixes a pytree over the round's graph, and returns it with the new residual."""
        return self.mixer.mix(tree, self.local.residual, self.local.round, self.local.turn, self.local.delta)

    def rate(self, rate: optax.ScalarOrSchedule) -> Any:
        """Evaluates a schedule at this step, or returns a constant rate unchanged."""
        return jnp.asarray(rate(self.count), jnp.float32) if callable(rate) else rate

    def cast(self, tree: PyTree) -> Any:
        """Casts a pytree to the dtypes of the updates, which optax's transformations use for their state."""
        return jax.tree.map(lambda u, x: x.astype(u.dtype), self.updates, tree)


def make_outer(
    state_type: Callable[..., Any],
    mixer: Mixer,
    init_memory: Callable[[Any], Any],
    rule: Callable[[OuterStep, Any, Any, dict[str, Any]], tuple[Any, Any, Any]],
    stability: StabilityCheck,
    trees_sent: int = 1,
    **attributes: Any,
) -> OuterOptimizer:
    """Builds an outer optimizer from an update rule.

    Args:
      state_type: (round, memory of the rule, residual, skipped) -> state.
      init_memory: parameters -> the first memory, such as a momentum of 0.
      rule: (step, memory, parameters, extra arguments) -> (updates, new memory, new residual).
      stability: the check that `init` runs.
      trees_sent, **attributes: see `OuterOptimizer`.
    """

    def init(params):
        check_floating(params)
        if isinstance(mixer.payload, Sparse) and mixer.pool().num_workers > 1:
            check_int32_indexable(params, mixer.bucketing(mixer.pool()).shard_size)
        zero = jnp.zeros((), jnp.int32)
        return state_type(zero, init_memory(params), mixer.init((params,) * trees_sent), zero.copy())

    def update(
        updates, state, params=None, *, round=None, turn=None, nonfinite=None, proposal=None, **extra_args
    ):
        if params is None:
            raise ValueError(
                "the outer step needs the round's anchor: call update(anchor - local, state, anchor)."
            )
        count, memory, residual, skipped = state
        # A worker whose steps were not finite takes part as if it had not moved.
        is_bad = any_nonfinite(updates) if nonfinite is None else jnp.asarray(nonfinite).astype(jnp.int32)
        delta = jax.tree.map(lambda d: jnp.where(is_bad == 0, d.astype(jnp.float32), 0.0), updates)
        anchor = jax.tree.map(lambda p: p.astype(jnp.float32), params)
        if proposal is None:
            proposal = jax.tree.map(jnp.subtract, anchor, delta)
        else:  # a round has it already, which spares a pass and two roundings
            or_anchor = lambda y, a: jnp.where(is_bad == 0, y.astype(jnp.float32), a)  # noqa: E731
            proposal = jax.tree.map(or_anchor, proposal, anchor)
        local = Proposal(delta, anchor, proposal, residual, count if round is None else round, turn)
        new_updates, memory, residual = rule(
            OuterStep(updates, local, count, mixer), memory, params, extra_args
        )
        return new_updates, state_type(optax.safe_increment(count), memory, residual, skipped + is_bad)

    return OuterOptimizer.build(
        init, update, mixer, trees_sent=trees_sent, _stability=stability, **attributes
    )


def stability_of(outer: OuterOptimizer) -> StabilityCheck | None:
    """Returns the check that an optimizer's `init` runs, or None for a user-defined one."""
    return outer._stability


def any_nonfinite(tree: PyTree) -> jax.Array:
    """Returns an int32 1 if an entry is NaN or infinite, or if the sum of squares overflows, and 0 otherwise."""
    return finite.any_nonfinite(jax.tree.leaves(tree)).astype(jnp.int32)
