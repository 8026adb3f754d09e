"""Defines GASLoC's baselines: DiLoCo, local SGD, plain gossip, DAdam, Local-DAdam and NoLoCo.

The first three are `gasloc` with one setting changed, so that a comparison varies one thing at a time.
"""

import dataclasses
import warnings
from numbers import Real
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax
from jax.typing import DTypeLike

from _scape_common.arrays.fusion import materialize_on_cpu
from gasloc_jax._checks import check_momentum, check_rate, check_transformation
from gasloc_jax._gossip.mix import make_mixer
from gasloc_jax._gossip.topology import Topology, complete
from gasloc_jax._outer.base import OuterOptimizer, make_outer
from gasloc_jax._outer.defaults import momentum_by_workers, nesterov_sgd
from gasloc_jax._outer.gasloc import GaslocState, make_gossip_optimizer
from gasloc_jax._outer.stability import Recursion, StabilityCheck, chain_stability


def diloco(
    learning_rate: optax.ScalarOrSchedule | None = None,
    momentum: float | None = None,
    axis_name: str | None = None,
    *,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    island_axis: str | None = None,
) -> OuterOptimizer:
    """Builds DiLoCo (arXiv 2311.08105), which applies Nesterov's SGD to the mean of all pseudo-gradients.

    Communicated per worker and round: one all-reduce of the P entries, 2 (W-1)/W * 4 P bytes in float32.

    Args:
      learning_rate: outer learning rate, a number or a schedule as in `nesterov_gossip`, whose default it has too.
      momentum: in [0, 1). None: 0.4. The paper has 0.9 and a rate of 0.7, for many long rounds.
      axis_name, payload_dtype, payload_block_size, island_axis: as in `gasloc`.

    Raises:
      ValueError: a setting is outside its range.

    Example:
      >>> import jax.numpy as jnp, gasloc_jax
      >>> state = gasloc_jax.diloco().init({"w": jnp.ones(3)})
    """
    if learning_rate is not None:
        check_rate("learning_rate", learning_rate, "Typical: 0.7.")
    if momentum is not None:
        check_momentum("momentum", momentum)
    mixer = make_mixer(complete(), axis_name, payload_dtype, payload_block_size, island_axis)
    return make_gossip_optimizer(nesterov_sgd(mixer, learning_rate, momentum), mixer)


def local_sgd(
    axis_name: str | None = None,
    *,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    island_axis: str | None = None,
) -> OuterOptimizer:
    """Builds local SGD, in which all workers average their parameters after the local steps.

    Bytes as in `diloco`, arguments as in `gasloc`.

    Example:
      >>> import jax.numpy as jnp, gasloc_jax
      >>> state = gasloc_jax.local_sgd().init({"w": jnp.ones(3)})
    """
    mixer = make_mixer(complete(), axis_name, payload_dtype, payload_block_size, island_axis)
    return make_gossip_optimizer(optax.sgd(1.0), mixer)


def local_gossip(
    topology: Topology | None = None,
    axis_name: str | None = None,
    *,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    island_axis: str | None = None,
) -> OuterOptimizer:
    """Builds GASLoC without an outer step, in which each worker takes the mix of its neighbours' parameters.

    Bytes and arguments as in `gasloc`.

    Example:
      >>> import jax.numpy as jnp, gasloc_jax
      >>> state = gasloc_jax.local_gossip(gasloc_jax.ring()).init({"w": jnp.ones(3)})
    """
    mixer = make_mixer(topology, axis_name, payload_dtype, payload_block_size, island_axis)
    return make_gossip_optimizer(optax.sgd(1.0), mixer)


def local_dadam(
    topology: Topology | None = None,
    axis_name: str | None = None,
    *,
    outer: optax.GradientTransformation | None = None,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    island_axis: str | None = None,
) -> OuterOptimizer:
    r"""Builds Local-DAdam, which mixes the parameters from before the local steps and keeps each worker's progress.

    .. math::
      \theta_{t+1}^i = \theta_{t,H}^i + \mathrm{outer}\big(\theta_t^i - \sum_j W_{ij}\,\theta_t^j\big)

    The outer chain sees the disagreement alone, so its momentum does not move the workers' mean. Bytes as in `gasloc`.

    Args:
      outer: the chain that removes disagreement. None: optax.sgd(1.0), which takes the mix as it is.
      topology, axis_name, payload_dtype, payload_block_size, island_axis: as in `gasloc`. On the complete graph without
        `outer`, payloads below 8 bits give `local_gossip`, with a warning.

    Example:
      >>> import jax.numpy as jnp, gasloc_jax
      >>> state = gasloc_jax.local_dadam(gasloc_jax.ring()).init({"w": jnp.ones(3)})

    References:
      GASLoC, arXiv 2606.11081, appendix C.
    """
    mixer = make_mixer(topology, axis_name, payload_dtype, payload_block_size, island_axis)
    if mixer.payload.of_drifts_only and outer is None:
        warnings.warn(
            f"on the complete graph {mixer.payload.dtype} carries pseudo-gradients rather than DAdam's parameters, so "
            "workers mix after their steps instead. That rule is gasloc_jax.local_gossip.",
            stacklevel=2,
        )
        return make_gossip_optimizer(optax.sgd(1.0), mixer)
    if outer is not None:
        check_transformation("outer", outer, "optax.sgd(0.8, momentum=0.2, nesterov=True)")
    chain = optax.with_extra_args_support(optax.sgd(1.0) if outer is None else outer)

    def rule(step, state, params, extra_args):
        mixed, residual = step.mix(step.local.anchor)
        disagreement = materialize_on_cpu(jax.tree.map(jnp.subtract, step.local.anchor, mixed))
        pull, state = chain.update(step.cast(disagreement), state, step.cast(step.local.params), **extra_args)
        return step.cast(jax.tree.map(jnp.subtract, pull, step.local.delta)), state, residual

    mixer = dataclasses.replace(mixer, averages=False)
    return make_outer(GaslocState, mixer, chain.init, rule, chain_stability(chain, mixer))


def dadam(
    topology: Topology | None = None,
    axis_name: str | None = None,
    *,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    island_axis: str | None = None,
) -> OuterOptimizer:
    """Builds DAdam, which is `local_dadam` with exactly one local step per round and no outer chain.

    Example:
      >>> import gasloc_jax
      >>> gasloc_jax.dadam().local_steps
      1
    """
    optimizer = local_dadam(
        topology,
        axis_name,
        payload_dtype=payload_dtype,
        payload_block_size=payload_block_size,
        island_axis=island_axis,
    )
    optimizer.local_steps = 1
    return optimizer


class NoLoCoState(NamedTuple):
    """Holds the state of `noloco` on one worker.

    Attributes:
      round: int32 (), rounds done.
      velocity: like the parameters, float32: m.
      residual, skipped: as in `GaslocState`.
    """

    round: jax.Array
    velocity: Any
    residual: Any
    skipped: jax.Array


NoLoCoState.per_worker = ("residual",)  # type: ignore[attr-defined]
_NOLOCO_PULL = 0.7


def _noloco_recursion(mu: float, k: Any) -> Recursion:
    """Returns the recursion of m <- mu m - k (theta - mix(theta)) and theta <- theta + m. The rate plays no part."""
    return Recursion(carried=[[1.0, mu], [0.0, mu]], mixed=[[-k, 0.0], [-k, 0.0]])


def noloco(
    learning_rate: optax.ScalarOrSchedule = 0.7,
    momentum: float | None = None,
    pull: optax.ScalarOrSchedule = _NOLOCO_PULL,
    topology: Topology | None = None,
    axis_name: str | None = None,
    *,
    payload_dtype: DTypeLike | None = None,
    payload_block_size: int = 256,
    island_axis: str | None = None,
) -> OuterOptimizer:
    r"""Builds NoLoCo, heavy-ball momentum on a pair's mean pseudo-gradient with a pull towards its mean parameters.

    .. math::
      m \leftarrow \mu\,m - \beta\,\mathrm{mix}(\Delta) + k\,(\mathrm{mix}(\theta_t) - \theta_t), \qquad
      \theta_{t+1} = \theta_t + m

    Communicated per worker and round: twice the bytes of `gasloc`, since pseudo-gradient and parameters are both sent.

    Args:
      learning_rate: beta, a number or a schedule as in `nesterov_gossip`.
      momentum: mu in [0, 1). None: 0.5, or less where the graph needs that to be stable.
      pull: k, a number or a schedule, for which `growth` is unknown. By default a round of random pairs (8 workers, no
        steps) reduces the squared disagreement to 0.67 of itself, and with k = 1 to 0.75. With momentum 0.9 and k = 0.7 it
        grows from 4 workers on, by 1.07 a round with 8: see `growth(num_workers)` of the optimizer, and its `describe`.
      topology, axis_name, payload_dtype, payload_block_size, island_axis: as in `gasloc`.

    Raises:
      ValueError: a setting is outside its range. TypeError: a leaf is not floating-point.

    Example:
      >>> import jax.numpy as jnp, gasloc_jax
      >>> state = gasloc_jax.noloco().init({"w": jnp.ones(3)})

    References:
      NoLoCo, arXiv 2506.10911.
    """
    for name, value in (("learning_rate", learning_rate), ("pull", pull)):
        check_rate(name, value, "Typical: 0.7.")
    if momentum is not None:
        check_momentum("momentum", momentum)
    mixer = make_mixer(topology, axis_name, payload_dtype, payload_block_size, island_axis, averages=False)

    typical_pull = pull if isinstance(pull, Real) else _NOLOCO_PULL  # A schedule has no one value.
    mu_of = momentum_by_workers(mixer, momentum, lambda mu: _noloco_recursion(mu, typical_pull), wanted=0.5)

    def init_velocity(params):
        return jax.tree.map(lambda p: jnp.zeros(jnp.shape(p), jnp.float32), params)

    def rule(step, velocity, params, extra_args):
        (delta, mean), residual = step.mix((step.local.delta, step.local.anchor))
        rate, k, mu = step.rate(learning_rate), step.rate(pull), mu_of(mixer.num_workers)
        velocity = jax.tree.map(
            lambda m, d, z, a: mu * m - rate * d + k * (z - a), velocity, delta, mean, step.local.anchor
        )
        velocity = materialize_on_cpu(velocity)
        return step.cast(velocity), velocity, residual

    def alternative(mu: float) -> tuple[str, Recursion]:
        return f"momentum={mu}, pull={_NOLOCO_PULL}", _noloco_recursion(mu, _NOLOCO_PULL)

    # The stability of a scheduled pull is not analysed.
    of_workers = None if callable(pull) else lambda workers: _noloco_recursion(mu_of(workers), pull)
    stability = StabilityCheck(
        mixer, lambda: of_workers(mixer.num_workers) if of_workers else None, alternative
    )
    return make_outer(NoLoCoState, mixer, init_velocity, rule, stability, trees_sent=2, recursion=of_workers)
