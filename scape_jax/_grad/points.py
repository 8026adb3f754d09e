"""Turns the argument `look_ahead` of `value_and_grad` into the points at which the workers compute their gradients."""

from typing import Any

from _scape_common.adapters.flatten import is_nnx_object, nnx
from _scape_common.adapters.look_ahead import find_residuals, look_ahead
from _scape_common.typing import OptState
from scape_jax._core.exchange import communicating_states
from scape_jax._grad.loss_call import LossCall
from scape_jax._optax.chain_checks import is_traced

_EXPECTED = "look_ahead must be an nnx.Optimizer, a TrainState or the pair (tx, opt_state)"


def find_points(optimizer: Any, call: LossCall) -> list[Any]:
    """Returns the workers' points (W, *shape) for each trained array of the call, or None where they do not look ahead.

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
