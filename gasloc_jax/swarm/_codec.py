"""Encodes a swarm member's proposals as messages, and computes the correction from its peers' messages.

A proposal is a member's parameters after its local steps. With q the decoded messages, the correction or pull on member i is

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

from _scape_common.typing import Params, PyTree, Scalar
from gasloc_jax._gossip.buckets import Bucketing
from gasloc_jax._gossip.payload import Payload
from gasloc_jax._gossip.spice import CHUNK, Sparse
from gasloc_jax._round.fragments import Fragments
from gasloc_jax.swarm._leader import global_norm
from gasloc_jax.swarm._transfers import MessageSpec


class Offer(NamedTuple):
    """Holds a member's encoded proposal of one round.

    Attributes:
      message: what is sent, for each bucket.
      own: what the peers' messages are compared with: the message, or SPICE's z.
      shift: z - y of SPICE, for each bucket; else None.
      residual: for the next round; None if nothing is lost.
    """

    message: Any
    own: Any
    shift: Any
    residual: Any


class Codec:
    """Holds the jitted encoding and mixing functions for one model, payload and number of fragments.

    Attributes:
      form: the shapes and dtypes of a message.
      sample_form: those of the sample that a message answers, or None if it needs none.
      exchange_bytes: the size of both.
    """

    sample_form = None

    def __init__(self, params: Params, payload: Payload, fragments: Fragments):
        self._params, self._payload, self._fragments = params, payload, fragments
        self._bucketing = Bucketing(
            island_axis=None, num_devices=1, multiple=payload.granularity, flat=not payload.lossless
        )
        self._fragment = jax.eval_shape(fragments.take, params, np.int32(0))
        self._buckets = jax.eval_shape(self._bucketing.cut, self._fragment)
        # A compiled program would copy the arrays that are sent unchanged.
        is_plain = payload.lossless and fragments.count == 1
        self._offer = self._encode if is_plain else jax.jit(self._encode, donate_argnames="residual")
        self._pull, self._distance = jax.jit(self._compute_correction), jax.jit(self._correction_norm)
        residual = None if payload.lossless else self._buckets
        message = jax.eval_shape(self._encode, params, params, residual, np.int32(0), True).message
        leaves, self._treedef = jax.tree.flatten(message)
        self.form = MessageSpec.of(leaves, bfloat16=payload.dtype == jnp.bfloat16)
        self.exchange_bytes = self.form.size

    @property
    def needs_anchor(self) -> bool:
        """Returns whether encoding needs the pseudo-gradient, by which a sparse payload chooses its entries."""
        return isinstance(self._payload, Sparse)

    @property
    def messages_per_fragment(self) -> int:
        """Returns how many sparse messages together have as many entries as a fragment."""
        return -(-CHUNK // self._payload.keep) if isinstance(self._payload, Sparse) else 1

    def init_residual(self) -> Any:
        return None if self._payload.lossless else [np.zeros(x.shape, x.dtype) for x in self._buckets]

    def offer(self, proposal: Params, anchor: Params, residual: PyTree, round: int, sends: Scalar) -> Offer:
        """Encodes a proposal with error feedback. The residual is donated, and stays unchanged unless `sends`."""
        offer: Offer = self._offer(proposal, anchor, residual, np.int32(round % self._fragments.count), sends)
        return offer._replace(own=offer.message) if offer.own is None else offer

    def pull(
        self,
        own: Params,
        shift: PyTree,
        messages: Sequence[Sequence[Any]],
        weights: Sequence[float],
        round: int,
    ) -> Any:
        """Returns the float32 correction that mixing these messages adds to the proposal, shaped like the model."""
        trees = [self._treedef.unflatten(arrays) for arrays in messages]
        fragment = np.int32(round % self._fragments.count)
        return self._pull(own, shift, trees, np.array(weights, np.float32), fragment)

    def distance(self, own: Params, message: Sequence[Any]) -> float:
        """Returns the norm of the correction that a peer's message would cause with weight 1."""
        return float(self._distance(own, self._treedef.unflatten(message)))

    def _encode(
        self, proposal: Params, anchor: Params, residual: PyTree, fragment: Scalar, sends: Scalar
    ) -> Offer:
        """Encodes a fragment of the proposal. The residual changes only if the member `sends` it to a peer."""
        payload = self._payload

        def cut(tree: Params) -> list[jax.Array]:
            return self._bucketing.cut(self._fragments.take(tree, fragment))

        buckets = cut(proposal)
        if isinstance(payload, Sparse):
            pieces = zip(buckets, cut(anchor), residual, strict=True)
            sparsified = [payload.sparsify(y, start - y, unsent, sends) for y, start, unsent in pieces]
            message, z, residual = map(list, zip(*sparsified, strict=True))
            return Offer(message, own=z, shift=jax.tree.map(jnp.subtract, z, buckets), residual=residual)
        if residual is not None:
            buckets = jax.tree.map(jnp.add, buckets, residual)
        message = [payload.encode(x) for x in buckets]
        if residual is not None:
            errors = [x - payload.decode(m) for x, m in zip(buckets, message, strict=True)]
            residual = jax.tree.map(functools.partial(jnp.where, sends), errors, residual)
        # `offer` fills in `own`, since XLA would copy a message that is returned twice.
        return Offer(message, own=None, shift=None, residual=residual)

    def _compute_correction(
        self, own: Params, shift: PyTree, messages: list[Any], weights: jax.Array, fragment: Scalar
    ) -> Any:
        """Returns what mixing adds to the parameters, with zeros outside the fragment."""
        buckets = self._bucket_corrections(own, messages, weights)
        buckets = buckets if shift is None else jax.tree.map(jnp.add, buckets, shift)
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, jnp.float32), self._params)
        return self._fragments.put(zeros, self._bucketing.join(buckets, self._fragment), fragment)

    def _correction_norm(self, own: Params, message: Any) -> jax.Array:
        return global_norm(self._bucket_corrections(own, [message], jnp.ones(1)))

    def _bucket_corrections(self, own: Params, messages: list[Any], weights: jax.Array) -> list[jax.Array]:
        """Returns, for each bucket, the weighted sum of the peers' differences from this member's proposal."""
        payload, buckets = self._payload, []
        for local, *received in zip(own, *messages, strict=True):
            if isinstance(payload, Sparse):
                buckets.append(payload.mean_of_senders(local, 1.0 - weights.sum(), received, weights) - local)
            else:
                decoded = payload.decode(local)
                terms = (w * (payload.decode(x) - decoded) for w, x in zip(weights, received, strict=True))
                buckets.append(sum(terms, jnp.zeros_like(decoded)))
        return buckets
