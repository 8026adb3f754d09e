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

ISLANDS = {"outer.name": "gasloc", "outer.local_steps": 2, "mesh.worker": 2, "mesh.data": 2}
DIVIDED = {"mesh.data": 2, "mesh.fsdp": 2, "mesh.tensor": 2}


def setup_of(byte_corpus, **changes):
    return build(tiny(byte_corpus, model__vocab_size=257, **changes))


@long
@pytest.mark.parametrize(
    ("layout", "rtol"), [({"mesh.data": 2}, 1e-5), (ISLANDS, 1e-4)], ids=["steps", "rounds"]
)
def test_sharded_workers_match_unsharded_losses(byte_corpus, layout, rtol):
    found = []
    for fsdp in (1, 2):
        setup = setup_of(byte_corpus, **layout, optimizer__name="adams", mesh__fsdp=fsdp)
        with (state := start(setup)).loader:
            losses, result = advance(setup, state, 2), validate(setup, state, 2)
        found.append([*losses, result.loss, *result.disagreement.values()])
    np.testing.assert_allclose(found[0], found[1], rtol=rtol)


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


def test_settings_that_do_not_divide_are_refused(byte_corpus):
    with pytest.raises(ValueError, match=r"mesh.data x mesh.fsdp x data.accumulate = 2 x 3 x 1, got 8"):
        setup_of(byte_corpus, mesh__data=2, mesh__fsdp=3)
    with pytest.raises(
        ValueError, match=r"4 heads and 2 key/value heads cannot be sharded over the 4 devices along 'tensor'"
    ):
        setup_of(byte_corpus, mesh__data=2, mesh__tensor=4)
    with pytest.raises(ValueError, match=r"outer.delay must be 0 with .* mesh.fsdp or mesh.tensor above 1"):
        setup_of(byte_corpus, **ISLANDS, mesh__fsdp=2, outer__delay=1)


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


ROUNDS = {"outer.name": "gasloc", "outer.local_steps": 2, "mesh.worker": 2, "mesh.data": 2, "run.steps": 4}


def round_of(setup, state):
    """One round."""
    batch = state.method.read(state.loader, 2)
    state.params, state.opt_state, measured = state.method.advance(state.params, state.opt_state, batch, 2)
    state.step += 2
    (told,) = state.method.collect([measured]).records()
    return [float(told[name]) for name in ("loss", "grad_norm", "loss_worker_max")]
