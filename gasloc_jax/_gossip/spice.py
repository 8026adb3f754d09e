"""Implements SPICE's sparse messages, the parameters of each chunk that have changed most (arXiv 2611.23053).

With y the proposal of a worker, Delta its pseudo-gradient, and e its residual, which starts at 0:

    M = the k largest |beta e + Delta| of each chunk
    z = y - M beta e                      sent on M, with positions of 12 bits
    e <- (1 - M) (beta e + Delta)

Each entry then becomes the mean of z over the worker itself and those peers that sent it. Unlike dense gossip this does not
keep the mean over the workers. `plain.spice_mix` is the same in a few lines.

Ours: arrays of fewer than 65,536 entries are concatenated before chunking. With a narrow payload a worker quantizes its own
values too, so frozen parameters do not move. A worker without a peer has an empty mask, and other graphs weight the mean.
"""

import dataclasses
import math
import numbers
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax import lax

from _scape_common.arrays.trees import named_leaves
from _scape_common.codecs.bits import unpack
from _scape_common.mesh.shared_map import is_shared
from _scape_common.typing import Params
from gasloc_jax._checks import check_momentum
from gasloc_jax._gossip.payload import Payload
from pallas_kernels.compact import index_rows
from pallas_kernels.select import select_rows

CHUNK = 4096  # entries, indexed by 12 bits


class Message(NamedTuple):
    """Holds the n selected entries of a bucket, k from each chunk.

    Attributes:
      low, high: their positions in the chunks; uint8 (n,) with 8 bits of each, and uint8 (n / 2,) with 4 bits of two.
      values: a message of the values' payload.
    """

    low: jax.Array
    high: jax.Array
    values: tuple[jax.Array, ...]


@dataclasses.dataclass(frozen=True, kw_only=True)
class Sparse(Payload):
    """Sends the top k entries of each chunk. Buckets are float32 (chunks * granularity,).

    Attributes:
      granularity: entries of a chunk, at most CHUNK.
      values: the codec of the values that are sent.
      keep: k.
      decay: beta.
    """

    values: Payload
    keep: int
    decay: float

    @property
    def lossless(self) -> bool:
        return False

    def message_bytes(self, num_entries: int) -> int:
        sent = -(-num_entries // self.granularity) * self.keep
        return sent + -(-sent // 2) + self.values.message_bytes(sent)

    def sparsify(
        self, proposal: jax.Array, delta: jax.Array, residual: jax.Array, sends: jax.Array
    ) -> tuple[Message, jax.Array, jax.Array]:
        """Selects and encodes the entries to send (none without a peer), and returns (message, z, new residual)."""
        accumulated = self.decay * residual + delta
        words, columns = _top_k_per_chunk(accumulated, self.keep, self.granularity)
        mask = unpack(words, accumulated.size) & sends
        z = jnp.where(mask, proposal - self.decay * residual, proposal)
        message = Message(*_pack_12_bit_indices(columns), self._encode_selected(z, columns))
        return message, z, jnp.where(mask, 0.0, accumulated)

    def mean_of_senders(
        self, z: jax.Array, self_weight: jax.Array, messages: Sequence[Message], weights: jax.Array
    ) -> jax.Array:
        """Averages each entry over `z` and the messages that contain it, by weight. A missing message has weight 0."""
        if not messages or not z.size:
            return z

        def add_peer(sums: Any, peer: tuple[Message, jax.Array]) -> tuple[Any, None]:
            message, weight = peer
            columns = _unpack_12_bit_indices(message.low, message.high).reshape(-1, self.keep)
            # Both sides are quantized, so that parameters on which the workers agree stay as they are.
            theirs, local = map(self.values.decode, (message.values, self._encode_selected(z, columns)))
            terms = weight * (theirs - local)[: columns.size], weight
            at = _flat_indices(columns, self.granularity)
            return [x.at[at].add(y, mode="promise_in_bounds") for x, y in zip(sums, terms, strict=True)], None

        # Peer after peer: a scatter that meets an entry twice adds in any order, and a resumed run would differ.
        stacked = jax.tree.map(lambda *x: jnp.stack(x), *messages)
        (pull, peers_weight), _ = lax.scan(add_peer, [jnp.zeros_like(z)] * 2, (stacked, weights))
        return z + pull / jnp.where(peers_weight > 0, self_weight + peers_weight, 1.0)

    def _encode_selected(self, z: jax.Array, columns: jax.Array) -> tuple[jax.Array, ...]:
        values = z.at[_flat_indices(columns, self.granularity)].get(mode="promise_in_bounds")
        return self.values.encode(jnp.pad(values, (0, -values.size % self.values.granularity)))


def make_sparse_payload(values: Payload, density: float | None, decay: float | None) -> Payload:
    """Wraps the codec `values` to send only a fraction `density` of the entries, unless that is 1 or None.

    Raises:
      ValueError: a setting is outside its range, or the values have too few bits for parameters.
    """
    density = 1.0 if density is None else density
    decay = 0.95 if decay is None else decay
    if isinstance(density, jax.Array):
        raise ValueError(
            "payload_density must be a plain number, since it decides the size of the messages, got an array. With "
            'optax.inject_hyperparams write static_args=(*gasloc_jax.STATIC_ARGS, "payload_density").'
        )
    if isinstance(density, bool) or not isinstance(density, numbers.Real) or not 0 < float(density) <= 1:
        raise ValueError(f"payload_density must be in (0, 1], got {density!r}. Use 1.0 for dense messages.")
    check_momentum("payload_decay", decay)
    if density == 1:
        return values
    if values.of_drifts_only:
        raise ValueError(
            f"payload_dtype {values.dtype} is too coarse for the parameters that a payload_density below 1 sends. Use "
            "jnp.bfloat16 or jnp.int8."
        )
    return Sparse(values.dtype, CHUNK, values=values, keep=max(1, round(float(density) * CHUNK)), decay=decay)


def check_int32_indexable(params: Params, sent_by_one: Callable[[int], int]) -> None:
    """Raises ValueError if a device's shard of some leaf has too many entries for int32 indices."""
    for name, x in named_leaves(params):
        if (entries := sent_by_one(math.prod(jnp.shape(x)))) >= 1 << 31:
            raise ValueError(
                f"with a payload_density a leaf must have fewer than 2**31 entries on each device, got {entries} in "
                f"{name!r}. Split it into several leaves, or leave payload_density out."
            )


def _top_k_per_chunk(x: jax.Array, k: int, chunk: int) -> tuple[jax.Array, jax.Array]:
    """Selects the k largest |x| of each chunk, and returns them as a packed mask and as column indices."""
    # The GPU kernels do not run under the vmap of workers that share a device.
    options: dict[str, Any] = {"block": chunk, "implementation": "xla" if is_shared() else None}
    words = select_rows(x, k, **options)
    return words, index_rows(words, x.size, k, **options)


def _flat_indices(columns: jax.Array, chunk: int) -> jax.Array:
    """Converts column indices (chunks, k) to flat uint32 indices into the bucket."""
    return (chunk * lax.broadcasted_iota(jnp.uint32, columns.shape, 0) + columns % chunk).reshape(-1)


def _pack_12_bit_indices(columns: jax.Array) -> tuple[jax.Array, jax.Array]:
    flat = columns.reshape(-1)
    first, second = jnp.split(jnp.pad(flat >> 8, (0, flat.size % 2)), 2)
    return flat.astype(jnp.uint8), (first | second << 4).astype(jnp.uint8)


def _unpack_12_bit_indices(low: jax.Array, high: jax.Array) -> jax.Array:
    return low | jnp.concatenate([high & 15, high >> 4])[: low.size].astype(jnp.uint16) << 8
