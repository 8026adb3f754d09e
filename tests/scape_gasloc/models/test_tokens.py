"""Token ids outside the vocabulary are named with their position before anything compiles."""

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc import models
from scape_gasloc.models._targets import in_vocab, target_weights
from tests.helpers import assert_close
from tests.scape_gasloc.models.random_models import random_params


def test_good_tokens_come_back():
    tokens = np.array([[0, 256], [3, 4]], np.uint16)
    assert models.check_tokens(tokens, 257) is tokens
    assert models.check_tokens(np.zeros((0, 4), np.int32), 5).shape == (0, 4)


@pytest.mark.parametrize(
    ("tokens", "message"),
    [
        (np.array([1, 2, 257, 900]), r"in \[0, 257\), got id 257 at position 2"),
        (np.array([[1, 2], [3, -1]]), r"got id -1 at position \(1, 1\).*vocabulary of 257"),
        (np.array([70000], np.uint32), "got id 70000 at position 0"),
        (np.array([1.0]), "must be integers, got float64"),
    ],
)
def test_bad_tokens_are_refused(tokens, message):
    with pytest.raises(ValueError, match=message):
        models.check_tokens(tokens, 257)


CONFIG = models.preset("tiny")
VOCAB = CONFIG.vocab_size


@functools.cache
def loss_and_grads() -> Any:
    return jax.jit(jax.value_and_grad(models.loss_fn(CONFIG)))


def make_tokens(**changes: tuple[Any, int]) -> np.ndarray:
    tokens = np.random.default_rng(0).integers(0, VOCAB, (2, 9), dtype=np.int32)
    for where, value in changes.values():
        tokens[where] = value
    return tokens


@pytest.mark.parametrize("bad", [VOCAB, -1, -VOCAB, 2**30])
@pytest.mark.parametrize("at", [0, 4, 8])
def test_ids_outside_the_vocabulary_make_loss_and_gradient_nan(bad, at):
    """Not read as some other token, nor counted from the end: a run that skipped the check must not look healthy."""
    loss, grads = loss_and_grads()(random_params(CONFIG), {"tokens": make_tokens(x=((1, at), bad))})
    assert np.isnan(loss) and all(np.isnan(x).any() for x in jax.tree.leaves(grads["layers"]))


@pytest.mark.parametrize("padding", [-100, -1, VOCAB])
def test_padding_of_weight_0_may_be_any_id(padding):
    """-100 weighs 0 by itself."""
    params, weight = random_params(CONFIG), np.ones((2, 8), np.float32)
    weight[1, 4:] = 0
    want = loss_and_grads()(params, {"tokens": make_tokens(), "weight": weight})
    padded = {"tokens": make_tokens(x=((1, slice(5, None)), padding))}
    got = loss_and_grads()(params, padded if padding == -100 else padded | {"weight": weight})
    assert_close(got, want, "model")


def test_an_ignored_token_cannot_be_read():
    """A prompt masked in the tokens themselves is lost to the model. The next document does not read it."""
    params, tokens = random_params(CONFIG), make_tokens(x=((1, slice(0, 3)), -100))
    loss, _ = loss_and_grads()(params, {"tokens": tokens})
    assert np.isnan(loss)
    apart = np.broadcast_to(np.arange(8) >= 3, (2, 8)).astype(np.int32)
    weight = np.ones((2, 8), np.float32)
    weight[1, 2] = 0  # the first token of the next document, predicted from the ignored ones
    loss, _ = loss_and_grads()(params, {"tokens": tokens, "documents": apart, "weight": weight})
    assert np.isfinite(loss)


def test_logits_and_losses_of_ids_outside_the_vocabulary_are_nan():
    params = random_params(CONFIG)
    assert np.isnan(models.apply(CONFIG, params, jnp.full((1, 4), -1, jnp.int32))).all()
    losses = models.token_losses(jnp.zeros((1, 4, 5)), jnp.array([[4, 5, -1, -100]]))
    np.testing.assert_allclose(losses, [[np.log(5), np.nan, np.nan, 0]], rtol=1e-6)


def test_narrow_integer_ids_do_not_wrap():
    """In uint8 -100 is the token 156, and 256 the token 0."""
    logits = jax.random.normal(jax.random.key(0), (1, 3, 257))
    wide = models.token_losses(logits, jnp.array([[0, 156, 200]]))
    assert_close(models.token_losses(logits, jnp.array([[0, 156, 200]], jnp.uint8)), wide)
    assert target_weights(jnp.array([[0, 156]], jnp.uint8)) == 1 and in_vocab(
        jnp.array([200], jnp.uint8), 257
    )


def test_batches_in_host_memory_are_checked_before_a_step():
    """An error instead of NaN, and weights where targets are ignored, so that workers count by theirs."""
    look = models.loss_fn(CONFIG).batch_on_host
    good = {"tokens": make_tokens()}
    assert look(good) is good
    for convert in (np.asarray, jnp.asarray):
        with pytest.raises(ValueError, match=rf"in \[0, {VOCAB}\), got id {VOCAB} at position \(1, 8\)"):
            look({"tokens": convert(make_tokens(x=((1, 8), VOCAB)))})
        with pytest.raises(
            ValueError, match=r"after an ignored token, -100, .*position \(0, 2\).*batch\['weight'\]"
        ):
            look({"tokens": convert(make_tokens(x=((0, slice(0, 3)), -100)))})
        found = look({"tokens": convert(make_tokens(x=((1, slice(5, None)), -100)))})
        assert found["weight"].sum(axis=1).tolist() == [8, 4]
    # Of a round: (workers, steps) in front, and the second worker takes one step.
    rounds = np.stack([make_tokens(), make_tokens(x=((1, 8), VOCAB))])[:, None].repeat(2, axis=1)
    rounds[1, 0] = 0
    assert look({"tokens": rounds}, (2, 1))["tokens"] is rounds
    with pytest.raises(ValueError, match=r"at position \(1, 1, 1, 8\)"):
        look({"tokens": rounds}, (2, 2))


@pytest.mark.parametrize(
    ("batch", "found"), [(np.zeros((2, 9), int), "ndarray"), ({"input_ids": 0}, "'input_ids'")]
)
def test_batches_of_another_type_are_refused(batch, found):
    loss = models.loss_fn(CONFIG)
    for call in (loss.batch_on_host, functools.partial(loss, {})):
        with pytest.raises(ValueError, match=rf"a dict with 'tokens' .*, got {found}\. Use"):
            call(batch)
