"""Checks that a state belongs to its round: the same number of workers, optimizers and model.

Only shapes are compared, before anything is compiled.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from _scape_common.adapters.partition import EMPTY_REST, Rest
from _scape_common.arrays.trees import describe_mismatch, named_leaves, tree_signature
from gasloc_jax._round.local_step import InnerState
from gasloc_jax._round.worker_round import RoundState


class OwnState:
    """Checks the states that are given to one round. Once a state has passed, the next ones like it cost a look-up.

    Args:
      num_workers: W.
      like: from the parts of one worker's model to the ShapeDtypeStructs of a round's state.
    """

    def __init__(self, num_workers: int, like: Callable[[Any, Rest], RoundState]):
        self._num_workers, self._like = num_workers, like
        self._known: set[Any] = set()
        self._model: Any = None  # ShapeDtypeStructs of one worker's parameters, after `began_with`

    def began_with(self, params: Any) -> None:
        """Remembers the model, so that the states of others are refused."""
        self._model = jax.tree.map(lambda x: jax.ShapeDtypeStruct(np.shape(x), np.float32), params)
        self._known.clear()

    def check(self, state: Any) -> None:
        """Raises ValueError if `state` belongs to another round, and says what differs."""
        comparable = _comparable(state)
        if (kind := tree_signature(comparable)) in self._known:
            return
        if np.shape(state.round) != (self._num_workers,):
            raise ValueError(
                f"a state must be of the {self._num_workers} workers of this round, got one whose `round` has shape "
                f"{np.shape(state.round)}. Convert it by round.resize(state), or start again from its mean: "
                "round.init(its_own_round.mean_params(state))."
            )
        like = self._like(self._one_worker(state), _rest_of(state))
        differs = describe_mismatch(comparable, _comparable(like))
        if differs is None and like.anchor is not None and state.anchor is None:
            differs = "it lacks the anchor, which rounds with fragments or a delay keep"
        if differs:
            raise ValueError(
                f"a state must be of the optimizers and the model of this round, got one of others: {differs}. Use what "
                "init(params) or the round before returned."
            )
        self._known.add(kind)

    def check_resizable(self, state: Any) -> RoundState:
        """As `check`, but for a state of any number of workers. Returns the ShapeDtypeStructs of such a state here."""
        _comparable(state)
        like = self._like(self._one_worker(state), _rest_of(state))
        differs = describe_mismatch(one_worker(state.inner), one_worker(like.inner))
        if differs is None and _kinds(state.outer) != _kinds(like.outer):
            differs = f"its outer state is a {type(state.outer).__name__} of another optimizer"
        if differs:
            raise ValueError(
                f"a state must be of the optimizers and the model of this round, whatever its workers, got one of others: "
                f"{differs}. Make this round as the other one was made, but for the mesh."
            )
        return like

    def _one_worker(self, state: RoundState) -> Any:
        """ShapeDtypeStructs of one worker's parameters, which must be those of this round's model."""
        workers = np.shape(state.round)[:1]
        for name, x in named_leaves(state.params):
            if np.shape(x)[:1] != workers:
                raise ValueError(
                    f"all arrays of a state must have an axis of its workers before all others, got shape "
                    f"{np.shape(x)} in {name!r} for {workers[0] if workers else 'no'} workers. "
                    "One worker's parameters are for init(params)."
                )
        params = one_worker(state.params)
        if self._model is not None and (differs := describe_mismatch(params, self._model)):
            raise ValueError(
                f"a state must be of the model that this round began with, got one of another: {differs}. Make a round for "
                "each model."
            )
        return params


def one_worker(tree: Any) -> Any:
    """ShapeDtypeStructs of one worker's part of a tree of all."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), tree)


def _rest_of(state: RoundState) -> Rest:
    """What one device has of the model beside its trained parameters, as ShapeDtypeStructs."""
    return one_worker(one_worker(state.inner.rest)) if isinstance(state.inner, InnerState) else EMPTY_REST


def _kinds(outer: Any) -> list[Any]:
    """Structure and types of an outer state, without its residuals, which depend on the number of workers."""
    has_residual = lambda x: bool(getattr(type(x), "per_worker", ()))  # noqa: E731
    nodes, treedef = jax.tree.flatten(outer, is_leaf=has_residual)
    kinds: list[Any] = [treedef]
    for node in filter(has_residual, nodes):
        rest = [_kinds(getattr(node, name)) for name in node._fields if name not in node.per_worker]
        kinds.append((type(node), rest))
    return kinds


def _comparable(state: Any) -> RoundState:
    """A state without the fields that exist in one half of a round only."""
    if not isinstance(state, RoundState):
        raise ValueError(
            f"a state must be the RoundState that init(params) or the round before returned, got a {type(state).__name__}. "
            "That of an optimizer alone, or of scape_jax.make_train_step, does not hold the workers' parameters: start from "
            "these by init(params)."
        )
    return state._replace(anchor=None, arrival=None)
