"""A run goes on with another number of workers: nothing is lost but what has no meaning for others (case 16)."""

import json
import shutil

import jax
import numpy as np
import pytest

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.checkpoint._leaves import by_path
from scape_gasloc.commands import pretrain
from scape_gasloc.train import build
from tests import helpers
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import logged, restored, saved_state, tiny, train_in

ROUNDS = {
    "outer.name": "gasloc", "outer.local_steps": 2, "mesh.worker": 4, "mesh.data": 1, "optimizer.name": "adams",
    "run.steps": 4,
}  # fmt: skip


@pytest.fixture(scope="module")
def four_workers(corpus, tmp_path_factory):
    """(configuration, setup, folder) of a run that nobody may change."""
    config, folder = tiny(corpus, run__steps=5), tmp_path_factory.mktemp("runs") / "run"
    setup, _, _ = run(config, folder)
    return config, setup, folder


def run(config, folder, *, resume=False):
    """(setup, records, what was printed)."""
    outcome, records, told = train_in(setup := build(config), folder, resume=resume)
    assert outcome.exit_code == 0
    return setup, records, told


def read_rows(folder):
    """Step -> the position of the data after it, as the checkpoints tell."""
    with Checkpoints(folder) as checkpoints:
        return {step: checkpoints.read_meta(step)["data"]["step"] for step in checkpoints.steps}


@long
def test_data_parallel_run_resumes_with_other_workers(four_workers, tmp_path):
    data, (before, setup, folder) = 2, four_workers
    shutil.copytree(folder, tmp_path / "run")
    old = saved_state(setup, tmp_path / "run", 5)
    after = settings.update(before, {"mesh.data": data, "run.steps": 8})
    state = restored(build(after), tmp_path / "run")
    helpers.assert_bit_equal(state.params, old.params)
    assert {x.sharding.mesh.devices.size for x in jax.tree.leaves(state.params)} == {data}
    _, records, told = run(after, tmp_path / "run", resume=True)
    assert f"of 1 x 4 workers, for 1 x {data}" in told
    assert [r["step"] for r in records if "loss" in r] == list(range(1, 9))
    assert all(np.isfinite(r["loss"]) for r in records if "loss" in r)
    assert read_rows(tmp_path / "run") == {5: 5, 8: 8}  # no sequence twice, none left out
    assert json.loads((tmp_path / "run" / "config.json").read_text())["mesh"]["data"] == data
    # and back
    _, records, told = run(settings.update(before, {"run.steps": 10}), tmp_path / "run", resume=True)
    assert f"of 1 x {data} workers, for 1 x 4" in told and read_rows(tmp_path / "run")[10] == 10


@long
@pytest.mark.parametrize(
    ("inner", "islands"), [("adams", (1, 1)), ("scape", (2, 4))], ids=["single", "islands"]
)
def test_run_in_rounds_resumes_with_other_workers(inner, islands, corpus, tmp_path):
    """With SCAPE the size of an island changes too."""
    before = tiny(corpus, **ROUNDS | {"optimizer.name": inner, "mesh.data": islands[0]})
    folder = tmp_path / "run"
    old = saved_state(run(before, folder)[0], folder, 4).params
    changes = {"mesh.worker": 2, "mesh.data": islands[1], "run.steps": 8, "outer.local_steps": [2, 2]}
    after = settings.update(before, changes)
    mean = lambda tree: jax.tree.map(lambda x: np.asarray(x, np.float64).mean(0), tree)  # noqa: E731
    helpers.assert_close(mean(restored(build(after), folder).params), mean(old), "params")
    dropped = restored(build(settings.update(after, {"outer.leaving_drift": "drop"})), folder)
    assert "workers that stay keep their own" in dropped.resume_note
    helpers.assert_bit_equal(dropped.params, jax.tree.map(lambda x: np.asarray(x)[:2], old))
    _, records, told = run(after, folder, resume=True)
    assert "of 4 x {} workers, for 2 x {}".format(*islands) in told and read_rows(folder) == {4: 4, 8: 8}
    assert all(np.isfinite(r["loss"]) for r in records if "loss" in r)


@long
@pytest.mark.parametrize("payload", ["int4", "int8"])
@pytest.mark.parametrize("fsdp", [1, 2])
def test_quantized_rounds_shrink_to_one_worker_and_grow_again(payload, fsdp, corpus, tmp_path):
    changes = {"outer.name": "diloco", "outer.payload_dtype": payload, "mesh.worker": 2, "mesh.fsdp": fsdp}
    config, folder = tiny(corpus, **ROUNDS | changes), tmp_path / "run"
    setup = run(config, folder)[0]
    for step, workers in ((4, 1), (6, 4), (8, 2)):
        old = jax.device_get(saved_state(setup, folder, step).params)
        config = settings.update(config, {"mesh.worker": workers, "run.steps": step + 2})
        for new, before in zip(
            *map(jax.tree.leaves, (restored(build(config), folder).params, old)), strict=True
        ):
            np.testing.assert_allclose(new, np.broadcast_to(before[0], new.shape), atol=1e-6)
        setup = run(config, folder, resume=True)[0]


@long
def test_sharded_scape_keeps_its_mean_residual_with_other_workers(corpus, tmp_path):
    config, folder = tiny(corpus, mesh__fsdp=2, run__steps=6), tmp_path / "run"
    setup, records, _ = run(config, folder)
    config = settings.update(config, {"mesh.data": 2, "run.steps": 12})
    old, new = (
        by_path(x.opt_state) for x in (saved_state(setup, folder, 6), restored(build(config), folder))
    )
    for path in (residuals := [path for path in old if "h" in path.split("/")]):
        np.testing.assert_allclose(np.mean(new[path], 0), np.mean(old[path], 0), atol=1e-7)
    assert residuals and logged(run(config, folder, resume=True)[1])[-1] < logged(records)[-1]


@long
def test_workers_that_do_not_divide_the_batch_compute_the_same_steps(corpus, tmp_path):
    config = tiny(corpus, optimizer__name="adamw", run__steps=6, checkpoint__every=3)
    _, expected, _ = run(config, folder := tmp_path / "run")
    shutil.rmtree(folder / "checkpoints/6")
    padded = pretrain.parse(["--resume", str(folder), "--mesh.data", "3"])[0]
    assert padded.data.padding and padded.tokens_per_step == config.tokens_per_step
    _, records, _ = run(padded, folder, resume=True)
    for key in ("loss", "grad_norm", "validation_loss", "tokens"):
        assert logged(records, key) == pytest.approx(logged(expected, key), rel=1e-5)


@long
def test_another_model_is_still_refused(four_workers):
    before, _, folder = four_workers
    other = build(settings.update(before, {"mesh.data": 2, "model.n_layers": 3}))
    with pytest.raises(ValueError, match="nothing was loaded"):
        restored(other, folder)
    leaf = build(settings.update(before, {"mesh.data": 2, "optimizer.selection": "leaf"}))
    with pytest.raises(ValueError):
        restored(leaf, folder)
