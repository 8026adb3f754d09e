"""Checks that all workers hold the same first moment, and else lets them restart it from zero.

They do not if a state was made with other settings or on another mesh: where the moment is expected, it then has residuals.
The parameters would drift apart without a word.
"""

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax import lax

from _scape_common.codecs.bits import WORD_BITS
from _scape_common.mesh.axis import AxisName, assume_replicated
from scape_jax._core import collectives
from scape_jax._core.exchange import Control

# Entries of each leaf's moment that enter the checksum. All would cost another pass over the state.
_SAMPLES = 256
_EXACT_SUM = 1 << 22  # a float32 mean of whole numbers gives their exact sum up to here


class Checksum(NamedTuple):
    """Holds this worker's checksum, int32 (), or None if there is nothing to compare.

    It is sent inside the non-finite flag, and so costs no bytes. Written in base W + 1, the flag is the last digit and each
    bit of the checksum is another. The sum over W workers then has no carry, and is W times a worker's own number exactly
    if all agree. So all reach the same verdict.
    """

    value: jax.Array | None
    axis_name: AxisName

    def add_to(self, control: Control) -> Control:
        """Returns the control scalars as they are sent."""
        if self.value is None:
            return control
        return control._replace(nonfinite=((control.nonfinite != 0) + self.value).astype(jnp.float32))

    def compare(self, control: Control) -> tuple[Control, jax.Array | None]:
        """Takes the checksums out of the sum of the workers' flags, and returns (control, whether all were equal)."""
        if self.value is None:
            return control, None
        num_workers = collectives.axis_size(self.axis_name)
        total = jnp.round(control.nonfinite).astype(jnp.int32)
        flags = total % (num_workers + 1)
        agree = assume_replicated(total - flags == num_workers * self.value, self.axis_name)
        return control._replace(nonfinite=flags.astype(jnp.float32)), agree


def compute_checksum(buffers: list[tuple[jax.Array, Any]], density: float, axis_name: AxisName) -> Checksum:
    """Returns a checksum of the moments' signs. Each buffer is (h, the packed mask of where h holds the moment, or None)."""
    # Each bit of the hash is one digit in base W + 1, so that the workers' sum counts in each digit how many have that bit.
    base = collectives.axis_size(axis_name) + 1
    place_values = np.array([base**i for i in range(1, 24) if base ** (i + 1) <= _EXACT_SUM], np.uint32)
    # Vectors are dense with any settings. The first axis of h is that of the workers.
    matrices = [(h, mask) for h, mask in buffers if h.ndim > 2 and h.size >= WORD_BITS]
    if base == 2 or not place_values.size or not matrices:  # one worker, too many, or no matrix
        return Checksum(None, axis_name)
    moments = jnp.concatenate([_sample_moment(h.reshape(-1), mask, density) for h, mask in matrices])
    # Only signs are hashed (by a random weighted sum), since workers on unlike hardware may round the moment differently.
    signs = ((moments > 0) + 2 * (moments < 0)).astype(jnp.uint32)
    digest = jnp.sum(signs * np.random.default_rng(0).integers(1 << 32, size=moments.size, dtype=np.uint32))
    bits = digest >> (31 - np.arange(place_values.size, dtype=np.uint32)) & 1
    return Checksum(jnp.sum(bits * place_values).astype(jnp.int32), axis_name)


def _sample_moment(h: jax.Array, mask: Any, density: float) -> jax.Array:
    """Samples the moment, which the flat `h` holds only where the packed `mask` is set, or everywhere if that is None.

    It takes the first such entry in each of some evenly spaced windows, or 0 if a window has none.
    """
    if mask is None:
        return h[np.linspace(0, h.size - 1, min(_SAMPLES, h.size)).astype(np.int32)]
    # A window has as many mask words as hold one kept entry on average. ~w & (w - 1) is the bits below w's lowest set bit.
    window = min(math.ceil(1 / (WORD_BITS * density)), mask.size)
    starts = np.linspace(0, mask.size - window, min(_SAMPLES, mask.size)).astype(np.int32)
    word_indices = starts[:, None] + jnp.arange(window, dtype=jnp.int32)[None]
    words = mask[word_indices]
    lowest_bit = lax.population_count(~words & (words - 1)).astype(jnp.int32)
    first_kept = jnp.where(words == 0, h.size, WORD_BITS * word_indices + lowest_bit).min(axis=1)
    return h.at[first_kept].get(mode="fill", fill_value=0.0)
