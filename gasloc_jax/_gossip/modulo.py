"""Implements gossip in four bits by modulo quantization (Moniqua, arXiv 2002.11787), with a measured step size.

Peers change, so they share no reference from which to send a difference. But their parameters are close, so the low-order
bits say all that is new. For each chunk of a leaf, with R a random rotation that all workers derive from the round:

    r_i  = R y_i                                      worker i sends 64 entries of it to j
    step = 0.55 RMS(r_j - r_i) over these entries
    k_j  = round(r_j / step) mod 16                   j answers with k_j and the step
    y_j - y_i ~ step R^T ((k_j - k_i) mod 16)         read as -7, ..., 7, with 8 as 0

In a pair the two estimates are each other's negatives, even where the difference wraps around. So the mean is preserved
without error feedback. `plain._modulo_mix` is the same in a few lines. Members of a swarm must agree on all constants here.
"""

import dataclasses
import functools
import math
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.arrays.fusion import materialize
from _scape_common.arrays.shared_code import split
from _scape_common.codecs.few_bits import hadamard
from _scape_common.typing import PyTree, Scalar
from gasloc_jax._gossip.graphs import hash32, seeded_permutation
from gasloc_jax._gossip.payload import Payload

BLOCK = 256  # entries
SAMPLE = 64  # entries of a chunk's sample, and the most blocks of a chunk
SMALL = 1024  # leaves with fewer entries are sent in float32
# In RMS differences. 0.49 is best if the RMS is known. A sample may underestimate it, and wraparounds cost more than noise.
_STEP = 0.55
NOISE = 0.053  # an estimate's squared error over the squared difference: _STEP**2 / 6, and rare wraparounds
# Relative to the weights. Equal chunks differ by half of this if unlike hardware rotates them, and must not move.
_RESOLUTION = 2.0**-21
_PER_WORD = 8
_STEP_BITS = 6  # significant bits of a step
_BUNDLE = 1 << 24  # entries up to which leaves share their operations, at the price of larger temporaries
_CHUNKS_AT_ONCE = 32  # whose temporaries fit a core's cache


class Rotated(NamedTuple):
    """Holds a worker's pytree in the basis of one round, from its sample until its peers' messages have arrived.

    Attributes:
      chunks: float32 (chunks, entries) for each bundle of quantized leaves.
      small: float32 (n,), all other leaves, unrotated.
    """

    chunks: list[jax.Array]
    small: jax.Array


class Message(NamedTuple):
    """Holds the answer to one peer's sample.

    Attributes:
      steps: float32 (all chunks,), 0 where the two are equal or not finite.
      symbols: uint32 (chunks, entries / 8) for each bundle.
      small: as in `Rotated`.
    """

    steps: jax.Array
    symbols: list[jax.Array]
    small: jax.Array


@dataclasses.dataclass(frozen=True)
class Modulo(Payload):
    """Marks an exchange that uses this module's functions in place of `encode` and `decode`, and counts its bytes."""

    def message_bytes(self, num_entries: int) -> int:
        """Returns the bytes of both messages for one leaf."""
        if num_entries < SMALL:
            return 4 * num_entries
        chunks, entries = chunk_shape(num_entries)
        return chunks * (4 * SAMPLE + 4 + entries // 2)


def for_parameters(payload: Payload) -> Payload:
    """Returns the codec with which a payload carries parameters rather than pseudo-gradients. It differs only for int4."""
    if not (payload.of_drifts_only and payload.dtype == jnp.int4):
        return payload
    if payload.granularity != BLOCK:
        raise ValueError(
            f"payload_block_size must be {BLOCK} for gossip in int4, got {payload.granularity}. Leave it out."
        )
    return Modulo(payload.dtype, BLOCK)


def chunk_shape(size: int) -> tuple[int, int]:
    """Returns the number of a leaf's chunks and the entries of each, such that the padding is under a block per chunk."""
    chunks = -(-size // (SAMPLE * BLOCK))
    return chunks, BLOCK * -(-size // (chunks * BLOCK))


def _bundles(leaves: Sequence[Any]) -> list[list[int]]:
    """Returns the indices of the quantized leaves, in bundles whose chunks are equally long."""
    by_length: dict[int, list[list[int]]] = {}
    for i, x in enumerate(leaves):
        if x.size >= SMALL:
            bundles = by_length.setdefault(chunk_shape(x.size)[1], [])
            if not bundles or x.size + sum(leaves[j].size for j in bundles[-1]) > _BUNDLE:
                bundles.append([])
            bundles[-1].append(i)
    return [bundle for bundles in by_length.values() for bundle in bundles]


def rotate(tree: PyTree, round: Scalar) -> Rotated:
    """Splits each leaf into chunks and rotates them, so that the difference between two workers is nearly Gaussian."""
    leaves = [x.astype(jnp.float32).reshape(-1) for x in jax.tree.leaves(tree)]
    signs = random_signs(round)

    def chunks_of(x: jax.Array) -> jax.Array:
        shape = chunk_shape(x.size)
        return lax.pad(x, np.float32(0), [(0, math.prod(shape) - x.size, 0)]).reshape(shape)

    bundles = [_concatenate([chunks_of(leaves[i]) for i in bundle]) for bundle in _bundles(leaves)]
    chunks = [_transform(x * signs[None, : x.shape[1]]) for x in bundles]
    return Rotated(chunks, _concatenate([x for x in leaves if x.size < SMALL]))


def sample(own: Rotated) -> jax.Array:
    """Returns the first message, float32 (all chunks, SAMPLE), which goes to each peer that is to send the second."""
    return _concatenate([x[:, sample_positions(x.shape[1])] for x in own.chunks], SAMPLE)


def quantize(rotated: Rotated, peer_sample: jax.Array) -> Message:
    """Quantizes the rotated parameters to 4 bits, with steps that suit their distance from the peer's sample."""
    local_sample = sample(rotated)
    distance = _rms(peer_sample - local_sample)
    magnitude = _rms(jnp.maximum(abs(peer_sample), abs(local_sample)))
    # On this coarse grid a pair agrees on the step even if its two sums round differently.
    steps = lax.reduce_precision(_STEP * distance, exponent_bits=8, mantissa_bits=_STEP_BITS - 1)
    steps = jnp.where(jnp.isfinite(steps) & (distance > _RESOLUTION * magnitude), steps, 0.0)
    symbols = []
    for x, step in zip(rotated.chunks, _by_bundle(steps, rotated), strict=True):
        # Each chunk is cut into eight planes, and plane i fills bits 4i to 4i + 3 of the words.
        planes = (_low_bits(plane, step) << 4 * i for i, plane in enumerate(jnp.split(x, _PER_WORD, axis=1)))
        symbols.append(functools.reduce(jnp.bitwise_or, planes))
    return Message(steps, symbols, rotated.small)


def quantize_on_host(offered: Sequence[np.ndarray], peer_sample: np.ndarray) -> Iterator[np.ndarray]:
    """Yields the bytes of `quantize` piece by piece, given the sample, chunks and small leaves of a proposal.

    It uses NumPy because in a swarm a sample may arrive during the next local steps, behind which a device would queue
    the answer.
    """
    sample, *bundles, small = offered
    steps = _host_steps(sample, peer_sample)
    yield steps
    scales = np.reciprocal(steps, out=np.zeros_like(steps), where=steps > 0)
    for bundle in bundles:
        for start in range(0, len(bundle), _CHUNKS_AT_ONCE):
            chunks = bundle[start : start + _CHUNKS_AT_ONCE]
            yield _host_low_bits(chunks, scales[: len(chunks), None])
            scales = scales[len(chunks) :]
    yield small


@np.errstate(all="ignore")
def _host_steps(sample: np.ndarray, peer_sample: np.ndarray) -> np.ndarray:
    """Returns each chunk's step. It stays non-finite, for the peer to refuse, where 0 would pass for an equal chunk."""
    distance = np.sqrt(np.mean(np.square(peer_sample - sample), axis=1))
    magnitude = np.sqrt(np.mean(np.square(np.maximum(abs(peer_sample), abs(sample))), axis=1))
    mantissa, exponent = np.frexp(_STEP * distance)
    steps = np.ldexp(np.rint(np.ldexp(mantissa, _STEP_BITS)), exponent - _STEP_BITS)
    return np.where(np.isfinite(magnitude) & (distance <= _RESOLUTION * magnitude), 0, steps)


@np.errstate(all="ignore")
def _host_low_bits(chunks: np.ndarray, scales: np.ndarray) -> np.ndarray:
    words = np.zeros((len(chunks), chunks.shape[1] // _PER_WORD), np.uint32)
    for i, plane in enumerate(np.split(chunks, _PER_WORD, axis=1)):
        words |= (np.rint(plane * scales).astype(np.int32).view(np.uint32) & 15) << 4 * i
    return words


def difference(own: Rotated, messages: Sequence[Message], weights: Any) -> Rotated:
    """Estimates sum_j weights[j] (r_j - r_i) from the answers to this worker's sample. The result is finite."""
    total = jax.tree.map(jnp.zeros_like, own)
    for message, weight in zip(messages, weights, strict=True):
        total = jax.tree.map(jnp.add, total, _weighted_difference(own, message, weight))
    return total


def _weighted_difference(own: Rotated, message: Message, weight: Any) -> Rotated:
    """Returns weight (r_j - r_i) for one peer. Chunks arrive as multiples of a step, and small leaves uncompressed."""
    bundles = zip(own.chunks, message.symbols, _by_bundle(message.steps, own), strict=True)
    chunks = [weight * step * _signed_difference(x, words, step) for x, words, step in bundles]
    small = message.small - own.small
    return Rotated(chunks=chunks, small=weight * jnp.where(jnp.isfinite(small), small, 0.0))


def unrotate(rotated: Rotated, like: PyTree, round: Scalar) -> Any:
    """Inverts `rotate`, to a float32 pytree with the shapes of `like`."""
    leaves, treedef = jax.tree.flatten(like)
    signs = random_signs(round)
    small = [i for i, x in enumerate(leaves) if x.size < SMALL]
    pieces = dict(zip(small, split(rotated.small, [leaves[i].size for i in small] or [0]), strict=False))
    for bundle, chunks in zip(_bundles(leaves), rotated.chunks, strict=True):
        counts = [chunk_shape(leaves[i].size)[0] for i in bundle]
        restored = _transform(chunks) * signs[None, : chunks.shape[1]]
        pieces.update(zip(bundle, split(restored, counts), strict=True))
    return treedef.unflatten(pieces[i].reshape(-1)[: x.size].reshape(x.shape) for i, x in enumerate(leaves))


def random_signs(round: Scalar) -> jax.Array:
    """Returns the signs by which a round multiplies each chunk. They also make a dither unnecessary."""
    key = hash32(jnp.asarray(round).astype(jnp.uint32) + np.uint32(1))
    bits = hash32(hash32(jnp.arange(SAMPLE * BLOCK, dtype=jnp.uint32)) ^ key) & np.uint32(1)
    return materialize(1 - 2 * bits.astype(jnp.float32))


@functools.cache
def sample_positions(entries: int) -> np.ndarray:
    """Returns positions in all blocks of a chunk. Regular ones would see a difference in one column as a single number."""
    return (np.arange(SAMPLE) * BLOCK % entries + seeded_permutation(0, 0, BLOCK)[:SAMPLE]).astype(np.int32)


@functools.cache
def _orthogonal(size: int) -> np.ndarray:
    """Returns the symmetric, orthogonal Hadamard matrix, or Hartley's where the size is no power of two."""
    angles = 2 * np.pi * np.outer(np.arange(size), np.arange(size)) / size
    matrix = np.cos(angles) + np.sin(angles) if size & (size - 1) else hadamard(size)
    return (matrix / math.sqrt(size)).astype(np.float32)


def _transform(chunks: jax.Array) -> jax.Array:
    """Rotates within each block and across the blocks, by three small products without a transpose. It is self-inverse."""
    matmul = functools.partial(jnp.matmul, precision=lax.Precision.HIGHEST)
    x, blocks = matmul(chunks.reshape(-1, 32), _orthogonal(32)), chunks.shape[1] // BLOCK
    # A Hadamard matrix is the Kronecker product of any smaller ones, and those of like sizes need the fewest operations.
    middle, outer = (16, 32) if blocks == 64 else (8, blocks)
    for size, stride in ((middle, 32), (outer, 32 * middle)):
        x = x.reshape(-1, size, stride)
        x = matmul(jnp.broadcast_to(_orthogonal(size), (len(x), size, size)), x)
    return x.reshape(chunks.shape)


def _low_bits(x: jax.Array, step: jax.Array) -> jax.Array:
    # One product and no sum, which XLA might contract when it encodes but not when it decodes.
    levels = jnp.round(x * jnp.where(step > 0, 1 / jnp.where(step > 0, step, 1.0), 0.0))
    return (levels.astype(jnp.int32) & 15).astype(jnp.uint32)


def _signed_difference(x: jax.Array, words: jax.Array, step: jax.Array) -> jax.Array:
    """Returns by how many steps a peer's chunks lie above `x`. Half of the range has no sign, and counts as 0."""
    theirs = words[:, None, :] >> 4 * lax.broadcasted_iota(jnp.uint32, (1, _PER_WORD, 1), 1)
    shifted = (theirs - _low_bits(x.reshape(theirs.shape), step[:, None]) + 8) & 15
    return jnp.where(shifted == 0, 0, shifted.astype(jnp.int32) - 8).astype(jnp.float32).reshape(x.shape)


def _by_bundle(steps: jax.Array, own: Rotated) -> Sequence[jax.Array]:
    return lax.split(steps[:, None], [len(x) for x in own.chunks]) if own.chunks else []


def _concatenate(arrays: list[jax.Array], *row: int) -> jax.Array:
    return lax.concatenate(arrays, 0) if arrays else jnp.zeros((0, *row), jnp.float32)


def _rms(rows: jax.Array) -> jax.Array:
    return jnp.sqrt(jnp.mean(jnp.square(rows), axis=1))
