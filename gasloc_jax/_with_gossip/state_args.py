"""Flattens the state arguments of a user's step into a list of arrays, and attaches the gossip state to them.

Trees go through a step by being returned. Objects of flax.nnx are changed in place, and may be returned too.
"""

from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp

from _scape_common.adapters import flatten
from _scape_common.adapters.flatten import Structure, find_nodes, is_nnx_object, is_nnx_variable, nnx
from _scape_common.arrays.trees import path_name
from _scape_common.typing import Filter, PyTree

_ATTRIBUTE = "gossip"


class GossipState(NamedTuple):
    """Holds what gossip adds to a step's state. Every array has a leading worker axis W.

    It takes the place of the argument that holds the optimizer's state, or is the attribute `gossip` of an nnx.Optimizer, so
    that whatever saves the optimizer saves it too.

    Attributes:
      inner: that argument; None in an nnx.Optimizer.
      anchor, outer, round, steps, skipped: as in `RoundState`.
    """

    inner: Any
    anchor: Any
    outer: Any
    round: jax.Array
    steps: jax.Array
    skipped: jax.Array

    def __getattr__(self, name: str) -> Any:
        raise AttributeError(
            f"the state of all workers has no attribute {name!r}. step.mean(state) returns their mean, in the type that "
            "was given to step.init."
        )


def holds_optimizer(x: object) -> bool:
    """Returns whether `x` contains the state of an optax transformation."""
    if is_nnx_object(x):
        return hasattr(x, "opt_state")
    return bool(find_nodes(x, lambda node: type(node).__module__.startswith("optax.")))


def flatten_one_level(node: PyTree) -> tuple[list[tuple[Any, Any]], Any]:
    """Flattens only the top level of a pytree into ([(path, child)], treedef)."""
    return jax.tree.flatten_with_path(node, is_leaf=lambda x: x is not node)


def split(args: Sequence[Any]) -> tuple[Structure, list[Any]]:
    """Flattens the state arguments into (structure, arrays), leaving out the gossip state."""
    # The user's step must see its objects as they were.
    held = {id(x): (x, getattr(x, _ATTRIBUTE)) for x in args if _has_gossip_state(x)}.values()
    for x, _ in held:
        delattr(x, _ATTRIBUTE)
    try:
        return flatten.split([x.inner if isinstance(x, GossipState) else x for x in args])
    finally:
        for x, gossip in held:
            setattr(x, _ATTRIBUTE, nnx().data(gossip))


def get_gossip_state(arg: PyTree) -> GossipState | None:
    """Returns the gossip state that is attached to an argument, without `inner`, or None."""
    if isinstance(arg, GossipState):
        return arg._replace(inner=None)
    if not _has_gossip_state(arg):
        return None
    return jax.tree.map(lambda x: jax.tree.leaves(x)[0], getattr(arg, _ATTRIBUTE), is_leaf=is_nnx_variable)


def attach_gossip_state(arg: PyTree, gossip: GossipState) -> Any:
    """Attaches the gossip state to an argument, in place if that is an nnx object."""
    if not is_nnx_object(arg):
        return gossip._replace(inner=arg)
    if _has_gossip_state(arg) and jax.tree.structure(get_gossip_state(arg)) == jax.tree.structure(gossip):
        # Into the same variables, of which the user may hold an nnx.State.
        variables = find_nodes(getattr(arg, _ATTRIBUTE), is_nnx_variable)
        for variable, x in zip(variables, jax.tree.leaves(gossip), strict=True):
            variable.set_value(x)
    else:
        setattr(arg, _ATTRIBUTE, nnx().data(jax.tree.map(nnx().OptState, gossip)))
    return arg


def _has_gossip_state(x: Any) -> bool:
    return is_nnx_object(x) and isinstance(getattr(x, _ATTRIBUTE, None), GossipState)


def find_exchanged_params(
    args: Sequence[Any], structure: Structure, leaves: Sequence[Any], wrt: Filter
) -> Any:
    """Returns the pytree of the parameters that gossip exchanges, with their indices in `leaves` as its leaves.

    Raises:
      ValueError: `wrt` selects nothing, or the optimizer's state as well.
    """
    first = structure.index_trees()[0]
    if is_nnx_object(args[0]):
        optimizer_filters = (
            x.wrt for x in args if is_nnx_object(x) and holds_optimizer(x) and hasattr(x, "wrt")
        )
        wrt = next(optimizer_filters, nnx().Param) if wrt is None else wrt
        subtree = nnx().to_pure_dict(nnx().filter_state(first, wrt))
    else:
        entries = {path_name(path): child for path, child in flatten_one_level(first)[0]}
        kept = None
        if find_nodes(first, is_nnx_variable):  # an nnx.State, in which an optimizer's may be
            kept, wrt = (nnx().Param, wrt) if isinstance(wrt, str | int | None) else (wrt, None)
        if wrt is not None and str(wrt) not in entries:
            raise ValueError(
                f"wrt must name the part of the step's first argument that holds the parameters, got {wrt!r}; it has "
                f"{list(entries)}. Use one of these."
            )
        subtree = entries.get("params", first) if wrt is None else entries[str(wrt)]
        if holds_optimizer(subtree):
            raise ValueError(
                "gossip must exchange parameters alone, but the step's first argument holds an optimizer's state too. Name "
                f"the part with the parameters by wrt=, one of {list(entries)}, or make them the first argument."
            )
        if kept is not None:
            selects = nnx().filterlib.to_predicate(kept)
            names = lambda path: tuple(getattr(key, "key", key) for key in path)  # noqa: E731
            subtree = jax.tree.map_with_path(
                lambda path, x: x if not is_nnx_variable(x) or selects(names(path), x) else None,
                subtree,
                is_leaf=is_nnx_variable,
            )
    found = jax.tree.leaves_with_path(subtree, is_leaf=lambda x: x is None)
    floats = {
        path_name(path): i
        for path, i in found
        if i is not None and jnp.issubdtype(leaves[i].dtype, jnp.floating)
    }
    if not floats:
        raise ValueError(
            f"the step's first argument must hold floating-point parameters, got a {type(args[0]).__name__} without any"
            f"{'' if wrt is None else f' in wrt={wrt!r}'}. Make the model the first argument, and select them by wrt=. "
            "Bind a graphdef by functools.partial."
        )
    # Outer optimizers take floats alone. Where nothing is left out they get the user's own tree, which a mask may follow.
    return subtree if len(floats) == len(found) else floats
