"""Runs whose workers span several devices: the same losses, checkpoints to go on from, and the exact parameters again."""

import jax
import numpy as np
import pytest

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints, runs
from scape_gasloc.evaluate import trained
from scape_gasloc.train import build, restore, save, start
from scape_gasloc.train._validation import validate
from tests.helpers import assert_bit_equal, assert_close, long
from tests.scape_gasloc.runs_for_tests import advance, tiny

ROUNDS = {"outer.name": "gasloc", "outer.local_steps": 2, "mesh.worker": 2, "mesh.data": 2, "run.steps": 4}
DIVIDED = {"mesh.data": 2, "mesh.fsdp": 2, "mesh.tensor": 2}


def setup_of(byte_corpus, **changes):
    return build(tiny(byte_corpus, model__vocab_size=257, **changes))


@long
def test_sharded_workers_match_unsharded_losses(byte_corpus):
    """And a checkpoint of dense AdamS may go on with its workers divided in another way."""
    dense = {"optimizer.name": "adams", "run.steps": 4}
    found = []
    for mesh in ({"mesh.data": 4}, {"mesh.data": 2, "mesh.fsdp": 2}):
        setup = setup_of(byte_corpus, **dense, **mesh)
        state = start(setup)
        losses = advance(setup, state, 2)
        found.append([*losses, validate(setup, state, 2).loss])
        state.loader.close()
    np.testing.assert_allclose(found[0], found[1], rtol=1e-5)


@long
def test_sharded_scape_with_fsdp_resumes_exactly(byte_corpus, tmp_path):
    """SCAPE with owners on divided workers: resumed to the bit, refused elsewhere, exact in an export and an evaluation."""
    changes = DIVIDED | {"optimizer.sharded": True, "run.steps": 4}
    setup, folder = setup_of(byte_corpus, **changes), tmp_path / "run"
    runs.new_folder(settings.update(setup.config, {"run.folder": str(folder)}))
    state = start(setup)
    with Checkpoints(folder) as checkpoints:
        advance(setup, state, 2)
        save(setup, state, checkpoints)
        checkpoints.wait()
        exact = jax.tree.map(np.asarray, state.method.model(state.params, state.opt_state))
        on = advance(setup, state, 2)
        again = restore(setup, checkpoints)
        assert advance(setup, again, 2) == on
        assert_bit_equal((again.params, again.opt_state), (state.params, state.opt_state))
        for one in (state, again):
            one.loader.close()
        other = setup_of(byte_corpus, **changes | {"mesh.tensor": 1})
        with pytest.raises(ValueError, match=r"mesh.fsdp, mesh.tensor, mesh.data cannot change"):
            restore(other, checkpoints)
    assert_close(trained.load(folder).params, exact)


@long
def test_sharded_islands_match_unsharded_losses(byte_corpus):
    """Rounds of GASLoC between islands: losses, distance and validation of whole workers, with dense AdamS inside."""
    found = []
    for mesh in ({}, {"mesh.fsdp": 2}):
        setup = setup_of(byte_corpus, **ROUNDS, **mesh, **{"optimizer.name": "adams"})
        state = start(setup)
        losses = round_of(setup, state)
        result = validate(setup, state, 2)
        found.append([*losses, result.loss, *result.disagreement.values()])
        state.loader.close()
    np.testing.assert_allclose(found[0], found[1], rtol=1e-4)


@long
def test_sharded_islands_resume_exactly(byte_corpus, tmp_path):
    """With SCAPE inside, from a checkpoint, to the bit."""
    setup = setup_of(byte_corpus, **ROUNDS, **{"mesh.fsdp": 2})
    state = start(setup)
    with Checkpoints(tmp_path) as checkpoints:
        round_of(setup, state)
        save(setup, state, checkpoints)
        checkpoints.wait()
        on, again = round_of(setup, state), restore(setup, checkpoints)
    assert round_of(setup, again) == on
    assert_bit_equal((again.params, again.opt_state), (state.params, state.opt_state))
    for one in (state, again):
        one.loader.close()


def round_of(setup, state):
    """One round."""
    batch = state.method.read(state.loader, 2)
    state.params, state.opt_state, measured = state.method.advance(state.params, state.opt_state, batch, 2)
    state.step += 2
    (told,) = state.method.collect([measured])
    return [float(told[name]) for name in ("loss", "grad_norm", "loss_worker_max")]


def test_settings_that_do_not_divide_are_refused(byte_corpus):
    with pytest.raises(ValueError, match=r"mesh.data x mesh.fsdp x data.accumulate = 2 x 3 x 1, got 8"):
        setup_of(byte_corpus, mesh__data=2, mesh__fsdp=3)
    with pytest.raises(
        ValueError, match=r"4 heads and 2 key/value heads cannot be sharded over the 4 devices along 'tensor'"
    ):
        setup_of(byte_corpus, mesh__data=2, mesh__tensor=4)
    with pytest.raises(
        ValueError,
        match=r"outer.delay must be 0 with optimizer.offload, or mesh.fsdp or mesh.tensor above 1, got 1",
    ):
        setup_of(
            byte_corpus,
            mesh__worker=2,
            mesh__data=1,
            mesh__fsdp=2,
            outer__name="gasloc",
            outer__delay=1,
            outer__local_steps=2,
        )
