"""Encodes a swarm member's proposals in four bits, by the rule of `_gossip/modulo.py`.

A member keeps its rotated proposal, and quantizes it for each peer once that peer's sample has arrived. The answer includes
its quantization steps, so an exchange that only one side completes is valid.
"""

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

from _scape_common.typing import Params, Scalar
from gasloc_jax._gossip import modulo
from gasloc_jax._gossip.payload import Payload
from gasloc_jax._round.fragments import Fragments
from gasloc_jax.swarm._codec import Codec, Offer
from gasloc_jax.swarm._leader import global_norm
from gasloc_jax.swarm._transfers import MessageSpec


def make_codec(params: Params, payload: Payload, fragments: Fragments) -> Codec | ModuloCodec:
    """Returns the codec for a payload. Members exchange parameters on every graph, including the complete one."""
    is_modulo = isinstance(modulo.for_parameters(payload), modulo.Modulo)
    return ModuloCodec(params, fragments) if is_modulo else Codec(params, payload, fragments)


class ModuloCodec:
    """Implements the interface of `Codec` for int4, which needs neither an anchor nor a residual."""

    needs_anchor = False
    messages_per_fragment = 2  # each leaves a guest with 5 % of its squared distance

    def __init__(self, params: Params, fragments: Fragments):
        self._params, self._fragments = params, fragments
        self._offer, self._pull = jax.jit(self._rotate), jax.jit(self._compute_correction)
        self._distance = jax.jit(lambda own, message: global_norm(modulo.difference(own, [message], [1.0])))
        own, sample = self._offer.eval_shape(params, np.int32(0))
        leaves, self._treedef = jax.tree.flatten(jax.eval_shape(modulo.quantize, own, sample))
        self.form, self.sample_form = MessageSpec.of(leaves), MessageSpec.of([sample])
        self.exchange_bytes = self.form.size + self.sample_form.size

    def init_residual(self) -> None:
        return None

    def offer(self, proposal: Params, anchor: None, residual: None, round: int, sends: Scalar) -> Offer:
        """Rotates a proposal. The leaves of the offer's message are what `modulo.quantize_on_host` takes."""
        own, sample = self._offer(proposal, np.int32(round))
        return Offer(message=(sample, own), own=own, shift=None, residual=None)

    def pull(
        self,
        own: modulo.Rotated,
        shift: None,
        messages: Sequence[Sequence[Any]],
        weights: Sequence[float],
        round: int,
    ) -> Any:
        trees = [self._treedef.unflatten(arrays) for arrays in messages]
        return self._pull(own, trees, np.array(weights, np.float32), np.int32(round))

    def distance(self, own: modulo.Rotated, message: Sequence[Any]) -> float:
        return float(self._distance(own, self._treedef.unflatten(message)))

    def _rotate(self, proposal: Params, round: jax.Array) -> tuple[modulo.Rotated, jax.Array]:
        own = modulo.rotate(self._fragments.take(proposal, round % self._fragments.count), round)
        return own, modulo.sample(own)

    def _compute_correction(
        self, own: modulo.Rotated, messages: list[modulo.Message], weights: jax.Array, round: jax.Array
    ) -> Any:
        fragments, number = self._fragments, round % self._fragments.count
        zeros = jax.tree.map(lambda x: jnp.zeros(x.shape, jnp.float32), self._params)
        difference = modulo.difference(own, messages, weights)
        return fragments.put(zeros, modulo.unrotate(difference, fragments.take(zeros, number), round), number)
