"""What a transformation in front of an optimizer and that optimizer learn of each other in an optax.chain.

A chain hands on nothing but gradients, and only forwards. But what keeps a state on each worker must know the workers before
there is a gradient, and must stand still if the exchange behind it skips the step. Only the callers' frames show the chain.
"""

import contextvars
import itertools
from collections.abc import Iterator
from typing import Any

import jax

from scape_jax._core.chain import keep_if, step_was_taken
from scape_jax._core.exchange import communicating_states, is_in_front
from scape_jax._core.worker_types import AxisName
from scape_jax._entry.slips import frames, package

_asking = contextvars.ContextVar("asking", default=False)


class _Answer(Exception):
    """Carries an optimizer's axis_name out of whatever has wrapped it."""


def is_asking() -> bool:
    """Whether this call of `init` comes from `axis_behind`, which throws its result away."""
    return _asking.get()


def answer(axis_name: AxisName) -> None:
    """For the start of an optimizer's `init`, which ends here if `axis_behind` has called it."""
    if is_asking():
        raise _Answer(axis_name)


def axis_behind() -> AxisName:
    """Inside `init`: the axis_name of the optimizer in the nearest chain that has one of ours, or None."""
    token = _asking.set(True)
    try:
        for chain in _chains("init_fn"):
            for init in chain.get("init_fns") or [tx.init for _, tx in chain["transforms"]]:
                jax.eval_shape(lambda init=init, params=chain["params"]: init(params))
    except _Answer as found:
        return found.args[0]
    finally:
        _asking.reset(token)
    return None


def hold_those_in_front(old_state: Any, new_state: Any) -> None:
    """After an optimizer's `update`: takes back what the chain has collected of states in front, if the step is skipped."""
    if not communicating_states(new_state):
        return

    def held(new: Any, old: Any) -> Any:
        return keep_if(step_was_taken(old_state, new_state), new, old) if is_in_front(new) else new

    for chain in _chains("update_fn"):
        collected = chain["new_state"]
        for key in collected if isinstance(collected, dict) else range(len(collected)):
            if _has_front(collected[key]):
                collected[key] = jax.tree.map(held, collected[key], chain["state"][key], is_leaf=is_in_front)


def has_one_in_front() -> bool:
    """Inside an optimizer's `update`: whether its gradients have been through such a transformation."""
    return any(_has_front(chain["new_state"]) for chain in _chains("update_fn"))


def _has_front(state: Any) -> bool:
    return any(map(is_in_front, jax.tree.leaves(state, is_leaf=is_in_front)))


def _chains(function: str) -> Iterator[dict[str, Any]]:
    """The variables of the chains that are running, from the inside out. Beyond a frame of JAX lies another trace."""
    names = [f"{chain}.<locals>.{function}" for chain in ("chain", "named_chain")]
    for frame in itertools.takewhile(lambda frame: package(frame) != "jax", frames()):
        if frame.f_code.co_qualname in names and package(frame) == "optax":
            yield frame.f_locals
