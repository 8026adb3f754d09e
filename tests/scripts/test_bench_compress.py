"""The study of compress: its tables show its runs, every run has its dense twin, and the rivals get their due."""

import json
import shutil

import jax
import numpy as np
import optax
import pytest

import scape_jax
from scripts.bench import compress, update_docs
from scripts.bench._compress import rivals
from tests.helpers import long
from tests.scape_jax.own_steps import by_make_train_step, tree, tree_loss


def test_the_committed_tables_match_the_committed_runs(tmp_path, capsys):
    shutil.copy(update_docs.RESULTS / "compress" / "runs.jsonl", tmp_path)
    compress.main(compress.Settings(out=tmp_path))
    assert json.loads((tmp_path / "tables.json").read_text()) == update_docs.read("compress/tables.json")


def test_a_compressed_run_differs_from_a_dense_one_only_in_its_exchange(tmp_path):
    runs = {run for task in compress.tasks(compress.Settings(out=tmp_path)) for run in task}
    assert len(runs) > 100
    for run in runs:
        twin = compress.twin(run)
        assert twin in runs and {k for k, x in vars(run).items() if x != vars(twin)[k]} <= {
            "exchange",
            "bits",
            "overlap",
            "workers",
        }


@long
@pytest.mark.parametrize("name", ["quantiser", "powersgd"])
def test_a_rival_learns_and_has_about_our_bytes(name):
    params = jax.eval_shape(tree)
    ours = scape_jax.compress().wire(params, num_workers=4).total_bytes
    front, sent = (
        rivals.low_rank(params, 4, ours) if name == "powersgd" else rivals.plain_quantiser(params, 4, 2)
    )
    _, losses, _ = by_make_train_step(tree_loss, optax.chain(front, optax.adamw(3e-3)), tree(), 30)
    assert 0.95 * ours < sent < 1.2 * ours and np.mean(losses[-4:]) < 0.5 * losses[0]


def test_the_hard_part_runs_alone_and_gets_a_table(tmp_path, monkeypatch):
    runs = []

    def train(text, snapshots, run):
        runs.append(run)
        return {"loss": 3 + run.bits / 100}

    monkeypatch.setattr(compress, "train", train)
    (tmp_path / "manifest.json").write_text('{"parts": {}}')
    compress.main(compress.Settings(out=tmp_path, text=tmp_path, parts=("hard",)))
    assert [(x.b1, x.batch, x.steps) for x in runs] == [(0.9, 8192, 400)] * 6 and runs[-1].workers == 16
    assert json.loads((tmp_path / "tables.json").read_text()) == {
        "hard": [{"loss in float32": "3.000 ± 0.000", "`compress`": "+0.020 ± 0.000"}]
    }
