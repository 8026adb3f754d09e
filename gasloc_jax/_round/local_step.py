"""Builds a worker's local step between two exchanges, for any optax transformation and any model."""

import contextlib
import functools
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, NamedTuple

import jax
import optax

from _scape_common.adapters.gradients import split_model_loss
from _scape_common.adapters.look_ahead import look_ahead_on_worker
from _scape_common.adapters.micro_batches import scale_by_share
from _scape_common.adapters.partition import EMPTY_REST, Rest, apply_changes
from _scape_common.checks import check_integer
from _scape_common.typing import Batch, Filter, Params, Scalar
from gasloc_jax._checks import reads_loss
from gasloc_jax._round.preflight import NO_GRADIENTS

# The island's axes, while a round traces a step.
_island: ContextVar[tuple[str, ...]] = ContextVar("island", default=())


class LocalStep(NamedTuple):
    """Pairs an inner step with the function that initializes its state.

    Attributes:
      init: params -> inner state.
      step: (params, inner state, batch) -> (params, inner state, metrics), metrics a dict of scalars. Its entry "aux" may
        be a dict of more, which count by the weights of their batches as the loss does. If `step` has the attribute
        `batch_weight` (see `make_local_step`) and batches have weights, it is called with a fourth argument: the factor for
        loss and gradients with which their mean over the devices of an island is the mean over all targets.
      wrt: what a round trains of a model, as given to `make_local_step`. The inner state comes as an `InnerState` if that is
        not a whole tree.
    """

    init: Callable[[Any], Any]
    step: Callable[[Any, Any, Any], tuple[Any, Any, dict[str, Any]]]
    wrt: Any = None


class InnerState(NamedTuple):
    """Holds the inner state of a model that also has non-trainable state.

    Attributes:
      opt_state: of the inner optimizer.
      rest: everything else in the model; each device has its own, so that its arrays have an axis of size 1 here.
    """

    opt_state: Any
    rest: Rest


InnerState.per_worker = ("rest",)  # type: ignore[attr-defined]


def make_local_step(
    loss_fn: Callable[[Any, Any], Any],
    tx: optax.GradientTransformation,
    *,
    value_and_grad: Callable[[Callable], Callable[[Any, Any], tuple[jax.Array, Any]]] = jax.value_and_grad,
    accumulate: int = 1,
    wrt: Filter = None,
    has_aux: bool = False,
    local_statistics: bool = False,
) -> LocalStep:
    """Builds the inner step for a loss function and any optax transformation.

    Communicates only among the devices of an island.

    Args:
      loss_fn: (model, batch) -> the scalar loss of a worker's batch, whose results do not depend on how an island's devices
        and micro-batches split it. The model is any tree of parameters, or a flax.nnx.Module, whose state it may change. An
        attribute `batch_weight`, a function batch -> float32 () or None, declares the loss a weighted mean of its rows, and
        gives the sum of those weights. A round then also weights the losses of its steps by it.
      tx: the inner optimizer. On an island of several devices it must average gradients over them itself, as
        scape_jax.scape(..., axis_name="data") does.
      value_and_grad: makes a function (params, batch) -> (loss, gradients) from `loss_fn`, for gradients of your own. It
        knows neither state of a model nor auxiliary values.
      accumulate: micro-batches per step, one after the other; clipping and counting happen once a step.
      wrt: what is trained. For a module a filter of flax.nnx, None for nnx.Param; for a dict the name of one entry, None for
        the whole tree. The rest of the model stays with its worker: it is not exchanged.
      has_aux: loss_fn returns (loss, a dict). Scalars in it become metrics. With `wrt`, what has
        the name of another entry of the model is its new value.
      local_statistics: let each device of an island use its own batch statistics, as in `scape_jax.value_and_grad`.

    Returns:
      A LocalStep with the metric "loss".

    Raises:
      ValueError: accumulate is below 1, or value_and_grad comes with what it does not know.

    Example:
      >>> import jax.numpy as jnp, optax, gasloc_jax
      >>> step = gasloc_jax.make_local_step(lambda params, x: jnp.mean(x @ params["w"]), optax.adamw(1e-3), accumulate=4)
      >>> params = {"w": jnp.ones(3)}
      >>> params, state, metrics = step.step(params, step.init(params), jnp.ones((8, 3)))
    """
    check_integer("accumulate", accumulate, 1, "1 is no accumulation.")
    has_custom_grad = value_and_grad is not jax.value_and_grad
    if has_custom_grad and (accumulate > 1 or has_aux):
        raise ValueError(
            "value_and_grad cannot be combined with accumulate or has_aux. Leave value_and_grad out."
        )
    update = optax.with_extra_args_support(tx).update
    # scape_jax's optimizers can write into the parameters, without an update tree of the same size.
    apply = getattr(tx, "apply", None)

    options: Any = {"accumulate": accumulate, "has_aux": has_aux, "local_statistics": local_statistics}

    def compute_gradients(
        params: Params, point: Params, rest: Rest, batch: Batch, share: Scalar
    ) -> tuple[jax.Array, Any, Any]:
        """Returns (loss, gradients, (auxiliary values, state changes)) at `point`, to which the optimizer looks ahead."""
        if not has_custom_grad:
            with jax.named_scope(NO_GRADIENTS) if _island.get() else contextlib.nullcontext():
                split = split_model_loss(loss_fn, params, rest, batch, _island.get(), **options)
                return split((params, rest), batch, share, point)
        if jax.tree.leaves(rest):
            raise ValueError(
                "value_and_grad does not work for a model with state or frozen parameters. Leave it out, and use "
                "accumulate for micro-batches."
            )
        loss_of_params = functools.wraps(loss_fn)(lambda params, batch: loss_fn(rest.join(params), batch))
        loss, grads = value_and_grad(loss_of_params)(point, batch)
        if share is not None:
            loss, grads = scale_by_share((loss, grads), share)
        return loss, grads, ({}, [])

    def step(params, state, batch, share=None):
        rest, opt_state = EMPTY_REST, state
        if isinstance(state, InnerState):
            opt_state, rest = state.opt_state, jax.tree.map(lambda x: x[0], state.rest)
        point = look_ahead_on_worker(tx, opt_state, params)
        loss, grads, (aux, changes) = compute_gradients(params, point, rest, batch, share)
        value = loss
        if _island.get() and reads_loss(opt_state):  # its devices must all decide alike
            with jax.named_scope(NO_GRADIENTS):
                value = jax.lax.pmean(value, _island.get())
        if apply is not None:
            params, opt_state = apply(grads, opt_state, params, value=value)
        else:
            updates, opt_state = update(grads, opt_state, params, value=value)
            params = optax.apply_updates(params, updates)
        if isinstance(state, InnerState):
            state = InnerState(opt_state, jax.tree.map(lambda x: x[None], apply_changes(rest, changes)))
        else:
            state = opt_state
        return params, state, {"loss": loss} | ({"aux": aux} if has_aux else {})

    for name in ("batch_weight", "batch_on_host"):
        if hasattr(loss_fn, name):
            setattr(step, name, getattr(loss_fn, name))
    return LocalStep(tx.init, step, wrt)


def bind_island_axes(step: Callable[..., Any], axes: tuple[str, ...]) -> Callable[..., Any]:
    """Wraps a step so that `make_local_step`'s code inside it sees the island's mesh axes."""

    @functools.wraps(step)
    def step_on_island(*args: Any) -> Any:
        with _island.set(axes):
            return step(*args)

    return step_on_island if axes else step
