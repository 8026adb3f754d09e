"""scripts/bench/gossip.py with the tiniest sizes: its data parallelism, what it leaves, and how it goes on."""

import json

import jax
import optax
import pytest

from scape_gasloc import models
from scape_gasloc.data import make_loader
from scape_gasloc.evaluate import evaluate
from scape_gasloc.train.mesh import make_mesh
from scripts.bench import gossip as bench
from tests.helpers import assert_close, long
from tests.scripts.benches import TINY


def settings(text, out, *points, **changes):
    return bench.Settings(
        **TINY, source=str(text), out=out, points=points, workers=2, evaluations=2, **changes
    )


def held(out):
    return json.loads((out / "gossip.json").read_text())["points"]


@long
def test_ddp_is_adamw_on_the_global_batch(text, tmp_path):
    """Gradients that stay on their worker, or rows that no worker reads, would show here."""
    task = settings(text, tmp_path)
    found = bench.train_point(task, bench.METHODS["ddp_adamw"](0), 1, 2, average_gradients=True)

    config, tx = task.model(), task.inner()
    params = models.init_params(config, task.seed)
    opt_state = tx.init(params)

    @jax.jit
    def step(params, opt_state, batch):
        updates, opt_state = tx.update(jax.grad(models.loss_fn(config))(params, batch), opt_state, params)
        return optax.apply_updates(params, updates), opt_state

    with make_loader(task.tokens("train"), global_batch=4, length=16, seed=task.seed) as loader:
        for _ in range(task.steps):
            params, opt_state = step(params, opt_state, next(loader))
    batches = bench.eval_batches(task.tokens("validation"), bench.EVAL_ROWS, 16, 1)
    assert_close(found["loss"], evaluate(config, params, batches, make_mesh(1), "data").loss, "model")
    assert found["bytes_per_step"] == found["parameters"] * 4  # 2 (W-1)/W of the gradient


@long
def test_bench_reports_and_resumes(text, tmp_path, capsys):
    """A point that was finished is kept as it is, a later one joins it, another task is refused."""
    bench.main(settings(text, tmp_path, "diloco:2"))
    before = held(tmp_path)
    bench.main(settings(text, tmp_path, "diloco:2", "gasloc_1peer:2", repeats=2))
    assert "diloco:2, seed 0: done before" in capsys.readouterr().out
    points = held(tmp_path)
    assert (
        list(points) == ["diloco:2", "gasloc_1peer:2"] and points["diloco:2"]["0"] == before["diloco:2"]["0"]
    )
    assert [row[0] for row in points["diloco:2"]["0"]["curve"]] == [0, 2, 4]
    for seed in ("0", "1"):
        # Two workers in one pair average in every round, which is what DiLoCo does.
        assert_close(points["gasloc_1peer:2"][seed]["loss"], points["diloco:2"][seed]["loss"], "model")
    assert points["diloco:2"]["0"]["loss"] != points["diloco:2"]["1"]["loss"]
    assert (tmp_path / "gossip.png").stat().st_size > 10_000
    assert "| gasloc_1peer | 2 | 2 |" in (tmp_path / "gossip.md").read_text()

    with pytest.raises(SystemExit, match=r"another task: seed was 0, is 1\. Use another --out"):
        bench.main(settings(text, tmp_path, "diloco:2", seed=1))


def test_every_method_builds_on_eight_workers():
    """A factory with a wrong argument would otherwise be met in the middle of a bench."""
    assert [bench.parse(point) for point in bench.POINTS]
    params = models.abstract_params(bench.Task().model())
    size = 4 * models.num_params(bench.Task().model())
    sent = {name: make(3).bytes_per_round(params, 8) / size for name, make in bench.METHODS.items()}
    assert sent["gasloc_1peer"] == sent["local_dadam"] == sent["dadam"] == 1
    assert sent["gasloc_2peer"] == sent["noloco"] == 2
    assert sent["diloco"] == pytest.approx(14 / 8, rel=1e-3)
