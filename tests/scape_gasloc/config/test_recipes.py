"""The papers' runs: their published hyper-parameters, and each trained with a small width and few steps."""

import re
from pathlib import Path

import numpy as np
import pytest

import scape_jax
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.commands.pretrain import parse
from scape_gasloc.config.presets import PRESETS, preset
from scape_gasloc.train.schedules import make_schedule
from scape_jax._scape.options import COMPENSATED_WARMUP_STEPS
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import losses_of

SCAPE = {
    "run.steps": 100_000, "optimizer.name": "scape", "optimizer.b1": 0.9, "optimizer.clip_norm": 1.0,
    "optimizer.rule": "paper", "optimizer.density_warmup_fraction": 0.1,
}  # fmt: skip
SLIMPAJAMA = SCAPE | {
    "data.global_batch": 1024, "data.length": 4096, "schedule.learning_rate": 3e-4, "schedule.end_learning_rate": 3e-5,
    "schedule.warmup_fraction": 0.02, "optimizer.b2": 0.95, "optimizer.weight_decay": 0.1,
}  # fmt: skip
GASLOC = {
    "data.global_batch": 1024, "data.length": 2048, "optimizer.name": "adamw", "optimizer.b1": 0.9, "optimizer.b2": 0.95,
    "optimizer.weight_decay": 0.1, "schedule.name": "cosine", "schedule.warmup_fraction": 0.1, "mesh.worker": 8,
    "outer.local_steps": 30, "outer.learning_rate": 0.8, "outer.momentum": 0.7,
}  # fmt: skip
PUBLISHED = {
    "gpt345m": SCAPE | {
        "data.global_batch": 512, "data.length": 1024, "schedule.learning_rate": 1.5e-4,
        "schedule.end_learning_rate": 1e-5, "schedule.warmup_fraction": 0.05, "optimizer.b2": 0.999,
        "optimizer.weight_decay": 0.01,
    },
    "llama500m": SLIMPAJAMA,
    "llama1p8b": SLIMPAJAMA | {"data.length": 2048},
    "gasloc134m": GASLOC | {"model.preset": "gasloc134m", "run.steps": 1278},
    "gasloc551m": GASLOC | {"model.preset": "gasloc551m", "run.steps": 5255},
}  # fmt: skip


@pytest.mark.parametrize("name", PUBLISHED)
def test_hyper_parameters_are_the_published_ones(name):
    found = settings.dotted(settings.preset(name))
    assert {key: found[key] for key in PUBLISHED[name]} == PUBLISHED[name]


def test_the_sibling_with_onebit_trains_the_same_model_on_the_same_batches():
    ours, published = (settings.preset(name) for name in ("llama500m-onebit", "llama500m"))
    assert (ours.model, ours.data, ours.run.steps) == (published.model, published.data, published.run.steps)
    assert (ours.optimizer.name, ours.optimizer.density) == ("onebit", 1.0)


def test_the_compressed_sibling_changes_no_rate_or_decay():
    ours, published = (
        settings.dotted(settings.preset(name)) for name in ("llama500m-compressed", "llama500m")
    )
    differing = {key for key in ours if ours[key] != published[key]}
    of_scape = {"optimizer.rule", "optimizer.density_warmup_fraction"}
    assert differing == {"run.name", "optimizer.name", "optimizer.bits", *of_scape}


def test_the_warm_up_starts_from_a_hundredth_of_the_peak():
    config = settings.preset("gasloc134m")
    rates = make_schedule(config.schedule, config.run.steps)(np.array([0, 127]))
    np.testing.assert_allclose(rates / config.schedule.learning_rate, [0.01 + 0.99 / 128, 1], rtol=1e-5)


def test_the_flags_of_each_published_row_are_accepted():
    page = (Path(__file__).parents[3] / "docs" / "reproduce.md").read_text(encoding="utf-8")
    for recipe, section in zip(("llama500m", "gasloc134m"), page.split("\n## GASLoC"), strict=True):
        rows = re.findall(r"` \| `(--[^`]+)` \|", section)
        configs = {parse(["--config", recipe, *flags.split()])[0] for flags in rows}
        assert len(configs - {settings.preset(recipe)}) == len(rows) >= 3


@pytest.mark.parametrize("name", ["local_sgd", "local_dadam", "noloco"])
def test_one_flag_gives_a_recipe_another_method(name):
    assert settings.update(settings.preset("gasloc134m"), {"outer.name": name}).outer.name == name


def shrunk(name, corpus):
    """The recipe with a small width, batch and number of steps; all that is no size stays."""
    config = settings.preset(name)
    heads, in_rounds = 4, config.outer.name != "none"
    changes = {
        "model.vocab_size": 61, "model.n_layers": 2, "model.width": 64, "model.n_heads": heads, "model.ff_width": 128,
        "model.loss_chunk": 16, "data.source": str(corpus), "data.global_batch": 16, "data.accumulate": 2,
        "data.length": 32, "run.steps": 10, "eval.every": 0, "eval.final_batches": 2, "checkpoint.every": 0,
        "log.every": 1, "log.tensorboard": False, "mesh.platform": "cpu", "optimizer.block_size": 64,
        "optimizer.density_warmup_fraction": 0.0,
    }  # fmt: skip
    if config.model.build().family == "llama":
        changes["model.n_kv_heads"] = 2
    if in_rounds:
        changes |= {"outer.local_steps": 2, "mesh.worker": 4}
    else:
        changes["mesh.data"] = 4
    return settings.update(config, changes)


@long
@pytest.mark.parametrize(
    "name", [*PUBLISHED, "llama500m-onebit", "llama500m-whitened", "llama134m", "llama551m"]
)
def test_the_recipe_trains(name, corpus, tmp_path):
    losses = losses_of(shrunk(name, corpus), tmp_path / "run")
    # From a uniform guess downwards, in bfloat16 as published.
    assert np.isfinite(losses).all() and abs(losses[0] - np.log(61)) < 0.3
    assert np.mean(losses[-3:]) < np.mean(losses[:3]), "single batches differ by more than a step gains"


@pytest.mark.parametrize("name", PRESETS)
def test_every_configuration_takes_the_compensated_rule_with_a_short_warm_up(name):
    config, _ = parse(["--config", name, "--optimizer.rule", "compensated"])
    assert (config.optimizer.name, config.optimizer.density) == (
        "scape",
        1 if name.startswith("gasloc") else 0.1,
    )
    short = min(COMPENSATED_WARMUP_STEPS, config.run.steps // 2)
    assert config._density_warmup_steps == max(
        short, round(config.schedule.warmup_fraction * config.run.steps)
    )


@pytest.mark.parametrize("workers", [8, 32, 128])
def test_a_late_step_of_llama500m_sends_under_a_250th_of_the_dense_bytes(workers):
    params = models.abstract_params(preset("llama500m").model.build())
    assert scape_jax.wire_bytes(params, num_workers=workers, density=1 / 128).ratio > 250


@pytest.mark.parametrize(("fraction", "steps"), [(0.02, 800), (0.3, 3000), (0.9, 9000)])
def test_the_default_density_warm_up_does_not_end_before_that_of_the_learning_rate(fraction, steps):
    changes = {"optimizer.name": "scape", "run.steps": 10_000, "schedule.warmup_fraction": fraction}
    assert settings.update(settings.Config(), changes)._density_warmup_steps == steps
