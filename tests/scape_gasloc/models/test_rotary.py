"""Rotary frequencies, plain and with Llama-3 scaling, against published numbers. test_reference.py has the logits."""

import numpy as np

from scape_gasloc import models

LLAMA3 = models.RopeScaling(factor=8.0, low_freq_factor=1.0, high_freq_factor=4.0, original_length=8192)


def test_llama3_scaling_has_the_published_frequencies():
    plain = models.rotary_frequencies(64, 500000.0)
    scaled = models.rotary_frequencies(64, 500000.0, LLAMA3)
    ratio = plain / scaled
    assert plain.shape == (32,) and plain[0] == 1.0
    assert np.sum(ratio == 1.0) == 15 and np.all(ratio[:15] == 1.0)
    assert np.sum(np.isclose(ratio, 8.0, rtol=1e-12)) == 14 and np.allclose(ratio[18:], 8.0, rtol=1e-12)
    np.testing.assert_allclose(plain[[15, 31]], [2.1311e-3, 3.0139e-6], rtol=5e-5)
    np.testing.assert_allclose(scaled[[15, 31]], [1.3719e-3, 3.7673e-7], rtol=5e-5)
