"""`--optimizer.whiten True`: the library's chain, in every kind of run, and what the estimates know of it."""

import jax
import optax
import pytest

import scape_jax
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.train._hardware import DEVICES, flops_per_token, stage_secs
from scape_gasloc.train._memory import estimate_memory
from scape_gasloc.train.optimizers import make_optimizer
from scape_jax.methods import WHITEN as STAGE
from tests.helpers import long, make_mesh
from tests.scape_gasloc.runs_for_tests import losses_of, tiny, write_corpus

WHITEN = {"optimizer.whiten": True}


@long
@pytest.mark.parametrize("name", ["llama500m", "llama500m-onebit"])
def test_the_state_of_llama500m_is_smaller_than_adamws_and_the_estimate_knows_it(name):
    config = settings.update(settings.preset(name), WHITEN)
    model = config.model.build()
    step = scape_jax.make_train_step(
        models.loss_fn(model), make_optimizer(config, lambda _: 0.0, "data"), make_mesh(8)
    )
    state = step.abstract_state(models.abstract_params(model))
    held = sum(
        x.size * x.dtype.itemsize * x.sharding.shard_shape(x.shape)[0] // x.shape[0]
        for x in jax.tree.leaves(state)
        if x.ndim
    )
    assert 6 < held / models.num_params(model) < 8
    assert estimate_memory(config, on_gpu=True).optimizer_bytes == pytest.approx(held, rel=0.02)
    compute_secs = (
        config.tokens_per_step / 8 * flops_per_token(model, config.data.length) / DEVICES["h100"].flops
    )
    assert 0 < stage_secs(DEVICES["h100"], STAGE, model) < 0.1 * compute_secs


def test_whitening_has_the_state_and_bytes_of_the_chain():
    plain = settings.preset("tiny")
    txs = [
        make_optimizer(config, lambda _: 0.0, "data") for config in (plain, settings.update(plain, WHITEN))
    ]
    like = models.abstract_params(plain.model.build())
    with jax.set_mesh(make_mesh(4)):
        wanted, found = (
            jax.eval_shape(tx.init, like) for tx in (optax.chain(scape_jax.whiten(), txs[0]), txs[1])
        )
    assert found == wanted
    assert txs[0].wire(like, num_workers=4, step=None) == txs[1].wire(like, num_workers=4, step=None)


@long
@pytest.mark.parametrize("fsdp", [1, 2])
def test_a_run_learns_and_resumes_with_other_workers(tmp_path, fsdp):
    changes = {"optimizer.name": "onebit", "optimizer.density": 1.0, "mesh.fsdp": fsdp, "mesh.data": 2}
    config = tiny(write_corpus(tmp_path), **WHITEN, **changes)
    losses = losses_of(config, tmp_path / "run", says="whitened onebit")
    assert losses[-1] < 0.95 * losses[0]
    other = settings.update(config, {"mesh.data": 4, "run.steps": 14})
    resumed = losses_of(other, tmp_path / "run", resume=True)
    assert len(resumed) == 14 and resumed[-1] < 0.95 * losses[0]
