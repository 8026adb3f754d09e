"""Moves the anchor with weights that the user has restored or edited between rounds.

Otherwise the change would count as a pseudo-gradient, and the outer momentum would extrapolate it.

The anchor is the last outer step's result, from which the pseudo-gradient is measured.
"""

import functools
import weakref
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.adapters.flatten import find_nodes
from _scape_common.adapters.initial_params import place_param
from _scape_common.arrays.digest import mix_bits
from _scape_common.typing import Params
from gasloc_jax._outer.base import OuterOptimizer
from gasloc_jax._outer.gasloc import NesterovGossipState
from gasloc_jax._round.worker_round import RoundState, WorkerRound


class EditTracker:
    """Notices that a state which a `Round` has returned comes back with other parameters."""

    def __init__(self, worker: WorkerRound):
        self._worker = worker
        self._returned: list[Any] = []

    def remember(self, state: RoundState) -> RoundState:
        """Keeps the parameters for as long as the rest of this state lives. The next round donates them anyway."""
        returned = self._returned = []
        if (state_array := _first_remembered_weight(state)) is not None:
            returned += weakref.ref(state_array, lambda _: returned.clear()), jax.tree.leaves(state.params)
        return state

    def rebase(self, state: RoundState) -> RoundState:
        """Returns the state, rebased if only its parameters were replaced."""
        if not self._returned:
            return state
        # A state is recognized by the identity of one array of its anchor, or of the weights in its outer state.
        remembered_weight, old = self._returned
        is_the_returned_state = remembered_weight() is _first_remembered_weight(state)
        if not is_the_returned_state:
            return state
        new, treedef = jax.tree.flatten(state.params)
        if all(x is y for x, y in zip(old, new, strict=True)):
            return state
        params = treedef.unflatten(place_param(y, x.sharding) for x, y in zip(old, new, strict=True))
        before = treedef.unflatten(old)
        if any(x.is_deleted() for x in old):  # the edit has donated them
            before = params if state.anchor is None else state.anchor
        return jax.block_until_ready(rebase(self._worker, state._replace(params=params), before))


def _first_remembered_weight(state: RoundState) -> jax.Array | None:
    previous = [x.previous for x in find_nodes(state.outer, _remembers_weights)]
    return next(iter(jax.tree.leaves((state.anchor, previous))), None)


def rebase(worker: WorkerRound, state: RoundState, before: Params) -> RoundState:
    """Shifts the anchor, and the weights that `nesterov_gossip` remembers, by the change from `before` to `state.params`.

    DiLoCo communicates a few scalars, and one all-reduce if its workers have changed their weights differently.
    """
    anchor = before if state.anchor is None else state.anchor
    # DiLoCo averages only pseudo-gradients, so its anchors must stay equal. Behind optax's wrappers only they can tell.
    outer, workers = worker.outer, len(state.round)
    may_average = not isinstance(outer, OuterOptimizer) or outer.pool(workers).all_reduce
    # Gossip skips the comparison, which is a collective over all workers.
    if may_average and not _differ(state.params, before):
        return state
    new_anchor = _shift(anchor, before, state.params)
    if state.anchor is not None and may_average and _is_replicated(anchor) and not _is_replicated(new_anchor):
        new_anchor = _worker_mean(new_anchor)

    def shift_memory(node: Any) -> Any:
        if not _remembers_weights(node):
            return node
        old, new = (_by_fragment(worker.fragments, x) for x in (anchor, new_anchor))
        return node._replace(previous=_place_like(_shift(node.previous, old, new), node.previous))

    return state._replace(
        anchor=None if state.anchor is None else _place_like(new_anchor, anchor),
        outer=jax.tree.map(shift_memory, state.outer, is_leaf=_remembers_weights),
    )


def _remembers_weights(node: Any) -> bool:
    return isinstance(node, NesterovGossipState)


def _place_like(tree: Params, like: Params) -> Any:
    return jax.device_put(tree, jax.tree.map(lambda x: x.sharding, like))


@jax.jit
def _differ(first: Params, second: Params) -> jax.Array:
    return jnp.array(jax.tree.leaves(jax.tree.map(lambda a, b: (a != b).any(), first, second))).any()


@jax.jit
def _shift(tree: Params, old: Params, new: Params) -> Any:
    def shift(x: jax.Array, old: jax.Array, new: jax.Array) -> jax.Array:
        x = jax.device_put(x, jax.memory.Space.Device)
        return jnp.where(x == old, new, x + (new - old)).astype(x.dtype)

    return jax.tree.map(shift, tree, old, new)


@jax.jit
def _is_replicated(tree: Params) -> jax.Array:
    """Compares checksums of the workers' arrays (W, ...). Unlike `digest`, it does not flatten sharded ones."""
    bits = (mix_bits(x.astype(jnp.float32).view(jnp.uint32)) for x in jax.tree.leaves(tree))
    sums = jnp.asarray(sum(x.sum(tuple(range(1, x.ndim))) for x in bits))
    return sums.min() == sums.max()


@jax.jit
def _worker_mean(tree: Params) -> Any:
    return jax.tree.map(lambda x: jnp.zeros_like(x) + x.mean(0, keepdims=True), tree)


@functools.partial(jax.jit, static_argnums=0)
def _by_fragment(fragments: Any, tree: Params) -> Any:
    """Converts arrays (W, ...) to the layout of the outer state, which is (W, F, ...) with fragments."""
    pieces = [jax.vmap(fragments.take, (0, None))(tree, jnp.int32(f)) for f in range(fragments.count)]
    return tree if fragments.count == 1 else jax.tree.map(lambda *x: jnp.stack(x, 1), *pieces)
