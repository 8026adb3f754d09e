"""`--optimizer.bits`: `compress` in front of the dense optimizers, in every kind of run."""

import json

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.checkpoint import Checkpoints
from scape_gasloc.checkpoint._leaves import by_path
from scape_gasloc.train import build
from scape_gasloc.train._build import make_method
from scape_gasloc.train._memory import estimate_memory
from scape_gasloc.train._state import restore, save, start
from scape_gasloc.train.optimizers import make_optimizer
from tests.helpers import long, make_mesh
from tests.scape_gasloc.runs_for_tests import BITS, losses_of, restored, tiny, write_corpus

ISLANDS = {"outer.name": "gasloc", "outer.local_steps": 2, "mesh.worker": 2}


@pytest.mark.parametrize(
    "key, value, message",
    [
        ("bits", 3, "must be 0, 1, 2 or 4"),
        ("name", "onebit", "needs optimizer.name adamw or adams or muon"),
        ("payload_dtype", "bfloat16", "payload_dtype cannot be"),
        ("dense", ["embed"], "dense cannot be"),
        ("sharded", True, "sharded needs optimizer.name"),
    ],
)
def test_settings_that_contradict_bits_are_refused(key, value, message):
    with pytest.raises(ValueError, match=message):
        settings.update(settings.preset("tiny"), BITS | {f"optimizer.{key}": value})


@pytest.mark.parametrize("data", [1, 2])
def test_the_estimate_knows_its_state_which_islands_of_one_worker_lack(tmp_path, data):
    config = tiny(write_corpus(tmp_path), **BITS, **ISLANDS, **{"mesh.data": data})
    setup = build(config)
    inner = jax.tree.leaves(make_method(setup).abstract()[1].inner)
    held = sum(4 * np.prod(x.sharding.shard_shape(x.shape)) for x in inner)
    assert held // setup.parameters == (8 if data == 1 else 12)
    assert estimate_memory(config).optimizer_bytes == pytest.approx(held, rel=0.01)


def test_all_workers_skip_a_step_for_the_nan_or_the_spike_of_one():
    changes = {"optimizer.name": "muon", "optimizer.skip_spike": 1.0, "optimizer.embedding_factor": 2.0}
    tx = make_optimizer(settings.update(settings.preset("tiny"), BITS | changes), lambda _: 1e-3, "data")
    step = scape_jax.make_train_step(
        lambda p, x: jnp.mean(x * (1 + p["embed"] ** 2).mean()), tx, make_mesh(2)
    )
    params = {"embed": jnp.ones(8)}
    params, state = step.place(params), step.init(params)
    for second, skipped, moves in ((1.0, 0, True), (np.nan, 1, False), (9.0, 2, False), (1.4, 2, True)):
        before = np.array(params["embed"])
        params, state, measured = step(params, state, np.float32([1.0, second]))
        assert measured["skipped"] == skipped
        assert [np.any(x.data != before) for x in params["embed"].addressable_shards] == [moves, moves]


@long
@pytest.mark.parametrize(
    "before, after",
    [
        (
            {"optimizer.bits": 0, "optimizer.payload_dtype": "bfloat16"},
            {"optimizer.payload_dtype": "float32"},
        ),
        ({"optimizer.whiten": True, "optimizer.name": "muon"}, {"optimizer.bits": 0}),
        ({"optimizer.bits": 0, "optimizer.whiten": True}, {"mesh.data": 4}),
        ({"optimizer.bits": 0}, {"mesh.fsdp": 2}),
        ({"optimizer.bits": 0, **ISLANDS}, {"mesh.worker": 1}),
        (ISLANDS, {"mesh.data": 1}),
    ],
    ids=str,
)
def test_switching_bits_keeps_moments_step_and_data_position(tmp_path, before, after):
    config = tiny(write_corpus(tmp_path), **BITS | {"mesh.data": 2} | before)
    setup = build(config)
    old, numbers = start(setup), iter(range(1, 1000))
    old.step, _ = 4, next(old.loader)
    numbered = lambda x: jax.device_put(np.full(x.shape, next(numbers), x.dtype), x.sharding)  # noqa: E731
    old.opt_state = jax.tree.map(numbered, old.opt_state)
    with Checkpoints(tmp_path / "run") as checkpoints:
        save(setup, old, checkpoints)
        checkpoints.wait()
        new = restore(build(settings.update(config, {"optimizer.bits": 2} | after)), checkpoints)

    def values(state, *names):
        leaves = by_path(state.opt_state).items()
        return [np.unique(x).item() for path, x in leaves if {*names} & {*path.split("/")}]

    with old.loader, new.loader:
        assert new.step == 4 and new.loader.get_state() == old.loader.get_state()
    assert values(new, "mu", "nu") == values(old, "mu", "nu") != []
    assert set(values(new, "residual", "memory")) == (set() if config.optimizer.bits else {0})
    assert f"bits is now {'off' if config.optimizer.bits else 'on'}" in new.resume_note


@long
@pytest.mark.parametrize("more", [{}, {"mesh.fsdp": 2}, ISLANDS], ids=["plain", "fsdp", "islands"])
def test_a_run_learns_and_resumes_exactly_or_with_other_bits_and_workers(tmp_path, more):
    config, folder = tiny(write_corpus(tmp_path), **BITS, **more, **{"mesh.data": 2}), tmp_path / "run"
    losses = losses_of(config, folder, says="adamw in 2 bit")
    assert losses[-1] < 0.95 * losses[0]

    def resumed(**changes):
        return restored(build(settings.update(config, changes)), folder)

    assert "bits is now off" in resumed(optimizer={"bits": 0}).resume_note
    if "mesh.fsdp" in more:
        assert resumed(mesh={"data": 4}).step == config.run.steps
        with pytest.raises(ValueError, match="is tied to its sharding"):
            resumed(mesh={"fsdp": 4})
        return
    assert resumed(optimizer={"bits": 1}, mesh={"data": 4}).step == config.run.steps
    if more:
        assert "bits is now off" in resumed(mesh={"data": 1}).resume_note
        return
    assert resumed(mesh={"data": 1}).step == config.run.steps
    wire = scape_jax.wire_bytes(
        models.abstract_params(config.model.build()), num_workers=2, method="compress"
    )
    assert json.loads((folder / "summary.json").read_text())["bytes_per_step"] == wire.total_bytes
    with Checkpoints(folder) as checkpoints:
        checkpoints.set_aside(after=config.run.steps - 1)
    assert losses_of(config, folder, resume=True) == losses
