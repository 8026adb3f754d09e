"""Proposals as messages, and what messages move: the arithmetic of a swarm, on one device.

With q the decoded messages, the pull on member i is

    sum_j w_j (q_j - q_i)

which turns its proposal y_i into GASLoC's z_i, as in `_gossip/mix.py`. Both q are always of the same round. A peer's older
proposal in place of its current one would pull back by all that was learned since, and outer momentum would multiply that.
"""

import functools
from collections.abc import Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from gasloc_jax._gossip.payload import Payload
from gasloc_jax._gossip.pieces import Pieces
from gasloc_jax._gossip.spice import CHUNK, Sparse
from gasloc_jax._round.fragments import Fragments
from gasloc_jax.swarm._transfers import Form
from gasloc_jax.swarm._whole import length


class Offer(NamedTuple):
    """A member's proposal of one round.

    Attributes:
      message: what is sent, for each piece.
      own: what the peers' messages are compared with: the message, or SPICE's z.
      shift: z - y of SPICE, for each piece; else None.
      residual: for the next round; None if nothing is lost.
    """

    message: Any
    own: Any
    shift: Any
    residual: Any


class Codec:
    """The programs for one model, payload and number of fragments.

    Attributes:
      form: of a message.
    """

    def __init__(self, params: Any, payload: Payload, fragments: Fragments):
        self._params, self._payload, self._fragments = params, payload, fragments
        self._pieces = Pieces(None, 1, payload.granularity, flat=not payload.lossless)
        self._fragment = jax.eval_shape(fragments.take, params, np.int32(0))
        self._parts = jax.eval_shape(self._pieces.cut, self._fragment)
        # A compiled program would copy the arrays that travel as they are.
        is_plain = payload.lossless and fragments.count == 1
        self._offer = self._offered if is_plain else jax.jit(self._offered, donate_argnames="residual")
        self._pull, self._distance = jax.jit(self._pulled), jax.jit(self._distance_of)
        residual = None if payload.lossless else self._parts
        message = jax.eval_shape(self._offered, params, params, residual, np.int32(0), True).message
        leaves, self._treedef = jax.tree.flatten(message)
        self.form = Form.of(leaves, bfloat16=payload.dtype == jnp.bfloat16)

    @property
    def needs_anchor(self) -> bool:
        return isinstance(self._payload, Sparse)

    @property
    def messages_for_all(self) -> int:
        """How many messages together have as many entries as a fragment."""
        return -(-CHUNK // self._payload.keep) if isinstance(self._payload, Sparse) else 1

    def first_residual(self) -> Any:
        return None if self._payload.lossless else [np.zeros(x.shape, x.dtype) for x in self._parts]

    def offer(self, proposal: Any, anchor: Any, residual: Any, fragment: Any, sends: Any) -> Offer:
        """sends: bool (), whether the member has a peer in this round; without one the residual, which is donated, waits."""
        offer: Offer = self._offer(proposal, anchor, residual, fragment, sends)
        return offer._replace(own=offer.message) if offer.own is None else offer

    def pull(
        self, own: Any, shift: Any, messages: Sequence[Sequence[Any]], weights: Sequence[float], fragment: int
    ) -> Any:
        """What these messages add to the proposal, and the shift if there is one: a whole model, float32."""
        trees = [self._treedef.unflatten(arrays) for arrays in messages]
        return self._pull(own, shift, trees, np.array(weights, np.float32), np.int32(fragment))

    def distance(self, own: Any, message: Sequence[Any]) -> float:
        """The length of what a message would add to the proposal with the weight 1."""
        return float(self._distance(own, self._treedef.unflatten(message)))

    def _offered(self, proposal: Any, anchor: Any, residual: Any, fragment: Any, sends: Any) -> Offer:
        payload, cut = self._payload, lambda tree: self._pieces.cut(self._fragments.take(tree, fragment))
        parts = cut(proposal)
        if isinstance(payload, Sparse):
            pieces = zip(parts, cut(anchor), residual, strict=True)
            message, z, left = zip(*(payload.offer(y, x - y, e, sends) for y, x, e in pieces), strict=True)
            return Offer(list(message), list(z), jax.tree.map(jnp.subtract, list(z), parts), list(left))
        if residual is not None:
            parts = jax.tree.map(jnp.add, parts, residual)
        message = [payload.encode(x) for x in parts]
        if residual is not None:
            lost = [x - payload.decode(m) for x, m in zip(parts, message, strict=True)]
            residual = jax.tree.map(functools.partial(jnp.where, sends), lost, residual)
        return Offer(message, None, None, residual)  # XLA would copy a message that is returned twice

    def _pulled(self, own: Any, shift: Any, messages: list[Any], weights: jax.Array, fragment: Any) -> Any:
        parts = self._parts_of_pull(own, messages, weights)
        parts = parts if shift is None else jax.tree.map(jnp.add, parts, shift)
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, jnp.float32), self._params)
        return self._fragments.put(zeros, self._pieces.join(parts, self._fragment), fragment)

    def _distance_of(self, own: Any, message: Any) -> jax.Array:
        return length(self._parts_of_pull(own, [message], jnp.ones(1)))

    def _parts_of_pull(self, own: Any, messages: list[Any], weights: jax.Array) -> list[jax.Array]:
        payload, parts = self._payload, []
        for mine, *theirs in zip(own, *messages, strict=True):
            if isinstance(payload, Sparse):
                parts.append(payload.mean_of_senders(mine, 1.0 - weights.sum(), theirs, weights) - mine)
            else:
                q = payload.decode(mine)
                terms = (w * (payload.decode(m) - q) for w, m in zip(weights, theirs, strict=True))
                parts.append(sum(terms, jnp.zeros_like(q)))
        return parts
