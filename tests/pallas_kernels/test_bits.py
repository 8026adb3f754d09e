"""Packed masks against NumPy's own bit packing (`np.packbits`), at lengths around the word and the block."""

import jax
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from _scape_common.codecs.bits import bit_at, num_words, ones_mask, pack, popcount, unpack
from tests.pallas_kernels.reference_numpy import numpy_pack, with_garbage

BLOCK = 4096
LENGTHS = (0, 1, 13, 31, 32, 33, 63, 64, 65, BLOCK - 1, BLOCK, BLOCK + 1)

jit_pack, jit_bit_at = jax.jit(pack), jax.jit(bit_at)
jit_unpack, jit_popcount = jax.jit(unpack, static_argnums=1), jax.jit(popcount)


def masks(lengths=LENGTHS) -> st.SearchStrategy[np.ndarray]:
    return st.sampled_from(lengths).flatmap(lambda n: hnp.arrays(bool, (n,)))


@given(masks())
def test_pack_is_numpys_little_endian_packing(mask):
    words = np.asarray(jit_pack(mask))
    assert words.dtype == np.uint32 and words.shape == (num_words(mask.size),)
    np.testing.assert_array_equal(words, numpy_pack(mask))
    assert int(jit_popcount(words)) == mask.sum()


@given(masks(), st.integers(0, 2**32 - 1))
def test_unpack_inverts_pack_and_ignores_pad_bits(mask, garbage):
    """Catches a reader that lets the bits behind the last entry leak out."""
    words = with_garbage(numpy_pack(mask), mask.size, garbage)
    back = jit_unpack(words, mask.size)
    assert back.dtype == bool and back.shape == mask.shape
    np.testing.assert_array_equal(back, mask)


@given(masks(LENGTHS[1:]), st.data())
def test_bit_at_reads_any_entries_in_any_order(mask, data):
    index = data.draw(hnp.arrays(np.int32, 7, elements=st.integers(0, mask.size - 1)))
    got = jit_bit_at(numpy_pack(mask), index)
    assert got.dtype == bool
    np.testing.assert_array_equal(got, mask[index])


@pytest.mark.parametrize("size", LENGTHS)
def test_ones_mask_has_no_pad_bits(size):
    words = np.asarray(ones_mask(size))
    assert words.dtype == np.uint32
    np.testing.assert_array_equal(words, numpy_pack(np.ones(size, bool)))


@pytest.mark.sampled
@pytest.mark.parametrize("shape", [(2, 3, 33), (3, 0), (3, 1), (0, 33), (5, 64)])
def test_leading_axes_are_kept(shape):
    mask = np.random.default_rng(0).random(shape) < 0.5
    words = pack(mask)
    assert words.shape == (*shape[:-1], num_words(shape[-1]))
    np.testing.assert_array_equal(words, numpy_pack(mask))
    np.testing.assert_array_equal(unpack(words, shape[-1]), mask)
