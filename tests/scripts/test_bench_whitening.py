"""The study of whitening: its tuning and tables on made-up losses."""

import json
import math

import pytest

import gasloc_jax
from scape_gasloc import models
from scape_gasloc.config import ModelConfig
from scripts.bench import whitening
from scripts.bench._lib import english, journal
from scripts.bench._lib.english_run import Run
from scripts.bench._lib.study import Study
from scripts.bench._whitening import budget, plan


def test_tuning_finds_the_rates_and_tables_show_what_there_is(tmp_path, monkeypatch):
    def made_up(run):
        """Lowest at a rate of 0.64 / width in short runs, whitened 0.1 lower, and 0.01 higher with each seed."""
        off = math.log2(run.rate * english.SHAPES[run.size][0] / 0.64)
        sent = {"last_step_bytes": 10, "bytes": 12} if run.whiten else {"last_step_bytes": 300, "bytes": 300}
        return {"loss": 3 + off**2 - 0.1 * run.whiten + 0.01 * run.seed, **sent}

    study = Study(tmp_path / "runs.jsonl", made_up)
    monkeypatch.setattr(whitening, "open_study", lambda *_: study)
    whitening.main(whitening.Settings(tmp_path, parts=("table",), methods=(plan.WHITENED,), sizes=(0.3, 1.0)))
    assert json.loads((tmp_path / "tables.json").read_text())["methods"][1] == {
        "method": plan.WHITENED, "bytes": "1/30", "with the density warm-up": "1/25",
        "0.3 M": "-0.100 ± 0.000", "1 M": "-0.100 ± 0.000", "3 M": "",
    }  # fmt: skip
    assert [plan.full_run(study, plan.WHITENED, size).rate for size in plan.SEEDS] == [0.006, 0.003, 0.0021]


def test_the_search_finds_the_form_of_the_rounds_with_the_same_effort(tmp_path):
    def made_up(run):
        gain = run.outer_rate / (1 - run.outer_momentum)
        off = math.log2(run.rate * gain / 0.016) ** 2 + (run.outer_momentum - 0.7) ** 2 + 0.01 * run.delay
        return {
            "loss": 3 + off - 0.1 * run.whiten - 0.1 * (run.graph == "exponential" or "int4" in run.payload)
        }

    study = Study(tmp_path / "runs.jsonl", made_up)
    gossip, diloco = (budget.best_rounds(study, method, 100).run() for method in ("GASLoC", "DiLoCo"))
    assert (gossip.graph, gossip.local_steps, diloco.payload, diloco.local_steps) == (
        "exponential",
        15,
        budget.PLAIN_INT4,
        13,
    )
    for run in (gossip, diloco):
        assert (run.whiten, run.outer_momentum, run.rate, run.delay) == (True, 0.7, 0.0048, 0)
    outers = [run["point"]["outer"] for run in journal.read(study.journal)]
    assert outers.count("gasloc") == pytest.approx(outers.count("diloco"), abs=3)


@pytest.mark.parametrize("method", ["GASLoC", "DiLoCo"])
def test_every_form_keeps_near_its_budget(method):
    params = models.abstract_params(ModelConfig(**english.shape_of(0.3), tie_embeddings=False).build())
    dense = gasloc_jax.diloco().bytes_per_round(params, Run.workers)
    for times in budget.BUDGETS:
        for run in (budget.Choice(times, form).run() for form in budget.FORMS[method]):
            dtype = run.payload.partition(",")[0]
            outer = gasloc_jax.gasloc(None, getattr(gasloc_jax, run.graph)(), payload_dtype=dtype)
            assert dense * run.local_steps / outer.bytes_per_round(params, Run.workers) == pytest.approx(
                times, rel=0.2
            )
            assert run.steps % run.local_steps == 0
