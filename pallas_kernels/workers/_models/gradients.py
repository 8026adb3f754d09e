"""Loss and gradients over micro-batches, with auxiliary values and changes of the model's state; both libraries need it."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from pallas_kernels.workers._mesh.shared_map import one_by_one
from pallas_kernels.workers._models.model import Changes, Rest, replaced
from pallas_kernels.workers._models.weights import micro_batches, weighted

# The name of auxiliary values that are no means, such as counts and predictions.
UNWEIGHTED = "(unweighted)"


class Evaluated(NamedTuple):
    """What the loss function gave for a batch.

    Attributes:
      loss, grads, aux: means over the micro-batches; float32 where there are several.
      changes: of the model's rest, see `model.py`. Each micro-batch goes on with what the last one left.
      unweighted: the auxiliary values under UNWEIGHTED, with an axis of the micro-batches; None without any.
    """

    loss: jax.Array
    grads: Any
    aux: dict[str, jax.Array]
    changes: Changes
    unweighted: Any = None


def evaluate(
    loss_fn: Callable[[Any, Any], Any],
    params: Any,
    rest: Rest,
    batch: Any,
    *,
    accumulate: int = 1,
    has_aux: bool = False,
    share: Callable[[Any], jax.Array] | None = None,
    frozen: Sequence[bool] = (),
) -> Evaluated:
    """Evaluates the loss function of a model that `divided` has taken apart.

    Args:
      loss_fn, has_aux: as the user gave them.
      params, rest: the parts of the model.
      batch: a tree of arrays whose leading axis `accumulate` divides.
      accumulate: micro-batches, one after the other; the memory of one is needed.
      share: from a part of the batch to its weight over the mean one; None: all parts count equally. A
        `jax.tree_util.Partial` if workers may share a device.
      frozen: for each parameter whether its gradient is not wanted, which is then 0; (): all are.
    """

    def run(params: Any, rest: Rest, part: Any) -> tuple[jax.Array, Any]:
        if any(frozen):
            leaves, treedef = jax.tree.flatten(params)
            stopped = [lax.stop_gradient(x) if stop else x for x, stop in zip(leaves, frozen, strict=True)]
            params = treedef.unflatten(stopped)
        loss, aux, changes = rest.run(loss_fn, params, part, has_aux)
        return loss, (aux, changes)

    return one_by_one(functools.partial(_over_parts, run, accumulate))(params, rest, batch, share)


def _over_parts(
    run: Callable[..., Any],
    accumulate: int,
    params: Any,
    rest: Rest,
    batch: Any,
    share: Callable[[Any], jax.Array] | None,
) -> Evaluated:
    """`evaluate` of one worker; run: (params, rest, micro-batch) -> (loss, (aux, changes))."""

    def value_and_grad(params: Any, rest: Rest, part: Any) -> Evaluated:
        (loss, (aux, changes)), grads = jax.value_and_grad(run, has_aux=True, allow_int=True)(
            params, rest, part
        )
        # Whole numbers among the parameters, which only a frozen part may hold, have no gradient.
        grads = jax.tree.map(
            lambda g, p: jnp.zeros_like(p) if g.dtype == jax.dtypes.float0 else g, grads, params
        )
        unweighted = aux.pop(UNWEIGHTED, None)
        return Evaluated(loss, grads, aux, changes, unweighted)

    if accumulate == 1:
        loss, grads, aux, changes, unweighted = value_and_grad(params, rest, batch)
        if share is not None:
            loss, grads, aux = weighted((loss, grads, aux), share(batch))
        return Evaluated(loss, grads, aux, changes, jax.tree.map(lambda x: x[None], unweighted))
    micro = micro_batches(batch, accumulate)

    # Shares of the mean are added up: dividing the sums after the loop would be one more pass over all gradients.
    def add(carry: Any, part: Any) -> Any:
        total, held = carry
        loss, grads, aux, changes, unweighted = value_and_grad(params, replaced(rest, held), part)
        new = jax.tree.map(lambda x: x.astype(jnp.float32), (loss, grads))
        if share is None:
            total = jax.tree.map(lambda a, b: a + b / accumulate, total, new)
            aux = jax.tree.map(lambda x: x / accumulate, aux)
        else:
            new, aux = weighted((new, aux), share(part))
            total = jax.tree.map(jnp.add, total, new)
        held = [old if x is None else x for old, x in zip(held, changes, strict=True)]
        return (total, held), (aux, unweighted)

    zeros = jax.tree.map(lambda p: jnp.zeros_like(p, jnp.float32), params)
    start = (jnp.zeros((), jnp.float32), zeros), _that_change(run, params, rest, micro)
    ((loss, grads), changes), (aux, unweighted) = lax.scan(add, start, micro)
    return Evaluated(loss, grads, jax.tree.map(lambda x: jnp.sum(x, axis=0), aux), changes, unweighted)


def _that_change(run: Callable[..., Any], params: Any, rest: Rest, micro: Any) -> Changes:
    """For each leaf of the rest its value if the loss function changes it, else None: the loop need not carry it."""
    leaves = jax.tree.leaves(rest)
    if not leaves:
        return []
    _, (_, changes) = jax.eval_shape(run, params, rest, jax.tree.map(lambda x: x[0], micro))
    return [None if new is None else old for old, new in zip(leaves, changes, strict=True)]
