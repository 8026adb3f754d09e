"""Gossip that sends only the low bits of the parameters. Source: Moniqua (arXiv 2002.11787).

A peer's parameters are close to one's own. So the sender rounds a rotated block to a grid and sends each entry's place on it
modulo 2^bits, and the receiver takes the nearest place that fits. A checksum tells it when it was too far away for that, and
the block then comes again in int8. Here both forms always travel, and only the blocks that were needed are counted.
"""

import dataclasses
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

import gasloc_jax
from gasloc_jax._gossip.buckets import bucket_sizes
from gasloc_jax._gossip.graphs import Pool
from gasloc_jax._gossip.mix import Mixer
from gasloc_jax._gossip.payload import make_payload
from gasloc_jax._outer.gasloc import make_gossip_optimizer
from pallas_kernels.few_bits import rotated

_BLOCK = 256
_REACH = 4.25  # of the low bits to each side, in root mean squares of the distance between peers
_INT8 = make_payload(jnp.int8, _BLOCK)


class Seen(NamedTuple):
    """What a worker has seen of each block of a piece, float32 (1, blocks).

    Attributes:
      distance: the root mean square of the distance to its last peers.
      repeats: how often the block had to come again.
    """

    distance: jax.Array
    repeats: jax.Array


@dataclasses.dataclass(frozen=True)
class _Modulo(Mixer):
    bits: int = 4

    def init(self, tree: Any) -> Any:
        zeros = lambda size: jnp.zeros((1, -(-size // _BLOCK)))  # noqa: E731
        return tuple(Seen(zeros(size), zeros(size)) for size in bucket_sizes(tree))

    def _gossip(self, pieces: list[jax.Array], residual: Any, pool: Pool, index: jax.Array) -> Any:
        levels, weights = 2**self.bits, pool.receive_table[index, :, lax.axis_index(self.axis_name)]
        mixed, seen = [], []
        for piece, (distance, repeats) in zip(pieces, residual, strict=True):
            own = rotated(piece.reshape(-1, _BLOCK))
            # The floor keeps all places whole numbers in float32.
            step = jnp.maximum(
                2 * _REACH / levels * distance.T, 1e-6 * jnp.abs(own).max(1, keepdims=True) + 1e-30
            )
            message = jnp.round(own / step), step, _INT8.decode(_INT8.encode(own.ravel())).reshape(own.shape)
            total, farthest = own, jnp.zeros_like(distance)
            for weight, (places, grid, again) in zip(
                weights, self._send(message, pool.graphs, index), strict=True
            ):
                low = places % levels
                found = low + levels * jnp.round((own / grid - low) / levels)
                is_right = jnp.all(found == places, 1, keepdims=True)
                theirs = jnp.where(is_right, found * grid, again)
                # Minus one's own message, as in int8, so that rounding does not move the workers' mean.
                total += weight * (theirs - jnp.where(is_right, message[0] * step, message[2]))
                farthest = jnp.maximum(farthest, jnp.sqrt(jnp.square(theirs - own).mean(1))[None])
                repeats += ~is_right.T
            mixed.append(rotated(total).ravel())
            seen.append(Seen(jnp.maximum(farthest, 0.75 * distance + 0.25 * farthest), repeats))
        return mixed, tuple(seen)


def gasloc(outer: Any, topology: gasloc_jax.Topology, axis_name: str, bits: int) -> gasloc_jax.OuterOptimizer:
    """`gasloc_jax.gasloc` for graphs in which all workers have peers. It states the bytes of int8: see `share_of_int8`."""
    return make_gossip_optimizer(outer, _Modulo(topology, axis_name, _INT8, bits=bits))


def share_of_int8(state: gasloc_jax.RoundState, bits: int, peers: int) -> float:
    """The bytes of a run over those in int8. A block has two bytes for its grid and two for its checksum."""
    repeats = jnp.concatenate([seen.repeats.ravel() for seen in state.outer.residual])
    return (_BLOCK * bits / 8 + 4) / _INT8.block_bytes + float(repeats.mean() / state.round[0]) / peers
