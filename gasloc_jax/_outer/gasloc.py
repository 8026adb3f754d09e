"""Implements GASLoC's outer step (arXiv 2606.11081) as optax transformations.

One round of worker i, whose parameters were theta_t and are theta_{t,H} after its local steps:

    y^i = theta_t^i + (theta_{t,H}^i - theta_t^i)        proposal, the only thing that is sent
    z^i = sum_j W_ij y^j                                 W: this round's random graph
    theta_{t+1}^i = theta_t^i + outer(theta_t^i - z^i)   any optax chain

The arguments of `update` are the worker's local pseudo-gradient theta_t - theta_{t,H}, which has the sign of a gradient, and
theta_t. This is Algorithm 1 of the paper; `nesterov_gossip` has the forms with explicit momentum.

`plain.gasloc_round` is the same in a few lines of readable JAX.
"""

from typing import Any, Literal, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from _scape_common.checks import check_integer, check_one_of
from gasloc_jax._checks import check_momentum, check_rate, check_transformation
from gasloc_jax._gossip.groups import make_group_mixer
from gasloc_jax._gossip.mix import Mixer, make_mixer
from gasloc_jax._gossip.spice import Sparse
from gasloc_jax._gossip.topology import Topology, random_pairs
from gasloc_jax._outer.base import OuterOptimizer, make_outer
from gasloc_jax._outer.defaults import momentum_by_workers, nesterov_sgd, rate_for
from gasloc_jax._outer.stability import Recursion, StabilityCheck, chain_stability


class GaslocState(NamedTuple):
    """Holds the state of `gasloc` on one worker.

    Attributes:
      round: int32 (), rounds done.
      outer: state of the outer chain.
      residual: float32 (1, entries sent) for each bucket, the error feedback buffer; None for dense float32.
      skipped: int32 (), rounds in which this worker's pseudo-gradient was not finite.
    """

    round: jax.Array
    outer: Any
    residual: Any
    skipped: jax.Array


# Fields that differ between the devices of an island too: these have a leading axis for them.
GaslocState.per_worker = ("residual",)  # type: ignore[attr-defined]


class NesterovGossipState(NamedTuple):
    """Holds the state of `nesterov_gossip` on one worker.

    Attributes:
      round: int32 (), rounds done.
      previous: like the parameters, float32: z of the last round ("mixed") or y ("local"), theta_0 at first.
      residual, skipped: as in `GaslocState`.
    """

    round: jax.Array
    previous: Any
    residual: Any
    skipped: jax.Array


NesterovGossipState.per_worker = ("residual",)  # type: ignore[attr-defined]


def gasloc(
    outer: optax.GradientTransformation | None = None,
    topology: Topology | None = None,
    axis_name: str | None = None,
    *,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    payload_density: float | None = None,
    payload_decay: float | None = None,
    island_axis: str | None = None,
    group_size: int | None = None,
) -> OuterOptimizer:
    r"""Builds GASLoC, in which workers average their parameters over a random graph and optax takes the outer step.

    .. math::
      z^i = \sum_j W_{ij}\,(\theta_t^j - \Delta^j), \qquad
      \theta_{t+1}^i = \theta_t^i + \mathrm{outer}(\theta_t^i - z^i)

    with the pseudo-gradient \Delta^i = theta_t^i - theta_{t,H}^i as `updates` and theta_t^i as `params` of `update`. With
    `complete()` all theta_t are equal, and the outer chain takes the mean of the pseudo-gradients itself. That is DiLoCo,
    bit for bit if the two programs are compiled in the same way (shard_map, the same layout). In another layout XLA may
    contract other products and sums to fused multiply-adds, which differ by a rounding.

    Communicated per worker and round: a message of all P entries to each neighbour in the round's graph, one with
    `random_pairs` and two with rings: 4 P bytes each in float32, 2 P in bfloat16, P b/8 + 4 P / payload_block_size in b
    bits. `complete()` sends 2 (W-1)/W of a message. One worker sends nothing. At a payload_density d below 1 a message has
    d P values and 1.5 bytes for the position of each, and `complete()` sends one to every other worker. Gossip in int4
    sends more for small leaves; `bytes_per_round` of the result gives the exact count.

    A worker whose pseudo-gradient is not finite proposes theta_t for that round, so that nothing spreads.

    If `outer` is SGD with a rate or momentum that drives this many workers apart, `init` refuses it and names a stable one.

    Args:
      outer: the chain that takes the step. None: optax.sgd(0.95, momentum=0.4, nesterov=True), with a rate of 0.75 on the
        exponential graph, and with less momentum for SPICE or where the graph needs that to be stable.
      topology: who exchanges with whom in a round. None: random_pairs().
      axis_name: mesh axis of the workers; None: one worker.
      payload_dtype: jnp.float32 (None), jnp.bfloat16, jnp.int8 or jnp.int4, and on the complete graph, which averages
        pseudo-gradients, also jnp.int2 and jnp.int1. Gossip in int4 quantizes at the scale of the peers' distance, so it
        also suits the small updates of fine-tuning. The others use error feedback. A codec from `make_payload` is accepted
        too, and brings its own block size.
      payload_block_size: entries that share a scale in int8 and below. Gossip in int4 takes only the default.
      payload_density: below 1 this is SPICE. Of every 4096 parameters a worker sends that fraction, those which have moved
        most since they were last sent, and each entry becomes the mean over the worker and those peers that sent it. The
        paper takes one local step, `random_ring(peers=...)` and optax.sgd(0.9, momentum=0.2, nesterov=True).
      payload_decay: the decay of SPICE's residual in each round. None: 0.95.
      island_axis: mesh axis of the devices of one worker, which have equal parameters: each then sends its shard only.
      group_size: so many consecutive workers average in two bits and stay equal, and the groups gossip over `topology` in
        int4. That sends the bytes of int4, ends at a lower loss with many workers, and makes a worker wait for its own group
        and its peers'. It must divide the workers, and takes no payload settings. None: 1.

    Returns:
      An optax transformation. With an axis_name `init` and `update` must run inside shard_map, as in `make_round`.
      `update` takes three more arguments: `round=` (int32 ()) chooses the graph, by default its own count; `turn=` does so
      for cyclic graphs; and `proposal=` is theta_{t,H}, which is otherwise computed as theta_t - Delta.

    Raises:
      ValueError: a setting is outside its range, or at `init` the topology is not for that number of workers.
      TypeError: `outer` is no optax transformation, `topology` no Topology, or a leaf is not floating-point.

    Example:
      >>> import jax.numpy as jnp, optax, gasloc_jax
      >>> tx = gasloc_jax.gasloc(optax.sgd(0.5))
      >>> params = {"w": jnp.array([1.0])}
      >>> state = tx.init(params)
      >>> updates, state = tx.update({"w": jnp.array([0.6])}, state, params)
      >>> float(optax.apply_updates(params, updates)["w"][0])
      0.699999988079071

    References:
      GASLoC, arXiv 2606.11081. SPICE, arXiv 2611.23053. DiLoCo, arXiv 2311.08105.
    """
    if outer is not None:
        check_transformation("outer", outer, "optax.sgd(0.95, momentum=0.4, nesterov=True)")
    exchange = topology, axis_name, payload_dtype, payload_block_size, island_axis
    mixer = make_mixer(*exchange, density=payload_density, decay=payload_decay)
    if group_size is not None:
        check_integer("group_size", group_size, 1, "Typical: 4.")
    if group_size not in (None, 1):
        if isinstance(mixer.payload, Sparse) or payload_block_size != 256:
            raise ValueError(
                "groups take no payload_density or payload_block_size. Leave those out, or group_size."
            )
        mixer = make_group_mixer(
            topology or random_pairs(), axis_name, payload_dtype, island_axis, group_size
        )
    return make_gossip_optimizer(nesterov_sgd(mixer) if outer is None else outer, mixer)


def make_gossip_optimizer(chain: optax.GradientTransformation, mixer: Mixer) -> OuterOptimizer:
    """Builds an outer optimizer that mixes the proposals to z^i, and gives theta_t^i - z^i to `chain` as its gradient."""
    chain = optax.with_extra_args_support(chain)

    def rule(step, state, params, extra_args):
        gradient, residual = mixer.pseudo_gradient(step.local)
        updates, state = chain.update(step.cast(gradient), state, params, **extra_args)
        return updates, state, residual

    stability = chain_stability(chain, mixer)
    return make_outer(GaslocState, mixer, chain.init, rule, stability, mixes_proposals=True)


def nesterov_gossip(
    learning_rate: optax.ScalarOrSchedule | None = None,
    gamma: float | None = None,
    momentum: Literal["mixed", "local"] = "mixed",
    topology: Topology | None = None,
    axis_name: str | None = None,
    *,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    island_axis: str | None = None,
) -> OuterOptimizer:
    r"""Builds gossip with an explicit Nesterov momentum, in one of two forms and without an optax chain.

    .. math::
      y_t = \theta_t - \eta\,\Delta, \quad z_t = W_t\,y_t, \quad
      \theta_{t+1} = z_t + \gamma\,(z_t - z_{t-1}) \;\text{(mixed)} \quad\text{or}\quad
      z_t + \gamma\,(y_t - y_{t-1}) \;\text{(local)}

    with z_{-1} = y_{-1} = theta_0. "local" is the form that the paper analyses; its workers disagree more. With random pairs
    of 8 workers and gamma = 0.9 the squared disagreement grows even without drift, by a factor of 1.05 a round ("mixed") or
    1.17 ("local"): see `growth(num_workers)` of the optimizer, and its `describe`. Bytes and other arguments as in `gasloc`.

    Args:
      learning_rate: eta, a number or a schedule of the rounds done; with fragments, of the rounds in which the fragment was
        exchanged. None: 1.15 - gamma / 2, and at most 1.
      gamma: momentum in [0, 1). None: 0.4, or less where the graph needs that to be stable.
      momentum: "mixed" or "local".

    Raises:
      ValueError: a setting is outside its range. TypeError: a leaf is not floating-point.

    Example:
      >>> import jax.numpy as jnp, gasloc_jax
      >>> tx = gasloc_jax.nesterov_gossip(momentum="local")
      >>> state = tx.init({"w": jnp.ones(3)})
    """
    if learning_rate is not None:
        check_rate("learning_rate", learning_rate, "Typical: 0.7.")
    if gamma is not None:
        check_momentum("gamma", gamma)
    check_one_of("momentum", momentum, ("mixed", "local"))
    mixer = make_mixer(
        topology, axis_name, payload_dtype, payload_block_size, island_axis, averages=momentum == "mixed"
    )

    def recursion(gamma: float) -> Recursion:
        # (theta, z or y of the last round) without steps, where z = theta - L theta and y = theta. The rate plays no part.
        mixed = [[-(1.0 + gamma), 0.0], [-1.0, 0.0]] if momentum == "mixed" else [[-1.0, 0.0], [0.0, 0.0]]
        return Recursion(carried=[[1.0 + gamma, -gamma], [1.0, 0.0]], mixed=mixed)

    gamma_of = momentum_by_workers(mixer, gamma, recursion)

    def of_workers(workers: int) -> Recursion:
        return recursion(gamma_of(workers))

    def init_previous(params):
        # A copy, so that parameters and state can both be donated.
        return jax.tree.map(lambda p: jnp.array(p, jnp.float32, copy=True), params)

    def rule(step, previous, params, extra_args):
        gamma, local = gamma_of(mixer.num_workers), step.local
        rate = rate_for(gamma) if learning_rate is None else step.rate(learning_rate)
        proposal = jax.tree.map(lambda a, d: a - rate * d, local.anchor, local.delta)
        if momentum == "mixed" and mixer.keeps_workers_equal(mixer.pool()):
            mean, residual = mixer.mean(local.delta, local.residual)
            mixed = jax.tree.map(lambda a, d: a - rate * d, local.anchor, mean)
        else:
            mixed, residual = step.mix(proposal)
        current = mixed if momentum == "mixed" else proposal
        updates = jax.tree.map(
            lambda z, m, before, a: z + gamma * (m - before) - a, mixed, current, previous, local.anchor
        )
        return step.cast(updates), current, residual

    check = StabilityCheck(
        mixer, lambda: of_workers(mixer.num_workers), lambda x: (f"gamma={x}", recursion(x))
    )
    return make_outer(NesterovGossipState, mixer, init_previous, rule, check, recursion=of_workers)
