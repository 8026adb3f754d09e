"""The rounds that the study of whitening compares send the bytes that its table says."""

import pytest

import gasloc_jax
from scape_gasloc import models
from scape_gasloc.config import ModelConfig
from scripts.bench._lib import english
from scripts.bench._lib.english_run import Run
from scripts.bench._whitening import budget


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
