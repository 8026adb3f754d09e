"""Checks that an optimizer state matches its step's optimizer, model and number of workers.

It looks at structure and shapes, before anything is compiled.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import jax
import numpy as np
from jax.sharding import PartitionSpec

from _scape_common.arrays.trees import describe_mismatch, tree_signature
from _scape_common.mesh.axis import AxisName, axis_tuple
from _scape_common.mesh.replica import Replica, axes_in, is_spec, state_specs
from _scape_common.typing import Grads, OptState, Params, PyTree, Specs
from scape_jax._core.overlap import OverlapState

_ADVICE = "Use what init(params) or the step before returned."


class StateLayout:
    """Holds the expected shapes and specs of a step's optimizer state, and validates states against them cheaply.

    Args:
      like: ShapeDtypeStructs of the expected state.
      specs: its PartitionSpecs.
      workers: the workers' mesh axes.
      num_workers: W.
    """

    def __init__(self, like: PyTree, specs: Specs, workers: tuple[str, ...], num_workers: int):
        self.like, self.specs, self._num_workers = like, specs, num_workers
        self._signature = tree_signature(like)
        # For each leaf whether it has the axis of workers.
        leaf_specs = jax.tree.leaves(specs, is_leaf=is_spec)
        self._per_worker = [bool(set(axes_in(spec)) & set(workers)) for spec in leaf_specs]

    def migrate_and_check(self, state: OptState) -> OptState:
        """Returns the checked state, converted from other settings if need be. A current one is flattened once."""
        if tree_signature(state) != self._signature:
            state = convert_state(state, self.like)
            self.check(state)
        return state

    def check(self, state: OptState) -> None:
        """Raises ValueError, with a description of the mismatch, if `state` does not belong to this step."""
        if tree_signature(state) == self._signature:
            return
        intro = f"opt_state does not fit this step of {self._num_workers} workers"
        if isinstance(state, OverlapState):
            raise ValueError(
                f"{intro}. It belongs to a step with overlap=True. Call that step's flush, and then pass "
                "opt_state.optimizer."
            )
        if _is_round_state(state):
            raise ValueError(
                f"{intro}. It is the state of a round, a {type(state).__name__}. Give it to the round that made it, or pass "
                "that round's mean_params(state) to this step's init."
            )
        detail = describe_mismatch(state, self.like)
        if jax.tree.structure(state) != jax.tree.structure(self.like):
            raise ValueError(f"{intro}. It belongs to another optimizer or model: {detail}. {_ADVICE}")
        pairs = zip(jax.tree.leaves(state), jax.tree.leaves(self.like), strict=True)
        shapes = [(np.shape(x), y.shape) for x, y in pairs]
        per_worker_shapes = [
            pair for pair, per_worker in zip(shapes, self._per_worker, strict=True) if per_worker
        ]
        if all(len(actual) == len(expected) + 1 for actual, expected in shapes):
            raise ValueError(
                f"{intro}. It comes from inside a round, and has an extra leading axis: {detail}. Give the whole state to "
                "the round that made it."
            )
        if per_worker_shapes and all(actual == expected[1:] for actual, expected in per_worker_shapes):
            raise ValueError(
                f"{intro}. It is one worker's shard, without the axis of workers: {detail}. Inside shard_map each worker's "
                "shard keeps that axis, with size 1."
            )
        counts = {actual[0] if actual else 0 for actual, _ in per_worker_shapes}
        if len(counts) == 1 and (count := counts.pop()) != self._num_workers:
            raise ValueError(
                f"{intro}. It was made for {count} workers: {detail}. scape_jax.resize_workers(opt_state, "
                f"{self._num_workers}) converts it without losing its residuals."
            )
        raise ValueError(f"{intro}. It belongs to another model or other settings: {detail}. {_ADVICE}")


def convert_state(state: OptState, like: PyTree) -> OptState:
    """Adds and drops the buffers that a state has only for some leaves or settings, so that it has those of `like`.

    They differ if a leaf was sent densely and is now compressed, or the reverse, by a change of settings or of the release.
    Flax and Orbax restore None for what was not stored. State types take part by a method `_convert(like)`.
    """

    def is_convertible(node: object) -> bool:
        return hasattr(type(node), "_convert")

    def convert(node: Any, wanted: Any) -> Any:
        if not is_convertible(node) or type(node) is not type(wanted):
            return node
        return type(node)(*map(convert_state, node, wanted, strict=True))._convert(wanted)

    nodes, treedef = jax.tree.flatten(state, is_leaf=is_convertible)
    expected = jax.tree.leaves(like, is_leaf=is_convertible)
    if len(nodes) != len(expected) or not any(map(is_convertible, nodes)):
        return state
    return treedef.unflatten(map(convert, nodes, expected, strict=True))


def match_leaves(state: Any, like: Any, fields: Sequence[str], fill: Callable[..., Any] = np.zeros) -> Any:
    """Gives these fields an array exactly where `like` has one, making those that are missing by fill(shape, dtype)."""

    def match_leaf(leaf: Any, wanted: Any) -> Any:
        if wanted is None:
            return None
        return fill(wanted.shape, wanted.dtype) if leaf is None else leaf

    def match(tree: PyTree, wanted: PyTree) -> PyTree:
        leaves = leaves_or_none(tree)
        expected, treedef = jax.tree.flatten(wanted, is_leaf=lambda x: x is None)
        is_of_another_model = len(leaves) != len(expected)  # which the caller's check reports
        if is_of_another_model or [x is None for x in leaves] == [x is None for x in expected]:
            return tree
        return treedef.unflatten(map(match_leaf, leaves, expected, strict=True))

    return state._replace(**{name: match(getattr(state, name), getattr(like, name)) for name in fields})


def leaves_or_none(tree: PyTree) -> list[Any]:
    return jax.tree.leaves(tree, is_leaf=lambda x: x is None)


def infer_state_layout(
    init: Callable[[Any], Any],
    shard_map: Callable[..., Any],
    params: Params,
    param_specs: Specs,
    mesh: Any,
    axis_name: AxisName,
    replica: Replica | None,
) -> StateLayout:
    """Infers the global shapes and specs of the state that `init` creates on the mesh, by tracing only.

    `shard_map` takes (function, in_specs, out_specs) and maps the function over all devices.
    """
    workers = axis_tuple(axis_name)
    # A first trace for the structure of the state, from which its specs follow; a second one for its global shapes.
    local = jax.eval_shape(shard_map(init, (param_specs,), PartitionSpec()), params)
    specs = state_specs(local, (), (axis_name,), replica)
    like = jax.eval_shape(shard_map(init, (param_specs,), specs), params)
    return StateLayout(like, specs, workers, math.prod(mesh.shape[a] for a in workers))


def _is_round_state(state: OptState) -> bool:
    """Returns whether `state` looks like a gasloc_jax.RoundState, which this package cannot import."""
    return {"params", "inner", "outer"} <= set(getattr(type(state), "_fields", ()))


def check_local_state(
    state: OptState, init: Callable[[Any], Any], updates: Grads, parts: Any, converts: bool = True
) -> Any:
    """Returns `state`, converted if need be, after checking at trace time that `init` would create its like.

    Args:
      parts: the devices of this worker if it spans several, and else None. With several, nothing is checked here, because
        the step has checked the whole state.
      converts: whether to try `convert_state` on a mismatch before raising.

    Raises:
      ValueError: the state is for another number of workers, for another model, or not sharded over the workers.
    """
    if parts is not None:
        return state
    like = jax.eval_shape(init, updates)
    if converts and tree_signature(state) != tree_signature(like):
        state = convert_state(state, like)
    if tree_signature(state) != tree_signature(like):
        raise ValueError(
            "the optimizer's state is not one worker's shard for this model and this number of workers: "
            f"{describe_mismatch(state, like)}. Shard it by scape_jax.state_specs(opt_state), and convert a state of "
            "another number of workers by scape_jax.resize_workers."
        )
    return state
