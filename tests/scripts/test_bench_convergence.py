"""bench_convergence: what is trained once is shown, and of several learning rates the best."""

import json
import re

import pytest

from scripts.bench import _convergence_report as report
from scripts.bench import convergence as bench
from tests.helpers import long


def made(rate: float, seed: int, loss: float) -> dict:
    return {"learning_rate": rate, "seed": seed, "validation_loss": loss}


def test_best_learning_rate_is_picked():
    tried = (1e-3, 0, 1.9), (1e-3, 1, 1.7), (3e-3, 0, 1.5), (3e-3, 1, 1.7), (1e-2, 0, 1.0)
    runs = [made(*run) for run in tried]
    best = report.best(runs)
    assert best["learning_rate"] == 3e-3, "a rate tried with one seed only is not compared"
    assert best["validation_loss"] == pytest.approx(1.6)
    assert best["spread"] == pytest.approx(0.2)


@long
def test_a_run_is_trained_once_and_shown(tmp_path, monkeypatch, capsys):
    tiny = {"steps": 4, "workers": 2, "global_batch": 2, "n_layers": 1, "width": 32}
    settings = bench.Settings(out=tmp_path, methods=("adams", "onebit_d0.25"), **tiny)
    bench.main(settings)
    monkeypatch.setattr(bench, "train", None)  # whoever trained again would fail
    bench.main(settings)
    found = json.loads((tmp_path / "convergence.json").read_text())["methods"]
    (run,) = found["onebit_d0.25"]["runs"]
    assert [point[0] for point in run["curve"]] == [1, 2, 3, 4]
    assert run["bytes_per_step"] < found["adams"]["runs"][0]["bytes_per_step"] / 10
    assert "| onebit_d0.25 | 0.001 (0.001) |" in capsys.readouterr().out
    assert (tmp_path / "convergence.png").stat().st_size > 10_000

    with pytest.raises(SystemExit, match="made with other settings"):
        bench.main(bench.dataclasses.replace(settings, steps=5))
    with pytest.raises(SystemExit, match="methods must be among"):
        bench.main(bench.dataclasses.replace(settings, methods=("adam",)))


def test_every_method_has_an_optimizer():
    settings = bench.Settings(out=bench.pathlib.Path())
    for method in bench.METHODS:
        config = bench.configuration(settings, method, 1e-3, 0)
        assert config.optimizer.name == re.split("_d0|_d1|_wd|_tuned", method)[0]
