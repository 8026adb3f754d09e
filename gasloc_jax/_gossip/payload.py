"""Defines the codecs of gossip messages: float32, bfloat16, blockwise int8, and fewer bits of a rotated block."""

import dataclasses
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax
from jax.typing import DTypeLike

from _scape_common.checks import check_integer
from _scape_common.codecs.few_bits import from_bits, hadamard_transform, to_bits

FEW_BITS = ("int4", "int2", "int1")
_INT8_MAX = 127  # of int8, the same on both sides of 0


@dataclasses.dataclass(frozen=True)
class Payload:
    """Encodes messages of n float32 values, where n is a multiple of `granularity`. This base class is lossless.

    Attributes:
      dtype: type of an entry.
      granularity: entries of a block.
      feedback: the fraction of the quantization error that enters the residual. Below 1, the error of quantizing a mean is
        dropped.
      of_drifts_only: whether it suits only pseudo-gradients, because it is too coarse for parameters.
    """

    dtype: Any
    granularity: int = 1
    feedback: ClassVar[float] = 1.0
    of_drifts_only: ClassVar[bool] = False

    @property
    def lossless(self) -> bool:
        return self.dtype == jnp.float32

    @property
    def block_bytes(self) -> int:
        """Returns the bytes of one encoded block."""
        return self.granularity * int(self.dtype.itemsize)

    def encode(self, x: jax.Array) -> tuple[jax.Array, ...]:
        """Encodes a float32 vector as the arrays of a message."""
        return (x,)

    def decode(self, message: tuple[jax.Array, ...]) -> jax.Array:
        """Decodes a message to a float32 vector. A missing message arrives as zeros, and decodes to zeros."""
        return message[0]

    def message_bytes(self, num_entries: int) -> int:
        """Returns the bytes of a message of `num_entries` values, including scales and padding."""
        return -(-num_entries // self.granularity) * self.block_bytes

    def all_reduce_bytes(self, num_entries: int, num_workers: int) -> int:
        """Returns the bytes that a worker sends in a reduce-scatter and all-gather of `num_entries` values."""
        share = -(-num_entries // num_workers)
        return 2 * (num_workers - 1) * self.message_bytes(share)


class _BFloat16(Payload):
    def encode(self, x):
        # As integers: XLA on CPU would widen a bfloat16 collective to float32.
        return (lax.bitcast_convert_type(x.astype(jnp.bfloat16), jnp.uint16),)

    def decode(self, message):
        return lax.bitcast_convert_type(message[0], jnp.bfloat16).astype(jnp.float32)


class _Int8(Payload):
    """Quantizes to int8 with one float32 absmax scale per block."""

    @property
    def block_bytes(self):
        return self.granularity + 4

    def encode(self, x):
        blocks = x.reshape(-1, self.granularity)
        scale = jnp.max(jnp.abs(blocks), axis=1) / _INT8_MAX
        # A block below the smallest normal number is sent as zeros: 1 / scale would not be finite.
        usable = scale >= np.finfo(np.float32).tiny
        inverse = jnp.where(usable, 1.0 / jnp.where(usable, scale, 1.0), 0.0)
        integers = jnp.clip(jnp.round(blocks * inverse[:, None]), -_INT8_MAX, _INT8_MAX).astype(jnp.int8)
        return integers.reshape(-1), jnp.where(usable, scale, 0.0)

    def decode(self, message):
        integers, scale = message
        return (integers.reshape(-1, self.granularity).astype(jnp.float32) * scale[:, None]).reshape(-1)


class _FewBits(Payload):
    """Quantizes Hadamard-rotated blocks to 1, 2 or 4 bits, as described in `_scape_common.codecs.few_bits`."""

    feedback = 0.5  # a late residual acts like momentum, which the outer optimizer has already
    of_drifts_only = True

    @property
    def bits(self) -> int:
        return int(self.dtype.name.removeprefix("int"))

    @property
    def block_bytes(self):
        return self.granularity * self.bits // 8 + 4

    def encode(self, x):
        return (to_bits(hadamard_transform(x.reshape(-1, self.granularity)), self.bits)[0],)

    def decode(self, message):
        return hadamard_transform(from_bits(message[0], self.bits)).reshape(-1)


class _RandomizedFewBits(_FewBits):
    """Flips fixed random signs before the rotation, as in DRIVE.

    Entries that move together, as in a norm's scale or the output layer, would otherwise rotate into a few large ones,
    which the quantizer clips in every round.
    """

    def _flip(self, x: jax.Array) -> jax.Array:
        # Unlike a Generator's, this stream is the same in all versions of NumPy, and so on all hosts.
        signs = np.random.RandomState(0).choice(np.array([-1, 1], np.float32), (1, self.granularity))
        return (x.reshape(-1, self.granularity) * signs).reshape(-1)

    def encode(self, x: jax.Array) -> tuple[jax.Array, ...]:
        return super().encode(self._flip(x))

    def decode(self, message: tuple[jax.Array, ...]) -> jax.Array:
        return self._flip(super().decode(message))


def make_payload(
    dtype: DTypeLike | None, block_size: int = 256, *, random_signs: bool | None = None
) -> Payload:
    """Returns the codec for a payload dtype, where None means float32. A codec is returned as it is.

    `random_signs` randomizes the Hadamard rotation of int4, int2 and int1. None does so only for int4, which then trains
    like int8. With fewer bits, either choice can end at a much lower loss than the other. Gossip in int4 has a codec
    of its own, which always randomizes.

    Raises:
      ValueError: another dtype, or a block size that is not a whole number >= 1; for int4, int2 and int1 a power of two
        from 32 on.
    """
    if isinstance(dtype, Payload):
        if block_size not in (256, dtype.granularity):
            raise ValueError(
                f"payload_block_size {block_size} cannot change a codec that make_payload has built. Give it to "
                "make_payload instead."
            )
        return dtype
    check_integer("payload_block_size", block_size, 1, "Typical: 256.")
    size = int(block_size)
    try:
        dtype = jnp.dtype(jnp.float32 if dtype is None else dtype)
    except TypeError:
        pass  # no dtype at all, which the last error names
    if dtype == jnp.float32:
        return Payload(dtype)
    if dtype == jnp.bfloat16:
        return _BFloat16(dtype)
    if dtype == jnp.int8:
        return _Int8(dtype, size)
    if dtype not in [jnp.dtype(name) for name in FEW_BITS]:
        raise ValueError(
            f"payload_dtype must be jnp.float32, jnp.bfloat16, jnp.int8, jnp.int4, jnp.int2 or jnp.int1, got {dtype!r}. Use "
            "one of these."
        )
    if size < 32 or size & (size - 1):
        raise ValueError(
            f"payload_block_size must be a power of two from 32 on for {dtype}, got {block_size}. Typical: 256."
        )
    if random_signs is None:
        random_signs = dtype == jnp.int4
    return (_RandomizedFewBits if random_signs else _FewBits)(dtype, size)
