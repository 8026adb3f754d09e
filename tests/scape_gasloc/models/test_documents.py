"""Documents in one row: logits and gradients are those of each document alone."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc import models
from tests import helpers
from tests.scape_gasloc.models.random_models import random_params, random_tokens

LENGTHS = (5, 1, 10)


@pytest.mark.long
@pytest.mark.parametrize("name", ["tiny", "tiny_gpt"])
def test_each_document_is_read_as_if_alone(name):
    config = models.preset(name)
    params, tokens = random_params(config), random_tokens(config, 2, sum(LENGTHS))
    documents = jnp.broadcast_to(jnp.repeat(jnp.arange(3), np.array(LENGTHS)), tokens.shape)
    features = jax.jit(lambda p, t, d: models.merge(config, p).features(t, d))
    packed, first = features(params, tokens, documents), 0
    for length in LENGTHS:
        alone = features(params, tokens[:, first : first + length], None)
        helpers.assert_close(packed[:, first : first + length], alone, terms=config.width)
        first += length
    assert np.abs(np.asarray(packed[:, 5:] - features(params, tokens, None)[:, 5:])).max() > 1e-3


def test_the_loss_takes_documents():
    config = models.preset("tiny")
    params, tokens = random_params(config), random_tokens(config, 2, 17)
    loss = jax.jit(models.loss_fn(config))
    whole = loss(params, {"tokens": tokens})
    one = loss(params, {"tokens": tokens, "documents": jnp.zeros((2, 16), jnp.int32)})
    np.testing.assert_allclose(whole, one, rtol=1e-6)
    apart = loss(params, {"tokens": tokens, "documents": jnp.arange(32).reshape(2, 16)})
    assert abs(float(apart - whole)) > 1e-4
