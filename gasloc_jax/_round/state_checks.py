"""Checks that a state belongs to its round: the same number of workers, optimizers and model.

Only shapes are compared, before anything is compiled.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from _scape_common.adapters.partition import EMPTY_REST, Rest
from _scape_common.arrays.trees import describe_mismatch, named_leaves, tree_signature
from _scape_common.typing import OptState, Params, PyTree
from gasloc_jax._round.local_step import InnerState
from gasloc_jax._round.worker_round import RoundState


class StateChecker:
    """Checks the states that are given to one round. Once a state has passed, the next ones like it cost a look-up.

    Args:
      num_workers: W.
      like: from the parts of one worker's model to the ShapeDtypeStructs of a round's state.
    """

    def __init__(self, num_workers: int, like: Callable[[Any, Rest], RoundState]):
        self._num_workers, self._like = num_workers, like
        self._known: set[Any] = set()
        self._model: Any = None  # ShapeDtypeStructs of one worker's parameters, after `remember_model`

    def remember_model(self, params: Params) -> None:
        """Remembers the model, so that the states of others are refused."""
        self._model = jax.tree.map(lambda x: jax.ShapeDtypeStruct(np.shape(x), np.float32), params)
        self._known.clear()

    def check(self, state: OptState) -> None:
        """Raises ValueError if `state` belongs to another round, and says what differs."""
        comparable = _drop_transient_fields(state)
        if (signature := tree_signature(comparable)) in self._known:
            return
        if np.shape(state.round) != (self._num_workers,):
            raise ValueError(
                f"this round has {self._num_workers} workers, but the state has another number: its `round` has shape "
                f"{np.shape(state.round)}. Convert it by round.resize(state), or start again from its mean: "
                "round.init(old_round.mean_params(state))."
            )
        like = self._like(self._validate_params(state), _non_trainable_structs(state))
        mismatch = describe_mismatch(comparable, _drop_transient_fields(like))
        if mismatch is None and like.anchor is not None and state.anchor is None:
            mismatch = "it lacks the anchor, which rounds with fragments or a delay keep"
        if mismatch:
            raise ValueError(
                f"the state belongs to other optimizers or another model than this round's: {mismatch}. Use what "
                "init(params) or the round before returned."
            )
        self._known.add(signature)

    def check_resizable(self, state: OptState) -> RoundState:
        """Validates a state of any number of workers, and returns the ShapeDtypeStructs that it would have here."""
        _drop_transient_fields(state)
        like = self._like(self._validate_params(state), _non_trainable_structs(state))
        mismatch = describe_mismatch(per_worker_structs(state.inner), per_worker_structs(like.inner))
        if mismatch is None and _outer_state_structure(state.outer) != _outer_state_structure(like.outer):
            mismatch = f"its outer state is a {type(state.outer).__name__} of another optimizer"
        if mismatch:
            raise ValueError(
                f"the state cannot be resized, since it belongs to other optimizers or another model: {mismatch}. Build "
                "this round with the same arguments as the one that made the state, except for the mesh."
            )
        return like

    def _validate_params(self, state: RoundState) -> Any:
        """Checks that a state's parameters are this round's model, and returns one worker's ShapeDtypeStructs."""
        workers = np.shape(state.round)[:1]
        for name, x in named_leaves(state.params):
            if np.shape(x)[:1] != workers:
                raise ValueError(
                    f"the state's array {name!r} has shape {np.shape(x)}, without a leading axis for its "
                    f"{workers[0] if workers else 'no'} workers. Pass the state of all workers, or make one from a "
                    "worker's parameters by init(params)."
                )
        params = per_worker_structs(state.params)
        if self._model is not None and (differs := describe_mismatch(params, self._model)):
            raise ValueError(
                f"the state belongs to another model than the one that this round was initialized with: {differs}. Make a "
                "round for each model."
            )
        return params


def per_worker_structs(tree: PyTree) -> Any:
    """Returns the ShapeDtypeStructs of a pytree without its leading worker axis."""
    return jax.tree.map(lambda x: jax.ShapeDtypeStruct(x.shape[1:], x.dtype), tree)


def _non_trainable_structs(state: RoundState) -> Rest:
    """Returns the ShapeDtypeStructs of one device's non-trainable model state."""
    if not isinstance(state.inner, InnerState):
        return EMPTY_REST
    # Its arrays have an axis of the workers, and then one of an island's devices.
    of_worker = per_worker_structs(state.inner.rest)
    return per_worker_structs(of_worker)


def _outer_state_structure(outer: OptState) -> list[Any]:
    """Returns the structure and types of an outer state, ignoring residuals, which depend on the number of workers."""
    has_residual = lambda x: bool(getattr(type(x), "per_worker", ()))  # noqa: E731
    nodes, treedef = jax.tree.flatten(outer, is_leaf=has_residual)
    structure: list[Any] = [treedef]
    for node in filter(has_residual, nodes):
        names = [name for name in node._fields if name not in node.per_worker]
        structure.append((type(node), [_outer_state_structure(getattr(node, name)) for name in names]))
    return structure


def _drop_transient_fields(state: OptState) -> RoundState:
    """Returns a round's state without the fields that exist only between its two halves."""
    if not isinstance(state, RoundState):
        raise ValueError(
            f"a round takes the RoundState that init(params) or the last round returned, not a {type(state).__name__}. To "
            "continue other training, pass its parameters to init(params)."
        )
    return state._replace(anchor=None, arrival=None)
