"""Accumulates the loss, gradients, auxiliary values and model state updates over micro-batches."""

import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.adapters.micro_batches import scale_by_share, split_micro_batches
from _scape_common.adapters.partition import Changes, Rest, apply_changes
from _scape_common.mesh.shared_map import loop_over_workers
from _scape_common.typing import Batch, Params, PyTree

# The key of auxiliary values that must not be averaged, such as counts and predictions.
UNWEIGHTED = "(unweighted)"
HALFWAY = "(halfway)"


class LossAndGrads(NamedTuple):
    """Holds the results of differentiating the loss function on one batch.

    Attributes:
      loss, grads, aux: means over the micro-batches; float32 where there are several.
      changes: updates of the non-trainable state, which is carried from one micro-batch to the next.
      unweighted: the auxiliary values under UNWEIGHTED, with an axis of the micro-batches; None without any.
    """

    loss: jax.Array
    grads: Any
    aux: dict[str, jax.Array]
    changes: Changes
    unweighted: Any = None


def accumulate_gradients(
    loss_fn: Callable[[Any, Any], Any],
    params: Params,
    rest: Rest,
    batch: Batch,
    *,
    accumulate: int = 1,
    has_aux: bool = False,
    share: Callable[[Any], jax.Array] | None = None,
    frozen: Sequence[bool] = (),
    halves: bool = False,
) -> LossAndGrads:
    """Computes the loss and gradients of a partitioned model, averaged over `accumulate` micro-batches.

    Args:
      loss_fn, has_aux: as the user gave them.
      params, rest: the results of `partition_model`.
      batch: a tree of arrays whose leading axis `accumulate` divides.
      accumulate: the number of sequential micro-batches. Only one's activations are held at a time.
      share: maps a micro-batch to its weight relative to the mean weight; None weights all equally. It must be a
        `jax.tree_util.Partial` if workers may share a device.
      frozen: for each parameter, whether its gradient is replaced by 0. By default none is.
      halves: loop over each half of several micro-batches separately, and return the loss in between as aux[HALFWAY].
    """

    def run(params: Params, rest: Rest, micro_batch: Batch) -> tuple[jax.Array, Any]:
        if any(frozen):
            leaves, treedef = jax.tree.flatten(params)
            stopped = [lax.stop_gradient(x) if stop else x for x, stop in zip(leaves, frozen, strict=True)]
            params = treedef.unflatten(stopped)
        loss, aux, changes = rest.run(loss_fn, params, micro_batch, has_aux)
        return loss, (aux, changes)

    return loop_over_workers(functools.partial(_scan_micro_batches, run, accumulate, halves))(
        params, rest, batch, share
    )


def _scan_micro_batches(
    run: Callable[..., Any],
    accumulate: int,
    halves: bool,
    params: Params,
    rest: Rest,
    batch: Batch,
    share: Callable[[Any], jax.Array] | None,
) -> LossAndGrads:
    """Accumulates one worker's gradients of `run`, which maps (params, rest, micro-batch) to (loss, (aux, changes))."""

    def value_and_grad(params: Params, rest: Rest, micro_batch: Batch) -> LossAndGrads:
        (loss, (aux, changes)), grads = jax.value_and_grad(run, has_aux=True, allow_int=True)(
            params, rest, micro_batch
        )
        # Integer parameters, which must be frozen, have no gradient.
        grads = jax.tree.map(
            lambda g, p: jnp.zeros_like(p) if g.dtype == jax.dtypes.float0 else g, grads, params
        )
        unweighted = aux.pop(UNWEIGHTED, None)
        return LossAndGrads(loss, grads, aux, changes, unweighted)

    if accumulate == 1:
        loss, grads, aux, changes, unweighted = value_and_grad(params, rest, batch)
        if share is not None:
            loss, grads, aux = scale_by_share((loss, grads, aux), share(batch))
        return LossAndGrads(loss, grads, aux, changes, jax.tree.map(lambda x: x[None], unweighted))
    micro = split_micro_batches(batch, accumulate)

    # Each term is scaled before it is added, since dividing after the loop would be one more pass over all gradients.
    def add_micro_batch(carry: PyTree, micro_batch: Batch) -> Any:
        total, held = carry
        loss, grads, aux, changes, unweighted = value_and_grad(params, apply_changes(rest, held), micro_batch)
        terms = jax.tree.map(lambda x: x.astype(jnp.float32), (loss, grads))
        if share is None:
            total = jax.tree.map(lambda a, b: a + b / accumulate, total, terms)
            aux = jax.tree.map(lambda x: x / accumulate, aux)
        else:
            terms, aux = scale_by_share((terms, aux), share(micro_batch))
            total = jax.tree.map(jnp.add, total, terms)
        held = [old if x is None else x for old, x in zip(held, changes, strict=True)]
        return (total, held), (aux, unweighted)

    zeros = jax.tree.map(lambda p: jnp.zeros_like(p, jnp.float32), params)
    carry = (jnp.zeros((), jnp.float32), zeros), _mutated_leaves(run, params, rest, micro)
    if halves:
        middle, first = lax.scan(add_micro_batch, carry, jax.tree.map(lambda x: x[: accumulate // 2], micro))
        carry, second = lax.scan(add_micro_batch, middle, jax.tree.map(lambda x: x[accumulate // 2 :], micro))
        aux, unweighted = jax.tree.map(lambda *parts: jnp.concatenate(parts), first, second)
        aux[HALFWAY] = middle[0][0][None]  # the loss of the first half
    else:
        carry, (aux, unweighted) = lax.scan(add_micro_batch, carry, micro)
    (loss, grads), changes = carry
    return LossAndGrads(loss, grads, jax.tree.map(lambda x: jnp.sum(x, axis=0), aux), changes, unweighted)


def _mutated_leaves(run: Callable[..., Any], params: Params, rest: Rest, micro: Batch) -> Changes:
    """Returns the non-trainable leaves that the loss function mutates, with None for those that a scan need not carry."""
    leaves = jax.tree.leaves(rest)
    if not leaves:
        return []
    _, (_, changes) = jax.eval_shape(run, params, rest, jax.tree.map(lambda x: x[0], micro))
    return [None if new is None else old for old, new in zip(leaves, changes, strict=True)]
