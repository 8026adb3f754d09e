"""Defines `value_and_grad`, which leaves gradients unreduced on each worker so that they can be compressed."""

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.adapters.flatten import is_nnx_object, nnx
from _scape_common.adapters.look_ahead import find_residuals, look_ahead
from _scape_common.checks import check_integer
from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.user_mesh import is_bound
from _scape_common.typing import OptState
from scape_jax._core.exchange import communicating_states
from scape_jax._core.flax_boxes import OVERWRITTEN
from scape_jax._grad.check import check
from scape_jax._grad.data_parallel import differentiate_on_workers
from scape_jax._grad.loss_call import LossCall, LossSpec, unwrap_aux
from scape_jax._optax.chain_checks import is_traced
from scape_jax._optax.per_worker_gradient import PerWorkerGradient

_EXPECTED = "look_ahead must be an nnx.Optimizer, a TrainState or the pair (tx, opt_state)"


def value_and_grad(
    loss_fn: Callable[..., Any],
    argnums: Any = 0,
    has_aux: bool = False,
    *,
    axis_name: AxisName,
    look_ahead: Any = None,
    accumulate: int = 1,
    batch_argnums: int | str | Sequence[int | str] | None = None,
    batch_axis: Any = 0,
    local_statistics: bool = False,
) -> Any:
    """Works like `jax.value_and_grad` and `nnx.value_and_grad`, but does not sum the gradients over the workers.

    Each worker computes `loss_fn` on its shard of the batch, and its reductions over rows are completed over all workers. So
    the loss, the mean of the gradients, the auxiliary values and a module's state are those of the global batch. Use it in a
    jitted step under `jax.set_mesh`. Inside pmap or shard_map the loss is that of one worker, and the workers' are averaged.

    Args:
      loss_fn: (parameters, batch, ...) -> the loss of that batch. It may change the state of objects of flax.nnx among its
        arguments. An attribute `batch_weight` means what it does in `make_train_step`, and takes the arguments that hold the
        batch, or any of the loss function's by their names.
      argnums: the position of the parameters: a tree, an Equinox module, whose floating-point arrays are trained, or
        nnx.Modules, whose nnx.Params are; `nnx.DiffState(place, filter)` trains others.
      has_aux: loss_fn returns (loss, any tree).
      axis_name: mesh axis (or axes) of the workers, as the optimizer has it.
      look_ahead: the step's nnx.Optimizer or TrainState, or the pair (tx, opt_state). With SCAPE's default rule, each worker
        then computes the loss, its gradient and the auxiliary values where its unsent entries are about to take the
        parameters, which lowers the final loss. The parameters stay as they are. Other optimizers ignore it.
      accumulate: micro-batches that each worker takes one after the other, with the memory of one. Sums, counts, maxima
        and a module's state are still the whole batch's. Statistics that the gradient needs are each micro-batch's, and
        those that only other results need take one more forward pass.
      batch_argnums: positions or names of the arguments that hold the batch. By default all arrays beside the parameters do,
        except scalars and keys.
      batch_axis: the axis of the rows in the arrays of the batch, such as 1 if time comes first; a vector has only one. Or a
        tree of axes like the batch, as `in_axes` of jax.vmap is, which is a tuple if several arguments hold the batch.
      local_statistics: let each worker use its own batch statistics, as in a normalization or a balancing loss, which saves
        their round trips. A loss that mixes its rows is then not refused, but averaged over the workers.

    Returns:
      A function with the arguments of `loss_fn` that returns (loss, gradients), or ((loss, aux), gradients). Each gradient
      is a pytree node whose `value` has a row for each worker.

      Its method `check` takes the same arguments, outside of jit, and changes nothing. It compares the workers' mean loss
      and gradient with those of `jax.value_and_grad` on the whole batch, and raises a ValueError if they differ. It warns
      if local statistics, low precision or a single worker kept it from comparing exactly.

    Raises:
      ValueError: there is no such axis, no batch among the arguments, its rows do not divide among the workers, or the
        loss needs rows of other workers.

    Example:
      >>> import jax, jax.numpy as jnp, optax, scape_jax
      >>> tx = optax.chain(scape_jax.scape(1e-3, density=0.1, axis_name="data"))
      >>> loss_fn = lambda params, batch: jnp.mean((batch @ params["w"]) ** 2)
      >>> @jax.jit
      ... def step(params, state, batch):
      ...     grad_fn = scape_jax.value_and_grad(loss_fn, axis_name="data", look_ahead=(tx, state))
      ...     loss, grads = grad_fn(params, batch)
      ...     updates, state = tx.update(grads, state, params)
      ...     return optax.apply_updates(params, updates), state, loss
      >>> with jax.set_mesh(jax.sharding.Mesh(jax.devices()[:2], ("data",))):
      ...     params = {"w": jnp.ones((64, 128))}
      ...     params, state, loss = step(params, tx.init(params), jnp.ones((8, 64)))
    """
    check_integer("accumulate", accumulate, 1, "1 is no accumulation.")
    # An nnx.DiffState has the position of the model and a filter of its trained variables.
    at, wrt = (argnums.argnum, argnums.filter) if hasattr(argnums, "argnum") else (argnums, None)
    check_integer("argnums", at, 0, "Put all that is trained into one argument.")
    if not axis_tuple(axis_name):
        raise ValueError(
            f"axis_name must name the workers' axis, got {axis_name!r}. One worker is an axis of size 1; without a mesh use "
            "jax.value_and_grad."
        )
    places = (batch_argnums,) if isinstance(batch_argnums, int | str) else batch_argnums
    loss = LossSpec(
        loss_fn, at, wrt, has_aux, axis_tuple(axis_name), accumulate, places, batch_axis, local_statistics
    )

    @functools.wraps(loss_fn)
    def grad_fn(*args: Any, **kwargs: Any) -> Any:
        call = LossCall(loss, args, kwargs)
        points = find_points(look_ahead, call)
        value, grads, (aux, (overwritten, variables)) = differentiate_on_workers(call, call.arrays, points)
        call.write(variables, jnp.isfinite(value))
        grads = grads if is_bound(loss.axes) else [PerWorkerGradient(x, loss.axes) for x in grads]
        return ((value, unwrap_aux(aux)) if has_aux else value), call.unflatten_gradients(grads, overwritten)

    grad_fn.check = lambda *args, **kwargs: check(loss, args, kwargs)  # type: ignore[attr-defined]
    return grad_fn


def find_points(optimizer: Any, call: LossCall) -> list[Any]:
    """Returns for each trained array the workers' look-ahead values (W, *shape), or None if they use the array as it is.

    Raises:
      ValueError: the state is a constant of a jitted step, so it would never be the current one.
    """
    trained = call.arrays.trained
    if optimizer is None:
        return [None] * len(trained)
    tx, state = _tx_and_state(optimizer)
    if is_traced(trained) and (residuals := find_residuals(state)) and not is_traced(residuals):
        raise ValueError(
            "look_ahead got an optimizer state from outside of the jitted step, which would never change. Call "
            "value_and_grad inside the step, with the optimizer or state that the step gets as an argument."
        )
    params = call.unflatten_gradients(trained, call.arrays.overwritten)
    if is_nnx_object(optimizer):  # which hands its transformation plain arrays
        params, state = nnx().as_pure((params, state))
    if hasattr(optimizer, "apply_gradients") and isinstance(params, Mapping) and OVERWRITTEN in params:
        # With fp8 layers, a TrainState hands its transformation only "params". The other collection's leaves come first.
        of_fp8 = [None] * len(jax.tree.leaves(params[OVERWRITTEN]))
        return call.select_trained(of_fp8 + look_ahead(tx, state, params["params"]))
    return call.select_trained(look_ahead(tx, state, params))


def _tx_and_state(optimizer: Any) -> tuple[Any, OptState]:
    if hasattr(optimizer, "tx") and hasattr(optimizer, "opt_state"):
        return optimizer.tx, optimizer.opt_state
    is_pair = isinstance(optimizer, tuple | list) and len(optimizer) == 2 and not hasattr(optimizer, "init")
    if not is_pair:
        raise TypeError(
            f"{_EXPECTED}, got {type(optimizer).__name__}. It needs both the optimizer and its state."
        )
    tx, state = optimizer
    if not hasattr(tx, "init") or hasattr(state, "opt_state") or not communicating_states(state):
        raise TypeError(
            f"{_EXPECTED} of one of our optimizers, got ({type(tx).__name__}, {type(state).__name__}). "
            "Pass the transformation, and then what its init has returned."
        )
    return tx, state
