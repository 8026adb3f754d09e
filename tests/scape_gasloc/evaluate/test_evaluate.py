"""Validation loss: each held-out token counted once, whatever the batches and the workers."""

import math

import jax
import numpy as np
import pytest

from scape_gasloc import models
from scape_gasloc.config import AXIS_NAME
from scape_gasloc.data._loader import eval_batches
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.evaluate import Evaluation, evaluate
from tests import helpers
from tests.scape_gasloc.runs_for_tests import write_corpus

MODEL = models.preset("tiny")
LENGTH = 16


@pytest.fixture(scope="module")
def held_out(tmp_path_factory):
    return open_tokens(write_corpus(tmp_path_factory.mktemp("corpus"), tokens=5000) / "validation.tokens")


@pytest.fixture(scope="module")
def params():
    return models.init_params(MODEL, 0)


@pytest.mark.sampled
@pytest.mark.parametrize(("workers", "global_batch"), [(4, 8), (1, 3), (8, 16)])
def test_every_token_but_the_first_counts_once(held_out, params, workers, global_batch):
    """Against one window after the other, with the tail of 500 - 31 * 16 tokens as a window of its own."""
    tokens = held_out.read_windows(np.zeros(1, np.int64), len(held_out))[0]
    apply, total = jax.jit(models.apply, static_argnums=0), 0.0
    for first in range(0, len(tokens) - 1, LENGTH):
        window = tokens[None, first : first + LENGTH + 1]
        logits = apply(MODEL, params, window[:, :-1])
        total += float(models.token_losses(logits, window[:, 1:]).sum())
    batches = eval_batches(held_out, global_batch, LENGTH, num_workers=workers)
    found = evaluate(MODEL, params, batches, helpers.make_mesh(workers), AXIS_NAME)
    assert found.tokens == len(tokens) - 1 == 499
    np.testing.assert_allclose(found.loss, total / 499, rtol=1e-5)


def test_stop_leaves_no_half_result(held_out, params):
    answers = iter([False, False, True])
    batches = eval_batches(held_out, 4, LENGTH, num_workers=2)
    mesh = helpers.make_mesh(2)
    assert evaluate(MODEL, params, batches, mesh, AXIS_NAME, should_stop=lambda: next(answers)) is None


def test_bits_per_token_follow_from_the_loss():
    found = Evaluation(loss=math.log(2) * 3, tokens=10)
    assert found.bits_per_token == pytest.approx(3)
    assert found.perplexity == pytest.approx(8)
    assert Evaluation(loss=1e6, tokens=1).perplexity == math.inf
    assert math.isnan(Evaluation(loss=math.nan, tokens=1).bits_per_token)
