"""Decides for which arrays of a step's state the gossip state has a slot, that is an anchor and an outer momentum.

`init` has no batch with which to trace the step, and checkpoints are restored into its result. So the slots follow from the
state alone, and may be more than the step turns out to train.
"""

import collections
import functools
import operator
from collections.abc import Collection, Iterator, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.adapters.flatten import Structure, find_nodes, is_nnx_object, is_nnx_variable, nnx
from _scape_common.arrays.trees import path_name
from _scape_common.typing import Filter, PyTree
from gasloc_jax._round.recovery import select_backups
from gasloc_jax._with_gossip.state_args import array_trees, flatten_one_level, holds_optimizer, is_optax_state


class Slots:
    """Holds the slots of the arguments of `GossipStep.init`. Arrays go by their index among the flattened arguments.

    Attributes:
      tree: the pytree that the outer optimizer sees, with indices as its leaves.
      plausible: the slots, without those for which optimizers that have moments hold none.
      are_all_tracked: whether an optimizer holds moments for every slot.
      floats: all floating-point arrays.
      restorable: those that a dropped round restores, which are all but an optimizer's moments.
      candidates: those that are neither state of an optimizer, nor variables that the filters of flax.nnx leave out.

    Raises:
      ValueError: there are no parameters, or `wrt` names none.
    """

    def __init__(self, args: Sequence[Any], structure: Structure, leaves: Sequence[Any], wrt: Filter):
        self.names, self._leaves = structure.names(), leaves
        trees = structure.index_trees()  # the arguments, with each array's position in its place
        self.floats = {i for i, x in enumerate(leaves) if jnp.issubdtype(x.dtype, jnp.floating)}
        backups = select_backups(array_trees(structure, leaves))
        self.restorable = {i for i, x in enumerate(backups) if x is not None}
        self._below = collections.defaultdict(set)  # a path -> the floating-point arrays under it
        for i in self.floats:
            for prefix in _prefixes(self.names[i]):
                self._below[prefix].add(i)

        # `wrt` is None, a list of paths, the name of an entry, or a filter of flax.nnx.
        paths = wrt if _is_path_list(wrt) else None
        names_entry = isinstance(wrt, str | int) and not is_nnx_object(args[0])
        is_filter = wrt is not None and not paths and not names_entry
        optimizers = [x for x in args if is_nnx_object(x) and holds_optimizer(x) and hasattr(x, "wrt")]
        filters = [wrt] if is_filter else [x.wrt for x in optimizers] or [None]
        selected = [_filter_variables(tree, x) for tree in trees for x in filters]
        of_optimizers = _indices(find_nodes(trees, is_optax_state))
        self.candidates = (self.floats & _indices(selected)) - of_optimizers

        first_model = self._first_model(args[0], trees[0], None if paths else wrt, filters[0])
        tracked = self._tracked_shapes(args)
        if paths:
            self.indices = set().union(*map(self._select, paths))
        elif names_entry:
            self.indices = _indices(first_model)
        else:
            self.indices = self._guess_trained(_indices(first_model), tracked, len(optimizers))
        self._check_not_empty(args[0], wrt)
        # Stored states have the layout of the first model, and an outer optimizer's mask may follow it.
        self.is_first_model = self.indices == _indices(first_model)
        self.tree = first_model if self.is_first_model else {self.names[i]: i for i in self.indices}
        self.plausible = {i for i in self.indices if not tracked or leaves[i].shape in (*tracked, ())}
        self._flat = (sum(leaves[i].size for i in self.indices),)  # as optax.flatten has it
        self.are_all_tracked = self._have_all_moments(tracked)

    def _have_all_moments(self, tracked: collections.Counter) -> bool:
        """Returns whether an optimizer holds moments for every slot, in one flat vector or in the `tracked` shapes."""
        moments = self.floats - self.restorable
        if any(self._leaves[i].shape == self._flat for i in moments):
            return True
        untracked_shapes = set(self._shapes(self.indices) - tracked) - {()}
        return bool(tracked) and not untracked_shapes

    def _guess_trained(
        self, first_model: set[int], tracked: collections.Counter, num_optimizers: int
    ) -> set[int]:
        """Returns the arrays that the step may train, given the shapes for which its optimizers hold moments."""
        if num_optimizers > 1:
            return self.candidates
        if first_model and tracked <= self._shapes(first_model):
            return first_model
        return {i for i in self.candidates if not tracked or self._leaves[i].shape in (*tracked, ())}

    def _check_not_empty(self, first_argument: Any, wrt: Filter) -> None:
        first_has_floats = self._below.get("0")
        if not self.indices and wrt is None and first_has_floats:
            raise ValueError(
                "the step's first argument has no parameters outside of an optimizer's state. Name the weights to exchange, "
                f"as in wrt={sorted(x for x in self._below if x.startswith('0/') and x.count('/') == 1)}."
            )
        if not self.indices:
            raise ValueError(
                f"the step's state, a {type(first_argument).__name__}, has no floating-point "
                f"parameters{'' if wrt is None else f' in wrt={wrt!r}'}. Pass the model to step.init, or name its "
                "parameters by wrt=."
            )

    def dtypes(self) -> dict[int, Any]:
        """Returns each slot's dtype. It is float32 where a master weight may have to take the slot of its copy."""
        possible_masters = [i for i in self.restorable - self.indices if self._leaves[i].dtype == jnp.float32]
        master_shapes, dtypes = self._shapes(possible_masters), {}
        for i in self.indices:
            x = self._leaves[i]
            dtypes[i] = jnp.promote_types(x.dtype, jnp.float32) if x.shape in master_shapes else x.dtype
        return dtypes

    def has_moment(self, i: int, among: Collection[int]) -> bool:
        """Returns whether one of these arrays can be a moment that an optimizer holds for array `i`."""
        shapes = self._leaves[i].shape, self._flat
        return any(j not in self.restorable and self._leaves[j].shape in shapes for j in among)

    def find_spare(self, i: int, taken: Collection[int]) -> int | None:
        """Returns the first slot that is not taken and can hold array `i`."""
        wanted, dtypes = (self._leaves[i].shape, self._leaves[i].dtype), self.dtypes()
        return min(
            (j for j in dtypes if j not in taken and (self._leaves[j].shape, dtypes[j]) == wanted),
            default=None,
        )

    def paths(self, indices: Collection[int]) -> list[str]:
        """Returns the shortest `wrt` that selects these floating-point arrays."""
        covered = {x for x in self._below if self._select(x) <= set(indices)}

        def shortest(i: int) -> str:
            fitting = [x for x in _prefixes(self.names[i]) if x in covered and i in self._select(x)]
            return fitting[0] if fitting else self.names[i]

        return list(dict.fromkeys(map(shortest, sorted(indices))))

    def _select(self, path: str) -> set[int]:
        """Returns the candidates below a path of `wrt`, or all its floating-point arrays if it has no candidate."""
        if path not in self._below:
            raise ValueError(
                f"wrt names {path!r}, where the step's state has no floating-point array. A path begins with the position "
                f"of an argument, as in {sorted(x for x in self._below if x.count('/') < 2)}."
            )
        return (self._below[path] & self.candidates) or self._below[path]

    def _shapes(self, indices: Collection[int]) -> collections.Counter:
        return collections.Counter(self._leaves[i].shape for i in indices)

    def _tracked_shapes(self, args: Sequence[Any]) -> collections.Counter:
        """Counts the shapes of the parameters for which the optimizers of optax hold moments.

        Adam's `mu` and `nu` for one (8, 4) matrix give {(8, 4): 1}. Two Adams with such a matrix each give {(8, 4): 2}.
        """
        states = [getattr(x, "opt_state", None) if is_nnx_object(x) else x for x in args]
        parameter_shapes = self._shapes(self.candidates)
        by_kind: dict[Any, collections.Counter] = collections.defaultdict(collections.Counter)
        for kind, moments in _optax_fields(states):
            shapes = collections.Counter(filter(None, map(jnp.shape, jax.tree.leaves(moments))))
            if shapes <= parameter_shapes:  # unlike factored moments
                by_kind[kind] += shapes  # Two of one kind, such as `mu`, belong to different optimizers.
        # Different kinds may belong to the same parameters, so the largest count holds.
        return functools.reduce(operator.or_, by_kind.values(), collections.Counter())

    def _first_model(self, arg: Any, tree: PyTree, wrt: Filter, nnx_filter: Filter) -> PyTree:
        """Returns the tree of parameter indices in the step's first argument, flattened by path if some are no floats."""
        if is_nnx_object(arg):
            selected = nnx().filter_state(tree, nnx().Param if nnx_filter is None else nnx_filter)
            tree = nnx().to_pure_dict(selected)
        else:
            tree = self._parameters_in(tree, wrt)
        leaves = jax.tree.leaves_with_path(tree, is_leaf=lambda x: x is None)
        floats = {path_name(path): i for path, i in leaves if i in self.floats}
        return tree if len(floats) == len(leaves) else floats  # outer optimizers take floats alone

    def _parameters_in(self, tree: PyTree, wrt: Filter) -> PyTree:
        """Returns the entry of a plain pytree that `wrt` names, and raises ValueError if there is no such entry.

        If `wrt` names none, that is the entry "params" or else the whole tree, or None if it holds an optimizer.
        """
        entries = {path_name(path): child for path, child in flatten_one_level(tree)[0]}
        is_filter = wrt is None or (not isinstance(wrt, str | int) and find_nodes(tree, is_nnx_variable))
        if is_filter:
            tree = entries.get("params", tree)
            return None if holds_optimizer(tree) else _filter_variables(tree, wrt)
        if str(wrt) not in entries or holds_optimizer(entries[str(wrt)]):
            raise ValueError(
                f"wrt must name the part of the step's first argument that holds the parameters, got {wrt!r}; it has "
                f"{list(entries)}. Use one of these, or a list of paths such as {self.paths(self.candidates)}."
            )
        return _filter_variables(entries[str(wrt)], None)


def _indices(tree: PyTree) -> set[int]:
    return set(jax.tree.leaves(tree))


def _is_path_list(wrt: Filter) -> bool:
    return isinstance(wrt, list | tuple) and all(
        isinstance(x, str) and x.split("/")[0].isdigit() for x in wrt
    )


def _prefixes(name: str) -> list[str]:
    return [name.rsplit("/", n)[0] for n in range(name.count("/"), -1, -1)]


def _filter_variables(tree: PyTree, wrt: Filter) -> PyTree:
    """Replaces the variables of flax.nnx that fail a filter, by default nnx.Param, by None."""

    def keep(path: tuple[Any, ...], x: Any) -> Any:
        if not is_nnx_variable(x):
            return x
        passes = nnx().filterlib.to_predicate(nnx().Param if wrt is None else wrt)
        return x if passes(tuple(getattr(key, "key", key) for key in path), x) else None

    return jax.tree.map_with_path(keep, tree, is_leaf=is_nnx_variable)


def _optax_fields(tree: PyTree) -> Iterator[tuple[Any, PyTree]]:
    """Yields ((type, field), value) for the innermost states of optax that hold arrays."""
    for state in find_nodes(tree, is_optax_state):
        for path, field in flatten_one_level(state)[0]:
            # A state without fields flattens to itself.
            if jax.tree.leaves(find_nodes(field, is_optax_state)) and field is not state:
                yield from _optax_fields(field)
            else:
                yield (type(state), path), field
