"""The study of whitening: its tuning and tables on made-up losses, and each kind of run for two rounds."""

import json
import math
from dataclasses import replace

import jax
import numpy as np
import optax
import pytest

import gasloc_jax
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.train.schedules import make_schedule
from scripts.bench import whitening
from scripts.bench._lib import english, folder
from scripts.bench._lib.study import Study, finished
from scripts.bench._whitening import budget, modulo, plan, tables
from scripts.bench._whitening import run as runs
from scripts.bench._whitening.point import NUMBERS, ROUND, Run
from scripts.bench.update_docs import RESULTS
from tests.helpers import long
from tests.scripts.benches import check_stopped_run


def made_up(run):
    """Lowest at a rate of 0.64 / width in short runs, whitened 0.1 lower, and 0.01 higher with each seed."""
    off = math.log2(run.rate * english.SHAPES[run.size][0] / 0.64)
    sent = {"bytes": 10, "mean_bytes": 12} if run.whiten else {"bytes": 300, "mean_bytes": 300}
    return {"loss": 3 + off**2 - 0.1 * run.whiten + 0.01 * run.seed, **sent}


def test_the_schedule_is_the_trainers():
    config = settings.ScheduleConfig(learning_rate=0.5, end_learning_rate=0.05, warmup_fraction=0.2)
    ours, counts = english.schedule_of(0.5, {"steps": 70, **runs._SCHEDULE}), np.arange(70)
    np.testing.assert_allclose(ours(counts), make_schedule(config, 70)(counts), rtol=1e-5)


def test_all_methods_get_the_same_tuning_and_runs_of_whole_rounds():
    for start, ladders in plan.METHODS.values():
        assert len(ladders) == 3
        assert all(getattr(start, name) in plan.LADDERS[name] for name in ladders)
        full = plan.lengthened(start)
        assert start.steps % ROUND == 0 == full.steps % ROUND and full.steps * full.batch >= 5e6


def test_tuning_finds_the_rates_and_tables_show_what_there_is(tmp_path, capsys):
    study, unfinished = Study(tmp_path / "runs.jsonl", made_up), tmp_path / "unfinished"
    chosen = whitening.Settings(tmp_path, parts=("table",), methods=(plan.DENSE, plan.WHITENED))
    with folder.claim(unfinished / f"{english.key_of('AdamW at 3 M')}.lock"):
        whitening.fill(chosen, study, unfinished)
    assert not any(run.size == 3 and not run.whiten for run in finished(study.journal, Run))
    found = whitening.tables_of(tmp_path)
    assert found.keys() == {"methods", "settings"}
    assert found["methods"][1] == {
        "method": plan.WHITENED, "bytes": "1/30", "with the density warm-up": "1/25",
        "0.3 M": "-0.100 ± 0.000", "1 M": "-0.100 ± 0.000"
    }  # fmt: skip
    assert found["settings"][1]["learning rate, by size"] == "0.006, 0.003, 0.0021"


def test_the_search_finds_the_form_of_the_rounds_with_the_same_effort(tmp_path):
    def made_up(run):
        gain = run.outer_rate / (1 - run.outer_momentum)
        off = math.log2(run.rate * gain / 0.016) ** 2 + (run.outer_momentum - 0.7) ** 2 + 0.01 * run.delay
        return {
            "loss": 3 + off - 0.1 * run.whiten - 0.1 * (run.graph == "exponential" or "int4" in run.payload)
        }

    study = Study(tmp_path / "runs.jsonl", made_up)
    gossip, diloco = (budget.best(study, method, 100).run() for method in ("GASLoC", "DiLoCo"))
    assert (gossip.graph, gossip.local_steps, diloco.payload, diloco.local_steps) == (
        "exponential",
        15,
        budget.PLAIN_INT4,
        13,
    )
    for run in (gossip, diloco):
        assert (run.whiten, run.outer_momentum, run.rate, run.delay) == (True, 0.7, 0.0048, 0)
    outers = [run.outer for run in finished(study.journal, Run)]
    assert outers.count("gasloc") == pytest.approx(outers.count("diloco"), abs=3)


@pytest.mark.parametrize("method", ["GASLoC", "DiLoCo"])
def test_every_form_keeps_near_its_budget(method):
    params = models.abstract_params(english.model_of(0.3))
    dense = gasloc_jax.diloco().bytes_per_round(params, Run.workers)
    for times in budget.BUDGETS:
        for run in (budget.Choice(times, form).run() for form in budget.FORMS[method]):
            dtype = run.payload.partition(",")[0]
            outer = gasloc_jax.gasloc(None, getattr(gasloc_jax, run.graph)(), payload_dtype=dtype)
            assert dense * run.local_steps / outer.bytes_per_round(params, Run.workers) == pytest.approx(
                times, rel=0.2
            )
            assert run.steps % run.local_steps == 0 == plan.lengthened(run).steps % run.local_steps


@long
def test_low_bits_mix_near_peers_and_notice_a_far_one():
    """Two workers, whose local step adds their batch to the parameters."""
    step = gasloc_jax.LocalStep(
        lambda params: (), lambda params, state, batch: (params + batch[0], state, {})
    )
    outer = modulo.gasloc(optax.sgd(1.0), gasloc_jax.random_pairs(), "worker", bits=4)
    round_ = gasloc_jax.make_round(step, outer, jax.sharding.Mesh(jax.devices()[:2], ("worker",)))
    rng = np.random.default_rng(0)
    state, repeats = round_.init(rng.normal(size=2560).astype(np.float32)), []
    for distance in (0.1, 0.1, 0.1, 10.0):
        drift = distance * rng.normal(size=(2, 1, 1, 2560)).astype(np.float32)
        mean = (np.asarray(state.params) + drift[:, 0, 0]).mean(0)
        state, _ = round_(state, drift, 1)
        assert np.sqrt(np.mean((np.asarray(state.params) - mean) ** 2)) < 0.2 * distance
        repeats.append(float(state.outer.residual[0].repeats.mean()))
    # Nothing is known of the first distance, and the last is a hundred times as large as expected.
    np.testing.assert_allclose(np.diff([0, *repeats]), [1, 0, 0, 1], atol=0.11)
    assert modulo.share_of_int8(state, 4, 1) == pytest.approx(132 / 260 + 0.5, abs=0.06)


@long
def test_the_tables_follow_from_the_committed_runs():
    stored = RESULTS / "whitening"
    assert whitening.tables_of(stored) == json.loads((stored / "tables.json").read_text())


def test_choices_that_the_study_does_not_have_are_refused(tmp_path):
    with pytest.raises(ValueError, match="methods must be among 'AdamW', "):
        whitening.main(whitening.Settings(tmp_path, methods=("adam",)))
    with pytest.raises(ValueError, match="has no runs yet"):
        whitening.main(whitening.Settings(tmp_path))
    with pytest.raises(ValueError, match=r"has no manifest\.json"):
        whitening.main(whitening.Settings(tmp_path, text=RESULTS))
    assert not any(tmp_path.iterdir())
    assert len({task.name for task in tables.tasks()}) == len(list(tables.tasks()))


def test_a_folder_keeps_to_its_text(tmp_path):
    (tmp_path / "manifest.json").write_text(json.dumps({"parts": {"train": {"tokens": 5}}}))
    for _ in range(2):
        folder.bind_to_text(tmp_path / "out", tmp_path)
    with pytest.raises(ValueError, match="has runs on another text"):
        folder.bind_to_text(RESULTS / "whitening", tmp_path)


STARTS = {name: method.start for name, method in plan.METHODS.items()} | {
    "GASLoC": budget.Choice(25, ("exponential", "int8"), rate=0.008).run(),
    "MuLoCo": budget.Choice(25, ("complete", "int8"), "muon").run(),
}


def small(name, **changes):
    changes |= {"local_steps": ROUND}
    return replace(STARTS[name], size=0.1, steps=2 * ROUND, batch=256, workers=4, **changes)


@long
@pytest.mark.parametrize("name", ["Muon", "GASLoC", "IsoLoCo", "SparseLoCo"])
def test_rivals_learn(shallow, text, tmp_path, name):
    result = runs.train(text, tmp_path, small(name))
    assert result["loss"] < 0.9 * math.log(61) and result["curve"][1] < result["curve"][0]


@long
def test_a_stopped_run_in_steps_continues_and_ends_the_same(shallow, text, tmp_path, monkeypatch):
    check_stopped_run(runs, small(plan.WHITENED, unlike=True), text, tmp_path, monkeypatch, stops=2)


@long
def test_diloco_of_one_worker_without_an_outer_step_is_adamw(shallow, text, tmp_path):
    dense = small(plan.DENSE)
    alone = replace(dense, outer="diloco", workers=1, outer_rate=1.0, outer_momentum=0.0)
    found, expected = (runs.train(text, tmp_path, run)["loss"] for run in (alone, dense))
    assert found == pytest.approx(expected, abs=1e-3)


@long
def test_every_number_reaches_the_compiled_step(shallow, text, tmp_path):
    base = replace(small("MuLoCo"), local_steps=5, steps=10)
    changes = [{}, {"seed": 1}, *({name: getattr(base, name) / 2} for name in NUMBERS if name != "steps")]
    changes.append({"steps": 2 * ROUND})
    losses = [runs.train(text, tmp_path, replace(base, **change))["loss"] for change in changes]
    assert len(set(losses)) == len(changes) and max(losses) < math.log(61) and losses[-1] < 0.9 * math.log(61)


@long
def test_forms_and_late_updates_change_the_loss(shallow, text, tmp_path):
    changes = ({}, plan.FORMS["embedding and head sent whole, to Adam"], {"late": True})
    losses = {runs.train(text, tmp_path, small(plan.WHITENED, **change))["loss"] for change in changes}
    assert len(losses) == 3 and max(losses) < math.log(61)


def test_optional_parts_get_their_tables(tmp_path):
    study = Study(tmp_path / "runs.jsonl", made_up)
    whitening.fill(whitening.Settings(tmp_path, parts=("forms", "late")), study, tmp_path / "unfinished")
    assert whitening.tables_of(tmp_path).keys() == {"forms", "late"}


def test_legacy_journals_name_the_same_runs():
    legacy = [Run(whiten=x) for x in ("", "yes", "both sides")]
    assert legacy == [Run(), Run(whiten=True), Run(whiten=True, form="both sides")]
