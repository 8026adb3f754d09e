"""Flattens the state arguments of a user's step into a list of arrays, and attaches the gossip state to them.

Trees go through a step by being returned. References and objects of flax.nnx are changed in place, and may be returned too.
"""

import dataclasses
from collections.abc import Container, Sequence
from typing import Any, NamedTuple

import jax

from _scape_common.adapters import flatten
from _scape_common.adapters.flatten import (
    Structure,
    find_nodes,
    is_array,
    is_equinox,
    is_nnx_object,
    is_nnx_variable,
    nnx,
)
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
        return hasattr(x, "opt_state") and not isinstance(x, nnx().Rngs)  # which has every attribute
    return bool(find_nodes(x, is_optax_state))


def find_holder(args: Sequence[Any], wrt: Filter) -> int:
    """Returns the position of the argument that carries the gossip state, which is the first with an optimizer."""
    # Version 0.3 took an nnx.Rngs for one. Where that did not fail, its stored states have this layout.
    accepts_rngs = wrt is not None or not is_nnx_object(args[0])
    holds = [
        holds_optimizer(x) or (accepts_rngs and is_nnx_object(x) and hasattr(x, "opt_state")) for x in args
    ]
    return holds.index(True) if any(holds) else 0


def is_optax_state(node: object) -> bool:
    return type(node).__module__.startswith("optax.")


def flatten_one_level(node: PyTree) -> tuple[list[tuple[Any, Any]], Any]:
    """Flattens only the top level of a pytree into ([(path, child)], treedef)."""
    return jax.tree.flatten_with_path(node, is_leaf=lambda x: x is not node)


def is_changed_in_place(arg: PyTree) -> bool:
    return is_nnx_object(arg) or any(map(_is_reference, jax.tree.leaves(arg)))


def _is_reference(x: object) -> bool:
    return isinstance(getattr(x, "aval", None), jax.ref.AbstractRef)  # far quicker than a test for jax.Ref


def _read(x: Any) -> Any:
    return x[...] if _is_reference(x) else x


def _write(old: Any, x: jax.Array) -> Any:
    """Returns a reference that holds `x`. It is `old`, unless `x` has just got the workers' axis."""
    if not _is_reference(old) or old.shape != x.shape:
        return jax.new_ref(x)
    old[...] = x
    return old


def static_numbers(args: Sequence[Any], step: Any) -> set[int]:
    """Returns the positions among the leaves at which a Python number stays static, as it does in the unchanged step.

    `jax.jit` traces all numbers, and `eqx.filter_jit` none. For other steps, those of Equinox modules are static.
    """
    structure, leaves = _flatten(args)
    nodes = jax.tree.leaves(structure.trees(leaves), is_leaf=is_equinox)
    is_static = [is_equinox(step) or is_equinox(node) for node in nodes for _ in jax.tree.leaves(node)]
    return set() if isinstance(step, jax.stages.Wrapped) else {i for i, x in enumerate(is_static) if x}


def split(args: Sequence[Any], numbers: Container[int]) -> tuple[Structure, list[Any]]:
    """Flattens the state arguments into (structure, arrays), reading references and leaving out the gossip state.

    Functions, strings and the like are static, and so are the Python numbers at the positions `numbers`.
    """
    structure, leaves = _flatten(args)

    def is_dynamic(i: int, x: Any) -> bool:
        return is_array(x) or _is_reference(x) or (isinstance(x, int | float) and i not in numbers)

    static = {i: x for i, x in enumerate(leaves) if not is_dynamic(i, x)}
    leaves = [x for i, x in enumerate(leaves) if i not in static]
    references = tuple(i for i, x in enumerate(leaves) if _is_reference(x))
    structure = dataclasses.replace(structure, static=tuple(static.items()), references=references)
    return structure, list(map(_read, leaves)) if references else leaves


def array_trees(structure: Structure, leaves: Sequence[Any]) -> list[Any]:
    """Returns the arguments as pytrees of these arrays, with None in place of static leaves."""
    return jax.tree.map(leaves.__getitem__, structure.index_trees())


def join(structure: Structure, leaves: Sequence[Any]) -> list[Any]:
    """Inverts `split`, with new references and objects."""
    references = set(structure.references)
    return structure.join([jax.new_ref(x) if i in references else x for i, x in enumerate(leaves)])


def write(
    args: Sequence[Any], structure: Structure, leaves: Sequence[Any], holder: int, gossip: GossipState
) -> list[Any]:
    """Returns the arguments with new arrays and gossip state, which references and nnx objects take in place."""
    if references := set(structure.references):
        static = dict(structure.static)
        old = [x for i, x in enumerate(_flatten(args)[1]) if i not in static]
        leaves = [_write(old[i], x) if i in references else x for i, x in enumerate(leaves)]
    new = structure.write(args, leaves)
    if references and not is_nnx_object(new[holder]) and is_changed_in_place(new[holder]):
        before = args[holder]._replace(inner=None) if isinstance(args[holder], GossipState) else gossip
        gossip = jax.tree.map(_write, before, gossip)  # since the step need not return this argument
    new[holder] = _attach_gossip_state(new[holder], gossip)
    return new


def _flatten(args: Sequence[Any]) -> tuple[Structure, list[Any]]:
    """Flattens the arguments without their gossip state, which is detached from nnx objects only for the moment."""
    detached = {id(x): (x, getattr(x, _ATTRIBUTE)) for x in args if _has_gossip_state(x)}.values()
    for x, _ in detached:
        delattr(x, _ATTRIBUTE)
    try:
        return flatten.split([x.inner if isinstance(x, GossipState) else x for x in args])
    finally:
        for x, gossip in detached:
            setattr(x, _ATTRIBUTE, nnx().data(gossip))


def get_gossip_state(arg: PyTree) -> GossipState | None:
    """Returns the gossip state that is attached to an argument, without `inner`, or None."""
    if isinstance(arg, GossipState):
        return jax.tree.map(_read, arg._replace(inner=None))
    if not _has_gossip_state(arg):
        return None
    return jax.tree.map(
        lambda x: _read(jax.tree.leaves(x)[0]), getattr(arg, _ATTRIBUTE), is_leaf=is_nnx_variable
    )


def _attach_gossip_state(arg: PyTree, gossip: GossipState) -> Any:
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
