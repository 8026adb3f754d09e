"""Runs the exchange of a `Round` on those slots of a gossip state that are in use.

A gossip state is made before the step is traced, so it has a slot (an anchor and outer state) for every array that might
be trained. Those that turn out to be frozen are not exchanged. An array's anchor is its value after the last exchange.
"""

import functools
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp

from _scape_common.adapters.initial_params import place_param
from _scape_common.typing import PyTree
from gasloc_jax._round.rebase import rebase
from gasloc_jax._round.round import Round
from gasloc_jax._round.worker_round import RoundState
from gasloc_jax._with_gossip.state_args import GossipState

copy = jax.jit(lambda tree: jax.tree.map(jnp.copy, tree))
_RESIDUAL = jax.tree_util.GetAttrKey("residual")


class Exchange:
    """Exchanges some of a state's arrays.

    Args:
      positions: the tree of the slots, with the index of the array that each exchanges, or None.
      make_round: builds the `Round` for such a tree.
      like: the ShapeDtypeStructs of one worker's arrays.
      stored: those of the gossip state.

    Raises:
      LookupError: the gossip state has no room for a residual.
    """

    def __init__(
        self,
        positions: PyTree,
        make_round: Callable[[PyTree], Round],
        like: Sequence[Any],
        stored: GossipState,
    ):
        self.indices = jax.tree.leaves(positions)
        self._positions, self._round = positions, make_round(positions)
        state = self._round.abstract_state(self._params(like))
        self._like, self._stored = (state.params, state.outer), (stored.anchor, stored.outer)
        self._places = _find_places(*(dict(jax.tree.leaves_with_path(x)) for x in (self._like, self._stored)))

    def __call__(self, leaves: Sequence[Any], gossip: GossipState) -> tuple[list[Any], GossipState]:
        """Takes the outer step, donating the exchanged arrays and the gossip state."""
        state = self._round.exchange(self.read(leaves, gossip))
        new = dict(zip(self.indices, jax.tree.leaves(state.params), strict=True))
        gossip = self._write(gossip, state._replace(anchor=copy(state.params)))
        return [new.get(i, x) for i, x in enumerate(leaves)], gossip

    def consensus_distance(self, leaves: Sequence[Any], gossip: GossipState) -> jax.Array:
        return self._round.consensus_distance(self.read(leaves, gossip))

    def wire_bytes(self, like: Sequence[Any]) -> int:
        """Returns what a worker sends in an exchange, or 0 if that is unknown."""
        return self._round.wire_bytes(self._params(like))

    def rebase(
        self, leaves: Sequence[Any], gossip: GossipState, only: Collection[int] | None = None
    ) -> GossipState:
        """Makes the current values of all arrays, or of `only` these, their anchors."""
        state = self.read(leaves, gossip)

        # `rebase` moves each anchor by its array's change since `before`, so the others are given as unchanged.
        def earlier_value(i: int, anchor: Any) -> Any:
            return anchor if only is None or i in only else leaves[i]

        before = jax.tree.map(earlier_value, self._positions, state.anchor)
        return self._write(gossip, rebase(self._round.worker, state, before))

    def read(self, leaves: Sequence[Any], gossip: GossipState) -> RoundState:
        """Returns the round's view of the state."""
        stored = jax.tree.leaves((gossip.anchor, gossip.outer))
        like, treedef = jax.tree.flatten(self._like)
        anchor, outer = treedef.unflatten(_fit(stored[i], x) for i, x in zip(self._places, like, strict=True))
        counters = {"round": gossip.round, "steps": gossip.steps, "skipped": gossip.skipped}
        params = self._params(leaves)
        return RoundState(params, anchor=anchor, inner=(), outer=outer, arrival=None, **counters)

    def _write(self, gossip: GossipState, state: RoundState) -> GossipState:
        """Returns the gossip state with the round's anchors, outer state and counters. It is the inverse of `read`."""
        stored, treedef = jax.tree.flatten((gossip.anchor, gossip.outer))
        like = jax.tree.leaves(self._stored)
        for i, x in zip(self._places, jax.tree.leaves((state.anchor, state.outer)), strict=True):
            stored[i] = _fit(x, like[i])
        anchor, outer = treedef.unflatten(stored)
        return GossipState(None, anchor, outer, state.round, state.steps, state.skipped)

    def _params(self, leaves: Sequence[Any]) -> Any:
        return jax.tree.map(lambda i: leaves[i], self._positions)


def clear_residuals(gossip: GossipState) -> GossipState:
    """Zeroes the error feedback. It is kept by buckets, so it fits only the very leaves that were exchanged."""
    return jax.tree.map_with_path(lambda path, x: jnp.zeros_like(x) if _RESIDUAL in path else x, gossip)


def _find_places(used: Mapping[Any, Any], stored: Mapping[Any, Any]) -> list[int]:
    """Returns the position among the stored arrays of each used one, given both by their paths.

    Most have a stored array of the same path and shape. But a quantized payload keeps a residual for each bucket, which is
    a large leaf or all small ones together. Without the frozen leaves there are fewer buckets, with other numbers and
    sizes. Each such residual takes the start of any spare stored one with room, the largest first. The same leaves get
    the same places again, and other leaves need `clear_residuals` first.

    Raises:
      LookupError: no stored residual has room for one of them.
    """
    stored_path_of = {
        path: path for path, x in used.items() if path in stored and stored[path].shape == x.shape
    }
    spare = [path for path in stored if path not in stored_path_of and _RESIDUAL in path]
    unmatched = [path for path in used if path not in stored_path_of]
    for path in sorted(unmatched, key=lambda path: used[path].size, reverse=True):
        fitting = [other for other in spare if _has_room(stored[other], used[path])]
        if not fitting:
            raise LookupError(path)
        stored_path_of[path] = fitting[0]
        spare.remove(fitting[0])
    index_of = {path: i for i, path in enumerate(stored)}
    return [index_of[stored_path_of[path]] for path in used]


def _has_room(stored: Any, used: Any) -> bool:
    return stored.shape[:-1] == used.shape[:-1] and stored.size >= used.size


def _fit(x: jax.Array, like: Any) -> jax.Array:
    if x.shape != like.shape:
        x = _resize(x, like.shape[-1])
    return place_param(x if x.dtype == like.dtype else x.astype(like.dtype), like.sharding)


@functools.partial(jax.jit, static_argnums=1)
def _resize(residual: jax.Array, size: int) -> jax.Array:
    """Pads or cuts a residual. One that does not end in zeros is of other leaves, and is dropped."""
    if size > residual.shape[-1]:
        return jnp.pad(residual, [(0, 0)] * (residual.ndim - 1) + [(0, size - residual.shape[-1])])
    return jnp.where(residual[..., size:].any(-1, keepdims=True), 0, residual[..., :size])
