"""`--optimizer.overlap` in the trainer, in `plan` and on the simulated link."""

import dataclasses
import io
from pathlib import Path
from threading import current_thread, main_thread

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import scape_jax
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.checkpoint import Checkpoints, runs
from scape_gasloc.checkpoint._leaves import by_path
from scape_gasloc.commands import plan
from scape_gasloc.distributed._watchdog import Watchdog
from scape_gasloc.report import metrics
from scape_gasloc.simulate._time_to_loss import steps_to_loss
from scape_gasloc.train import build, train
from scape_gasloc.train._link_clock import SIMULATED, LinkClock
from scape_gasloc.train._overlap import overlap_start
from scape_gasloc.train._state import start
from scape_gasloc.train.schedules import make_schedule
from tests.helpers import assert_bit_equal, long
from tests.scape_gasloc.runs_for_tests import restored, tiny, train_in, write_corpus

OVERLAP = {"optimizer.name": "adamw", "optimizer.overlap": True, "mesh.data": 2}
OVERLAP |= {"optimizer.dense": settings.OptimizerConfig.dense, "schedule.warmup_fraction": 0.2}


@pytest.mark.parametrize(
    "changes",
    [
        {"optimizer.name": "scape"},
        {"optimizer.whiten": True},
        {"optimizer.offload": "on"},
        {"outer.name": "diloco"},
    ],
    ids=str,
)
def test_other_combinations_are_refused(changes):
    with pytest.raises(ValueError, match=r"optimizer\.overlap"):
        settings.update(settings.preset("tiny"), OVERLAP | changes)


@pytest.mark.parametrize("changes", [{}, {"schedule.end_step": 20}, {"schedule.start_step": 50}], ids=str)
def test_overlap_starts_at_the_peak_of_the_learning_rate(changes):
    config = settings.update(settings.preset("tiny"), OVERLAP | {"run.steps": 100} | changes)
    assert overlap_start(config) == 1 + np.argmax(make_schedule(config.schedule, 100)(np.arange(100)))


@long
def test_a_prediction_in_the_compute_dtype_gives_the_same_gradients():
    model = settings.update(settings.preset("tiny"), {"model.dtype": "bfloat16"}).model.build()
    loss, dtypes, found = models.loss_fn(model), [], []
    batch = {"tokens": np.frombuffer(Path(__file__).read_bytes()[: 4 * 17], np.uint8).reshape(4, 17)}

    def watched(params, batch):
        dtypes.append({x.dtype.name for x in jax.tree.leaves(params)})
        return loss(params, batch)

    for compute_dtype in (None, loss.compute_dtype):
        watched.compute_dtype, watched.batch_weight = compute_dtype, loss.batch_weight
        step = scape_jax.make_train_step(
            watched, scape_jax.adamw(0.01, axis_name="data"), 2, accumulate=2, overlap=True
        )
        params = models.init_params(model, 0)
        found.append(jax.tree.leaves(step(params, step.init(params), batch)[1].gradients))
    assert (dtypes[0], dtypes[-1]) == ({"float32"}, {"float32", "bfloat16"})
    for wide, narrow in zip(*jax.device_get(found), strict=True):
        assert np.linalg.norm(wide - narrow) < 2**-8 * np.linalg.norm(wide)


def run(config, folder, resume_from=None):
    """Returns the losses and the last checkpoint, whose optimizer must have got every step's gradient."""
    if resume_from:
        with Checkpoints(folder) as checkpoints:
            checkpoints.set_aside(after=resume_from)
    outcome, records, _ = train_in(setup := build(config), folder, resume=bool(resume_from))
    assert outcome.exit_code == 0
    state = restored(setup, folder)
    assert (
        max(x for path, x in by_path(state.opt_state).items() if path.endswith("count")) == config.run.steps
    )
    return metrics.series(records, "loss")[1], jax.device_get((state.params, state.opt_state))


@long
def test_a_run_resumes_bit_for_bit_or_with_other_settings(tmp_path):
    config = tiny(write_corpus(tmp_path), **OVERLAP, checkpoint__every=3, checkpoint__keep=9)
    losses, state = run(config, folder := tmp_path / "run")
    assert losses[-1] < 0.95 * losses[0]
    assert_bit_equal(run(config, folder, 6)[1], state)
    plain = run(settings.update(config, {"optimizer.overlap": False}), tmp_path / "plain")[0]
    assert losses[:3] == pytest.approx(plain[:3], abs=1e-5) and abs(losses[3] - plain[3]) > 1e-4
    changes = {3: {"optimizer.overlap": False, "mesh.data": 4}, 6: {}, 9: {"optimizer.bits": 2}}
    for step, change in changes.items():
        np.testing.assert_allclose(run(settings.update(config, change), folder, step)[0], losses, atol=0.1)


def toy_setup(config, bad_row=-1):
    """Returns a setup that compiles quickly, and whose gradient is NaN on the worker that reads `bad_row`."""

    def loss_fn(params, batch):
        is_bad = (batch["tokens"] == bad_row).all(1).any()
        return jnp.where(is_bad, jnp.nan, 1.0) * params["embed"]["embedding"].sum()

    setup = build(config)
    step = scape_jax.make_train_step(loss_fn, setup.step.tx, setup.mesh, overlap=True)
    return dataclasses.replace(setup, step=step)


@pytest.fixture
def toy_config(tmp_path):
    config = tiny(write_corpus(tmp_path), **OVERLAP, checkpoint__every=4, run__folder=str(tmp_path / "run"))
    runs.new_folder(config)
    return config


@long
def test_nothing_compiles_under_the_deadline_of_a_step(toy_config, monkeypatch):
    """The overlapped program compiles after the warm-up, and in a resumed run `flush` compiles at the end."""
    config = settings.update(toy_config, {"schedule.warmup_fraction": 0.5, "run.steps": 12})
    deadlines, on_event = [], Watchdog._on_compile_event

    def record(watchdog, event, secs, **names):
        if event.endswith("backend_compile_duration") and current_thread() is main_thread():
            deadlines.append(watchdog.deadline_secs)
        on_event(watchdog, event, secs, **names)

    monkeypatch.setattr(Watchdog, "_on_compile_event", record)
    train(toy_setup(config), config.run.folder, out=io.StringIO())
    longer = settings.update(config, {"run.steps": 20})
    train(toy_setup(longer), config.run.folder, resume=True, out=io.StringIO())
    assert [x for x in deadlines if x < 3600] == [] and deadlines


@long
def test_a_rollback_gets_past_a_bad_gradient_in_its_checkpoint(toy_config):
    config = settings.update(toy_config, {"run.most_skipped": 1, "run.rollbacks": 2})
    with start(build(config)).loader as loader:
        batches = [next(loader)["tokens"] for _ in range(4)]
    outcome = train(toy_setup(config, batches[-1][:1]), config.run.folder, out=(out := io.StringIO()))
    assert (outcome.exit_code, out.getvalue().count("rolling back to step 4")) == (0, 1)


def test_a_run_that_is_ended_at_its_checkpoint_evaluates_the_saved_parameters(toy_config, tmp_path):
    config, folder = settings.update(toy_config, {"eval.every": 8, "eval.batches": 1}), tmp_path / "run"
    train(toy_setup(config), folder, out=io.StringIO())
    saved_loss = metrics.series(metrics.read(folder), "validation_loss")[1][0]
    with Checkpoints(folder) as checkpoints:
        checkpoints.set_aside(after=8)
    (folder / "summary.json").unlink()
    shorter = settings.update(config, {"run.steps": 8})
    outcome = train(toy_setup(shorter), folder, resume=True, out=io.StringIO())
    assert outcome.summary["validation_loss"] == saved_loss


@pytest.mark.parametrize(
    ("flags", "is_faster"), [("1gbit", True), ("100gbit", False), ("1gbit --mesh.fsdp 2", False)]
)
def test_plan_prefers_overlap_only_where_it_shortens_the_time_to_the_loss(flags, is_faster):
    arguments = f"--config llama500m-compressed --workers 64 --device h100 --bandwidth {flags}".split()
    options, config, _ = plan._parse(arguments)
    secs = []
    for x in (config, settings.update(config, {"optimizer.overlap": True})):
        secs.append(steps_to_loss(x, 1000) * plan.make_plan(x, options)[0].predict_configured().step_secs)
    assert (secs[1] < secs[0]) == is_faster


@long
@pytest.mark.parametrize(
    ("method", "exposed"),
    [
        ("diloco", 0),
        ("diloco --outer.payload_dtype int4", 0.5),
        ("gasloc --outer.topology ring --outer.payload_dtype int4", 1.0),
        ("gasloc --outer.topology ring", 0.5),
        ("gasloc", 1),
    ],
)
def test_plan_lets_a_delay_hide_only_what_xla_hides(method, exposed):
    flags = "--config gasloc134m --device h100 --bandwidth 10gbit --outer.local_steps 48 --outer.name"
    secs = []
    for delay in (0, 20):
        options, config, _ = plan._parse(f"{flags} {method} --outer.delay {delay}".split())
        secs.append(plan.make_plan(config, options)[0].predict_configured().exposed_secs)
    assert secs[1] / secs[0] == pytest.approx(exposed, abs=0.01)


@pytest.mark.parametrize(("sent_bytes", "secs"), [(0.8e6, 1.0), (3e6, 3.0)])
def test_the_simulated_link_takes_the_longer_of_step_and_exchange(sent_bytes, secs):
    link = {
        "link.bandwidth": "8mbit",
        "link.step_secs": 1.0,
        "schedule.warmup_fraction": 0.1,
        "run.steps": 10,
    }
    clock = LinkClock(settings.update(settings.preset("tiny"), OVERLAP | link), 1, 0, {})
    warm_up, later = (clock.add(1, sent_bytes, None)[SIMULATED] for _ in range(2))
    assert (warm_up, later - warm_up) == pytest.approx((1 + sent_bytes / 1e6, secs), rel=0.01)
