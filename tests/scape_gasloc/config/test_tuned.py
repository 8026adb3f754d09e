"""The configurations that choose their settings for the optimizer, model and length of the run."""

import json

import pytest

from scape_gasloc import config as settings
from scape_gasloc.commands import plan
from scape_gasloc.config.presets import _UNTUNED, PRESETS
from tests.scape_gasloc.config.test_outer_step import parsed

UNTIED = "--model.tie_embeddings False"


def changes(line, base):
    before = settings.dotted(parsed(base))
    return {key: x for key, x in settings.dotted(parsed(f"{base} {line}")).items() if x != before[key]}


@pytest.mark.parametrize("name", [name for name in PRESETS if name != "gasloc-demo"])
def test_without_flags_the_command_line_gives_the_configuration(name):
    assert parsed(f"--config {name}") == settings.preset(name)
    assert settings.preset(name).optimizer.whiten == (name in _UNTUNED.keys() - {"scape-demo"})


def test_plan_sees_the_settings_that_train_takes():
    line = "--config llama500m-onebit --optimizer.density 0.25 --run.steps 500"
    assert plan.parse(line.split())[1] == parsed(line)


@pytest.mark.parametrize(("name", "rate"), [("demo", 0.0056), ("scape-demo --optimizer.rule paper", 0.011)])
def test_the_model_of_the_study_gets_the_rates_that_won_there(name, rate):
    model = f"--model.width 80 --model.n_heads 5 --model.n_kv_heads 5 {UNTIED}"
    config = parsed(f"--config {name} {model} --data.global_batch 32 --data.length 64")
    assert config.schedule.learning_rate == rate
    assert rate * config.optimizer.embedding_factor == pytest.approx(0.064, rel=0.05)
    assert config.optimizer.decay_warning() is None


def test_a_wider_model_lowers_the_rate_of_the_layers_and_not_that_of_the_embedding():
    narrow, wide = (parsed(f"{UNTIED} --model.width {width}") for width in (128, 512))
    assert wide.schedule.learning_rate == pytest.approx(narrow.schedule.learning_rate / 4, rel=0.05)
    assert wide.optimizer.embedding_factor == pytest.approx(4 * narrow.optimizer.embedding_factor, rel=0.05)


def test_a_longer_run_has_a_lower_rate_and_a_very_short_one_no_wild_one():
    rates = {n: parsed(f"--run.steps {n}").schedule.learning_rate for n in (1, 500, 1000, 8000)}
    assert rates[1] == rates[500] and rates[8000] == pytest.approx(rates[1000] / 2, rel=0.05)


def test_the_warm_up_has_200_steps_where_the_run_is_long_enough():
    steps = [n * parsed(f"--run.steps {n}").schedule.warmup_fraction for n in (100, 1000, 2000, 100_000)]
    assert steps == pytest.approx([20, 200, 200, 5000])


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--optimizer.b1=0.9", {"optimizer.b1": 0.9}),
        ("--optimizer.linger 0", {"optimizer.linger": 0}),
        ("--optimizer.whiten True", {}),
        ("--optimizer.embedding-factor 1", {"optimizer.embedding_factor": 1}),
        ("--schedule.end_learning_rate 0", {"schedule.end_learning_rate": 0}),
        ("--schedule.learning_rate 0.0015", {"schedule.learning_rate": 1.5e-3}),
    ],
)
def test_a_flag_wins_even_if_it_repeats_a_default(flags, expected):
    assert changes(flags, UNTIED) == expected


@pytest.mark.parametrize("values", [{"optimizer": {"b1": 0.9}, "log": None}, {"optimizer.b1": 0.9}])
def test_a_file_wins_too(tmp_path, values):
    (tmp_path / "mine.json").write_text(json.dumps(values))
    assert changes(f"--config-file {tmp_path}/mine.json", "--config demo") == {"optimizer.b1": 0.9}


def test_the_settings_of_an_older_run_are_repeated_without_whitening(tmp_path):
    stored = settings.to_dict(_UNTUNED["demo"]())
    for key in ("whiten", "linger", "embedding_factor"):
        del stored["optimizer"][key]
    stored["optimizer"]["mask_every"] = 1
    (tmp_path / "config.json").write_text(json.dumps(stored))
    assert parsed(f"--config-file {tmp_path}/config.json") == settings.update(
        _UNTUNED["demo"](),
        {"optimizer.clip_norm": 1 / stored["mesh"]["data"] ** 0.5},  # each worker still clips at 1
    )


@pytest.mark.parametrize(("name", "b1", "rate"), [("demo", 0.9, 1.5e-3), ("llama500m-onebit", 0.95, 1.5e-4)])
def test_without_whitening_onebit_has_the_settings_of_the_release(name, b1, rate):
    found = parsed(f"--config {name} --optimizer.whiten False")
    rule = found.optimizer.rule  # only SCAPE reads it
    assert found.optimizer == settings.OptimizerConfig(name="onebit", density=1.0, b1=b1, rule=rule)
    assert found.schedule.learning_rate == rate


def test_the_papers_rule_is_one_flag_away():
    found = parsed("--config llama500m-whitened --optimizer.whiten False")
    assert settings.update(found, {"run.name": "llama500m"}) == settings.preset("llama500m")


def test_the_demo_of_scape_has_its_defaults():
    assert parsed("--config scape-demo").optimizer == settings.OptimizerConfig()


@pytest.mark.parametrize("name", ["adamw", "muon", "demo", "distributed_lion"])
def test_a_baseline_is_not_whitened_behind_the_users_back(name):
    assert parsed(f"--optimizer.name {name}") == settings.update(_UNTUNED["demo"](), {"optimizer.name": name})


@pytest.mark.parametrize(
    "line",
    [
        "--config demo --schedule.learning_rate 2e-4",
        "--config demo --run.steps 100000000 --schedule.end_learning_rate 1e-3",
        "--config llama500m-onebit --optimizer.name scape --optimizer.density 0.1 --optimizer.sharded True",
        "--config demo --model.preset gpt345m",
    ],
)
def test_commands_of_the_releases_are_still_valid(line):
    assert parsed(line).optimizer.whiten


@pytest.mark.parametrize(
    "flags", ["--outer.name gasloc --mesh.worker 2 --mesh.data 4", "--checkpoint.parameters_from runs/other"]
)
def test_rounds_and_trained_models_keep_the_lower_rate(flags):
    config = parsed(f"--config scape-demo --optimizer.rule paper {UNTIED} {flags}")
    assert (config.schedule.learning_rate, config.optimizer.embedding_factor) == (1e-3, 1)
