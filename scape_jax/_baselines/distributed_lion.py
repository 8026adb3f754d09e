"""Implements Distributed Lion, in which workers take a majority vote on the signs of their local Lion updates.

Source: Liu et al., arXiv 2404.00438, the form with a majority vote. On worker n:

    d^n  = sign(b1 m^n + (1-b1) g^n)      one bit an entry, to its owner
    m^n <- b2 m^n + (1-b2) g^n
    D    = sign(sum_n d^n)                one bit an entry, to everybody
    theta <- theta - eta (D + lam theta)

The paper has a parameter server; here each worker serves one shard. `vote.py` explains how a sign of 0 is sent.
"""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import optax

from _scape_common.checks import check_number
from _scape_common.mesh.axis import AxisName
from _scape_common.typing import ParamMask, Params
from scape_jax._baselines.vote import majority_vote, vote_bytes
from scape_jax._core.chain import Optimizer
from scape_jax._core.checks import clamp_decay
from scape_jax._core.exchange import StepStats
from scape_jax._core.method import Method
from scape_jax._core.wire import WireBytes, num_entries, scatter_gather_method_bytes
from scape_jax._optax.make_method import make_method


class DistributedLionState(NamedTuple):
    """Holds the state of `distributed_lion`.

    Attributes:
      count: int32 (), steps taken.
      momentum: like the parameters with a leading worker axis, float32 (W, *shape).
      stats: statistics of the last exchange.
    """

    count: jax.Array  # type: ignore[assignment]  # a tuple's method of that name is not needed
    momentum: Any
    stats: StepStats

    per_worker = ("momentum",)  # type: ignore[misc]


def distributed_lion(
    learning_rate: optax.ScalarOrSchedule,
    *,
    b1: float = 0.9,
    b2: float = 0.99,
    weight_decay: float = 0.0,
    weight_decay_mask: ParamMask = None,
    clip_norm: float | None = 1.0,
    axis_name: AxisName = None,
    skip_nonfinite: bool = True,
    skip_spike: float | None = None,
) -> Optimizer:
    """Builds Distributed Lion, a majority vote on the signs of local Lion updates that sends as much as `onebit`.

    Communicated per worker and step: (W-1)/W times 2 1/32 bits for each parameter and 2 for each row and column of a matrix,
    and 16 bytes in an all-reduce. State: 4 bytes per parameter and worker.

    One bit cannot encode 0, so ties alternate in sign. Rows and columns in which no worker has ever had a gradient
    stay fixed, apart from weight decay, and a worker has no vote on a word of 32 entries in which it has had none. One
    worker takes the steps of `optax.lion`, except that other entries without any gradient also step up and down.

    Args:
      learning_rate: eta, size of every step; for Lion usually a third to a tenth of AdamW's.
      b1: weight of the momentum in a worker's vote.
      b2: decay of the momentum.
      weight_decay: lam, multiplied by eta: for the decay of an AdamW run, raise it by the factor by which eta is smaller.
      weight_decay_mask: as in `scape`.
      clip_norm: a limit for the mean gradient's norm. Each of W workers clips at sqrt(W) times that. None disables it.
      axis_name, skip_nonfinite, skip_spike: as in `all_reduce_gradients`.

    Raises:
      ValueError: a setting is outside its range.
      TypeError: a parameter is not a real floating-point array; names its path.

    Example:
      >>> import jax.numpy as jnp, scape_jax
      >>> tx = scape_jax.distributed_lion(1e-4, weight_decay=1.0)
      >>> params = {"w": jnp.ones((64, 128))}
      >>> updates, state = tx.update(params, tx.init(params), params)

    References:
      Distributed Lion, arXiv 2404.00438; Lion, arXiv 2302.06675.
    """
    for name, value in (("b1", b1), ("b2", b2)):
        check_number(name, value, "in [0, 1)", lambda b: 0 <= b < 1, "Typical: b1=0.9, b2=0.99.")
    b1, b2 = clamp_decay(b1), clamp_decay(b2)

    def step(grads, fields, params, count):
        del params
        proposed, treedef = jax.tree.flatten(optax.tree.update_moment(grads, fields["momentum"], b1, 1))
        momentum = optax.tree.update_moment(grads, fields["momentum"], b2, 1)
        return treedef.unflatten(majority_vote(proposed, count, axis_name)), {"momentum": momentum}

    return make_method(
        DistributedLionState,
        step,
        _wire_bytes,
        axis_name=axis_name,
        learning_rate=learning_rate,
        weight_decay=weight_decay,
        weight_decay_mask=weight_decay_mask,
        clip_norm=clip_norm,
        skip_nonfinite=skip_nonfinite,
        skip_spike=skip_spike,
    )


def _wire_bytes(params: Params, num_workers: int, step: int | None = None, **_: Any) -> WireBytes:
    to_owner, answer = vote_bytes([jnp.shape(p) for p in jax.tree.leaves(params)], num_workers)
    return scatter_gather_method_bytes(
        params, num_workers, num_entries(params), to_owner, answer, num_dense=0
    )


DISTRIBUTED_LION = Method(
    summary="a majority vote on the signs of Lion",
    build=distributed_lion,
    settings=("b1", "b2"),
    sent_bytes=_wire_bytes,
    state_bytes=4,
    update_bytes=28,
    finetuning_rate=0.2,  # a guess for steps that are signs
)
