"""`--optimizer.name muon`: the steps of optax's Muon, in steps and in rounds, and what it refuses."""

import jax
import numpy as np
import optax
import pytest

import scape_jax
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.train.optimizers import make_optimizer
from tests.helpers import assert_bit_equal, make_mesh

MUON = settings.update(settings.preset("tiny"), {"optimizer.name": "muon", "optimizer.clip_norm": 0})
RATE, DECAY = 0.01, MUON.optimizer.weight_decay


def random_like(tree, seed, lead=()):
    rng = np.random.default_rng(seed)
    return jax.tree.map(lambda x: rng.standard_normal(lead + x.shape, np.float32), tree)


@pytest.mark.long
def test_steps_match_optax_on_each_matrix_and_a_bad_one_is_skipped():
    like = models.abstract_params(models.preset("tiny"))
    kernel, norm, table = (
        lambda tree: tree["layers"]["mlp"]["up"]["kernel"][1],
        lambda tree: tree["layers"]["mlp_norm"]["scale"],
        lambda tree: tree["embed"]["embedding"],
    )
    adam = dict(b1=0.9, b2=0.95, nesterov=True)
    expected = {
        kernel: optax.contrib.muon(RATE, weight_decay=DECAY, consistent_rms=0.2),
        norm: optax.adamw(RATE, weight_decay=0.0, **adam),
        table: optax.adamw(RATE, weight_decay=DECAY, **adam),
    }
    # The gradient of this loss is the mean of the workers' rows.
    loss_fn = lambda params, batch: optax.tree.vdot(params, jax.tree.map(lambda x: x.mean(0), batch))  # noqa: E731
    step = scape_jax.make_train_step(loss_fn, make_optimizer(MUON, lambda _: RATE, "data"), make_mesh(2))
    start, batches = random_like(like, 0), [random_like(like, seed, (2,)) for seed in (1, 2, 3)]
    params, state = step.place(start), step.init(start)
    for batch in batches:
        params, state, _ = step(params, state, batch)
    for part, tx in expected.items():
        x, own = part(start), tx.init(part(start))
        for batch in batches:
            update, own = tx.update(part(jax.tree.map(lambda g: g.mean(0), batch)), own, x)
            x = x + update
        np.testing.assert_allclose(part(params) - part(start), x - part(start), atol=2e-6)
    assert step.wire_bytes().ratio == pytest.approx(1, abs=1e-3)

    before = jax.device_get((params, optax.tree.get(state, "MuonState")))
    params, state, _ = step(params, state, jax.tree.map(lambda x: x * np.nan, batches[0]))
    jax.tree.map(assert_bit_equal, (params, optax.tree.get(state, "MuonState")), before)


def test_sharded_matrices_are_refused():
    with pytest.raises(ValueError, match=r"muon works on whole matrices, but mesh\.fsdp"):
        settings.update(MUON, {"mesh.fsdp": 2})
