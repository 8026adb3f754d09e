"""Differentiates the loss of a partitioned model, for the workers and micro-batches of a ready-made step or a round."""

from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.adapters.partition import Rest
from _scape_common.mesh.user_mesh import global_mesh
from _scape_common.split.loss import split_loss
from _scape_common.split.stages import Split, SplitLoss
from _scape_common.typing import Batch, Params, PyTree


def split_model_loss(
    loss_fn: Callable[[Any, Any], Any],
    params: Params,
    rest: Rest,
    batch: Batch,
    axes: tuple[str, ...],
    *,
    accumulate: int = 1,
    has_aux: bool = False,
    local_statistics: bool = False,
    frozen: Sequence[bool] = (),
) -> SplitLoss:
    """Returns the function ((params, rest), batch) -> (loss, gradients, (auxiliary values, state changes)) of one worker.

    Args:
      loss_fn, accumulate, has_aux, local_statistics: as the user gave them.
      params, rest: the results of `partition_model`.
      batch: this worker's rows.
      axes: the bound mesh axes over which the global batch is split.
      frozen: for each parameter, whether its gradient is replaced by 0. By default none is.
    """

    def run(params: Params, rest: Rest, batch: Batch) -> tuple[jax.Array, Any]:
        if any(frozen):
            leaves, treedef = jax.tree.flatten(params)
            stopped = [lax.stop_gradient(x) if stop else x for x, stop in zip(leaves, frozen, strict=True)]
            params = treedef.unflatten(stopped)
        loss, aux, changes = rest.run(loss_fn, params, batch, has_aux)
        return loss, (aux, changes)

    def differentiate(model: tuple[Params, Rest], batch: Batch) -> Any:
        (loss, results), grads = jax.value_and_grad(run, has_aux=True, allow_int=True)(*model, batch)
        return loss, with_integer_zeros(grads, model[0]), results

    split = split_loss(
        differentiate,
        (params, rest),
        batch,
        Split({a: lax.axis_size(a) for a in axes}, accumulate),
        global_mesh(axes),
        weight=getattr(loss_fn, "batch_weight", None),
        has_results=has_aux or bool(jax.tree.leaves(rest)),
        local_statistics=local_statistics,
    )
    if split.program and any(isinstance(x, jax.Ref) for x in split.program.graph.consts):
        raise ValueError(
            "the loss function closes over a reference, which JAX does not take into the workers' shard_map. Make it an "
            "ordinary variable of the model, or write your own step with scape_jax.value_and_grad."
        )
    return split


def with_integer_zeros(grads: PyTree, params: PyTree) -> Any:
    """Gives integer parameters, which must be frozen, gradients of their own dtype."""
    return jax.tree.map(lambda g, p: jnp.zeros_like(p) if g.dtype == jax.dtypes.float0 else g, grads, params)
