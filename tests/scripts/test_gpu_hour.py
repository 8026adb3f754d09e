"""scripts/gpu/hour.py: which runs it makes, its table, and that it goes on where it was."""

import json
import math
import time

import pytest

from scape_gasloc import models
from scape_gasloc.config import preset, update
from scape_gasloc.simulate import gpu_compiler
from scape_gasloc.simulate.compiled_memory import compiled_memory
from scripts.gpu import _hour_report, hour
from scripts.gpu._hour_plan import METHODS, SIZES, Size, Trial, trials
from tests.helpers import long


def test_all_trials_are_valid_and_a_gpu_trains_30_million_parameters_or_more():
    for platform, sizes in SIZES.items():
        for size in sizes:
            configs = [update(preset("demo"), Trial(size, method).settings()) for method in METHODS]
            assert {config.mesh.workers for config in configs} == {8}
            assert (models.num_params(configs[0].model.build()) > 30e6) == (platform == "gpu")


@pytest.mark.parametrize(("card_gib", "widths"), [(7.8, [448]), (24, [512]), (40, [512, 768])])
def test_only_sizes_that_fit_the_card_are_trained(card_gib, widths, tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr(hour, "trials", lambda fitting, *_: sizes.extend(fitting) or [])
    device = {"platform": "gpu", "compute_capability": "8.6", "jax_memory_limit_gib": 0.9 * card_gib}
    hour.spend(hour.Settings(out=tmp_path, kernels=False), device, {"runs": {}}, math.inf)
    assert [size.width for size in sizes] == widths


def test_rates_follow_the_loss_and_seeds_the_best_rate():
    runs, best = {}, {"adamw": 1.0, "onebit": 4.0}
    for trial in trials([Size(1, 64, 8, 8, 400, 1.0)], list(best), runs):
        assert trial.name not in runs
        loss = 1 + abs(math.log2(trial.size.rate / best[trial.method])) + trial.seed / 10 * best[trial.method]
        about = {
            "method": trial.method,
            "rate": trial.size.rate,
            "seed": trial.seed,
            "steps": trial.size.steps,
        }
        runs[trial.name] = about | dict(
            loss=loss, parameters=1e6, bytes_sent=1, simulated_secs=1, tokens_per_sec=1
        )
    text = " ".join(_hour_report.text({"runs": runs, "task": {"bandwidth": "1mbit"}}).split())
    assert "adamw 1 3 3 1.100 (1.000 .. 1.200)" in text
    assert "onebit 4 5 3 1.400 (1.000 .. 1.800) +0.300 (+0.000 .. +0.600)" in text


@pytest.mark.parametrize("content", ['{"task": {"device": "A100"}}', "[]", "{"])
def test_other_results_are_not_overwritten(content, tmp_path):
    (tmp_path / "hour.json").write_text(content)
    with pytest.raises(ValueError, match="Use another --out"):
        hour.load_results(tmp_path / "hour.json", {"device": "H100"})


def test_a_process_is_stopped_when_the_time_is_over(tmp_path):
    assert hour.run_until(["-c", "raise SystemExit(3)"], tmp_path / "log", time.monotonic() + 60) == 3
    assert hour.run_until(["-c", "import time; time.sleep(5)"], tmp_path / "log", time.monotonic()) is None


@long
def test_it_trains_and_continues_where_it_was(tmp_path, monkeypatch, capsys):
    settings = hour.Settings(out=tmp_path, kernels=False)
    planned = [Trial(Size(1, 64, 8, 16, 20, 4e-3), method) for method in ("adamw", "gasloc")]
    for count in (1, 2):
        monkeypatch.setattr(hour, "trials", lambda *_, count=count: planned[:count])
        assert hour.main(settings) == 0
        assert capsys.readouterr().out.count(" left: ") == 1
    dense, gossip = json.loads((tmp_path / "gpu_hour.json").read_text())["runs"].values()
    assert (
        max(dense["loss"], gossip["loss"]) < math.log(257) - 1
        and gossip["bytes_sent"] < dense["bytes_sent"] / 10
    )
    assert (tmp_path / "gpu_hour.png").exists() and not list(tmp_path.rglob("checkpoints"))


@long
@pytest.mark.skipif(bool(gpu_compiler.missing()), reason="the GPU compiler is not here: make gpu-compile")
@pytest.mark.parametrize("method", [x for x in METHODS if x not in ("adamw", "compress", "diloco")])
def test_the_first_size_compiles_for_a_card_and_fits_into_16_gb(method):
    """Overlap holds all that adamw and compress do, and gasloc all that diloco does."""
    changes = Trial(SIZES["gpu"][0], method).settings() | {
        "model.dtype": "bfloat16",
        "mesh.workers_per_device": 8,
    }
    assert compiled_memory(update(preset("demo"), changes)).total_bytes < 0.75 * 16e9
