"""Wraps a user's step as a function of flat lists of arrays, however it takes and returns its state.

The state is the step's leading arguments, and `leaves` are its arrays. `values` are the arrays and numbers of the other
arguments. `holder` is the position of the argument that carries the gossip state.
"""

import dataclasses
import itertools
import warnings
from collections.abc import Callable, Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jax.sharding import NamedSharding, PartitionSpec

from _scape_common.adapters.flatten import Structure, find_nodes, is_array, is_nnx_object
from _scape_common.adapters.model_state import is_key
from _scape_common.typing import PyTree
from gasloc_jax._round.worker_round import check_same_types
from gasloc_jax._with_gossip.state_args import flatten_one_level, is_changed_in_place, join, split


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class StatePlaceholder:
    """Marks where a step's result contains its state argument at this position."""

    position: int


@dataclasses.dataclass(frozen=True)
class FlatStep:
    """Wraps a user's step for one structure of its arguments.

    Attributes:
      holder: the position of the argument with the gossip state.
      order: results of one type go to the arguments of that type in turn. Argument p then takes that of argument order[p].
    """

    step: Callable[..., Any]
    structure: Structure
    batch_structure: Structure
    holder: int
    order: tuple[int, ...]

    def __call__(self, leaves: Sequence[Any], values: Sequence[Any]) -> tuple[list[Any], Any]:
        """Traces the step, and returns the new state arrays and its result with placeholders for the state.

        Raises:
          TypeError: the step does not return its state, or changes its shapes.
        """
        state, (args, kwargs) = join(self.structure, leaves), self.batch_structure.join(values)
        try:
            result = self.step(*state, *args, **kwargs)
        except ValueError as error:
            if "Non-hashable static arguments" not in str(error):
                raise
            raise ValueError(
                "the step's jit takes numbers as static arguments, but with_gossip traces all numbers. Bind those arguments "
                "first, as in with_gossip(functools.partial(step, config=config), ...) or by a lambda."
            ) from error
        state, result = _extract_state(state, result, self.holder)
        # Arguments of one structure may be returned in another order.
        state = [state[position] for position in self.order]
        result = jax.tree.map(
            lambda x: StatePlaceholder(self.order.index(x.position)) if _is_placeholder(x) else x,
            result,
            is_leaf=_is_placeholder,
        )
        static = dict(self.structure.static)
        structure, new_leaves = split(state, static)
        if static and structure.static != self.structure.static:
            raise TypeError(
                "the step changes a Python number or another static leaf of its state, which workers cannot hold apart. "
                "Make it an array before step.init, as in jnp.asarray(0)."
            )
        # Variables that the call has added to a module, such as intermediate values, are dropped.
        before = dict(zip(self.structure.names(), leaves, strict=True))
        after = {name: x for name, x in zip(structure.names(), new_leaves, strict=True) if name in before}
        after = {name: x if is_key(x) else jnp.asarray(x) for name, x in after.items()}
        check_same_types("arguments", before, after)
        return [after[name] for name in before], result

    def jit_specs(self, leaves: Sequence[Any], values: Sequence[Any]) -> list[PartitionSpec | None]:
        """Returns the spec that the step's own `jit` declares for each state array and each other value, or None."""
        specs: list[PartitionSpec | None] = [None] * (len(leaves) + len(values))
        if not isinstance(self.step, jax.stages.Wrapped):
            return specs
        try:
            with warnings.catch_warnings(action="ignore"):  # they would be about a program that never runs
                jaxpr = jax.make_jaxpr(lambda *args: self(*args)[0])(leaves, values)
        except NameError:  # a collective over the workers, which its program refuses with a better message
            return specs
        positions = {id(x): i for atoms in (jaxpr.invars, jaxpr.outvars) for i, x in enumerate(atoms)}
        for eqn in jaxpr.eqns:
            for atoms, key in ((eqn.invars, "in_shardings"), (eqn.outvars, "out_shardings")):
                for x, sharding in zip(atoms, eqn.params.get(key, ()), strict=False):
                    if id(x) in positions and isinstance(sharding, NamedSharding):
                        specs[positions[id(x)]] = sharding.spec
        return specs

    def without_jit(self) -> FlatStep:
        """Unwraps the step's own `jit`, whose shardings may name the worker axis, which a worker does not see."""
        if not isinstance(self.step, jax.stages.Wrapped):
            return self
        return dataclasses.replace(self, step=getattr(self.step, "__wrapped__", self.step))


def other_orders(structure: Structure, like: Sequence[Any], holder: int) -> list[tuple[int, ...]]:
    """Returns the values of `FlatStep.order` that swap two arguments of one type."""
    trees, orders = structure.trees(like), []
    for p, q in itertools.combinations(sorted(set(range(len(trees))) - {holder, *structure.objects}), 2):
        if _has_same_types(trees[p], trees[q]):
            orders.append(tuple({p: q, q: p}.get(i, i) for i in range(len(trees))))
    return orders


def _is_placeholder(x: Any) -> bool:
    return isinstance(x, StatePlaceholder)


def unreturned_arrays(structure: Structure, result: PyTree) -> set[int]:
    """Returns the indices of the arrays in those pytree arguments that a step only reads, such as a frozen base model."""
    returned = {x.position for x in find_nodes(result, _is_placeholder)}
    trees = [x for i, x in enumerate(structure.index_trees()) if i not in (*returned, *structure.objects)]
    return set(jax.tree.leaves(trees)) - set(structure.references)


def assemble_result(parts: tuple[Any, Any], state: Sequence[Any]) -> Any:
    """Rebuilds the user's result from its scalar and non-scalar parts and the new state."""

    def merge(scalar: Any, other: Any) -> Any:
        if isinstance(scalar, StatePlaceholder):
            return state[scalar.position]
        return other if scalar is None else scalar

    return jax.tree.map(merge, *parts, is_leaf=lambda x: x is None or isinstance(x, StatePlaceholder))


def _extract_state(state: list[Any], result: PyTree, holder: int) -> tuple[list[Any], Any]:
    """Finds each state argument in a step's result by its structure.

    For the state [params, opt_state] and the result (new params, new opt_state, loss) it returns
    ([new params, new opt_state], (StatePlaceholder(0), StatePlaceholder(1), loss)).
    """
    is_state_itself = any(_has_same_structure(result, x) for x in state)
    parts, treedef = _result_parts(state, [result] if is_state_itself else result)
    new = list(state)
    # Exact matches go first, since adapters may have the structure of a frozen model that is not returned.
    is_exact = [any(_has_same_types(x, old) for x in parts) for old in state]
    for position in sorted(range(len(state)), key=lambda i: not is_exact[i]):
        old = state[position]
        match = _find_match(old, position, parts, state[position:])
        if match is not None:
            new[position], parts[match] = parts[match], StatePlaceholder(position)
            continue
        # An argument that is not returned stays as it is, unless it holds the gossip state or seems to be in the result.
        must_be_returned = position == holder or is_exact[position] or _may_contain(parts, old)
        if must_be_returned and not is_changed_in_place(old):
            raise TypeError(
                f"the step must return each argument that was given to step.init, but no part of its result has the "
                f"structure of argument {position}, a {type(old).__name__}. Return it, as in `return state, loss`."
            )
    return new, parts[0] if is_state_itself else treedef.unflatten(parts)


def _result_parts(state: list[Any], result: PyTree) -> tuple[list[Any], Any]:
    """Returns the items of a result and their treedef. It looks into nested tuples if a state argument is not an item."""

    def is_part(x: Any) -> bool:
        return type(x) not in (tuple, list) or any(_has_same_structure(x, old) for old in state)

    items, treedef = flatten_one_level(result)
    parts = [x for _, x in items]
    has_all = all(is_nnx_object(old) or any(_has_same_structure(x, old) for x in parts) for old in state)
    if has_all or is_part(result):
        return parts, treedef
    return jax.tree.flatten(result, is_part)  # as in `return (params, opt_state), loss`


def _find_match(old: Any, position: int, parts: list[Any], unmatched: list[Any]) -> int | None:
    """Returns the index of the part that is the new value of a state argument, or None."""
    matches = [i for i, x in enumerate(parts) if _has_same_structure(x, old)]
    if not is_nnx_object(old):
        # A counter and a loss have one structure. Where none has the types too, a later error names the leaf that changed.
        matches.sort(key=lambda i: _leaf_types(parts[i]) != _leaf_types(old))
        _check_unambiguous(old, position, [parts[i] for i in matches], unmatched)
    return matches[0] if matches else None


def _check_unambiguous(old: PyTree, position: int, like: list[Any], unmatched: list[Any]) -> None:
    """Raises TypeError if more results match a state argument than there are such unmatched arguments."""

    def count(trees: Sequence[PyTree]) -> int:
        return sum(_has_same_types(x, old) for x in trees)

    if count(like) > count(unmatched):
        raise TypeError(
            f"the step's result must show which part is its argument {position}, but several have its structure and shapes. "
            'Put those that are not state into a dict, as in `return state, {"loss": loss}`.'
        )


def _may_contain(result: PyTree, old: PyTree) -> bool:
    """Returns whether a result has arrays of all the shapes of a state argument, which is then not simply frozen."""
    found, wanted = ({getattr(x, "shape", ()) for x in jax.tree.leaves(tree)} for tree in (result, old))
    return wanted <= found


def _has_same_types(x: Any, old: PyTree) -> bool:
    return _has_same_structure(x, old) and (is_nnx_object(old) or _leaf_types(x) == _leaf_types(old))


def _has_same_structure(x: Any, old: PyTree) -> bool:
    if is_nnx_object(x) or is_nnx_object(old):
        return type(x) is type(old)
    return is_changed_in_place(x) == is_changed_in_place(old) and jax.tree.structure(x) == jax.tree.structure(
        old
    )


def _leaf_types(tree: PyTree) -> list[Any]:
    return [(x.shape, x.dtype) if is_array(x) else x for x in jax.tree.leaves(tree)]
