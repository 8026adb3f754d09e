"""The studies' runs are commands that the trainer takes, and the options that the harness adds have their effect."""

import math
import re
from dataclasses import replace

import numpy as np
import pytest

from scape_gasloc.commands import pretrain
from scape_gasloc.config import preset
from scape_gasloc.data.token_file import TokenFile, open_tokens
from scripts.bench import gasloc_paper, scape_paper
from scripts.bench._lib import extended_trainer, journal, trainer
from scripts.bench._lib.english_run import Run
from scripts.bench._papers.rule_runs import RuleRun
from scripts.bench.update_docs import RESULTS
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import write_corpus

pytestmark = pytest.mark.usefixtures("quick_processes")
KINDS = {
    "compress/runs": Run,
    "whitening/runs": Run,
    "gasloc_paper/runs": gasloc_paper.Run,
    "scape_paper/rule": RuleRun,
}
SMALL = Run(size=0.1, steps=40, batch=256, workers=4)


@pytest.fixture(scope="module")
def text(tmp_path_factory):
    return write_corpus(tmp_path_factory.mktemp("text"))


@long
@pytest.mark.parametrize("name", KINDS)
def test_the_trainer_takes_every_kind_of_stored_run_with_the_methods_that_it_records(name):
    rows = journal.read(RESULTS / f"{name}.jsonl")
    for row in {re.sub(r" [\d.]+", "", str(row["point"])): row for row in rows}.values():
        run = KINDS[name](**row["point"])
        config, _ = pretrain.parse(re.sub(r"--bench\S+ \S+", "", run.arguments()).split())
        assert (config.schedule.learning_rate, config.run.seed) == (run.rate, run.seed)
        assert run.methods() <= set(row["revisions"]), run


def test_a_long_run_has_the_optimizer_schedule_and_steps_of_the_paper():
    config, _ = pretrain.parse(scape_paper.LongRun(0.1).arguments().split())
    paper = preset("llama500m")
    assert (config.optimizer, config.schedule, config.run.steps) == (paper.optimizer, paper.schedule, 100_000)


def test_unlike_workers_read_their_own_parts_of_the_text(text, monkeypatch):
    monkeypatch.setattr(TokenFile, "read_windows", lambda file, starts, length: starts)
    extended_trainer.split_text(2)
    train, held_out = (open_tokens(text / f"{x}.tokens") for x in ("train", "validation"))
    starts = np.array([0, len(train) - 9] * 2)
    first, second = train.read_windows(starts, 9).reshape(2, 2)
    assert first.max() + 9 <= len(train) // 2 <= second.min() and second.max() + 9 <= len(train)
    assert held_out.read_windows(starts, 9) is starts


@long
def test_the_rivals_learn_with_about_the_bytes_of_compress(text, tmp_path):
    runs = (replace(SMALL, exchange=x) for x in ("compress", "quantiser", "powersgd"))
    ours, *rivals = (trainer.train(tmp_path, str(text), run) for run in runs)
    for rival in rivals:
        assert ours["loss"] != rival["loss"] < 0.9 * math.log(1024)
        assert 0.85 * ours["bytes"] < rival["bytes"] < 1.3 * ours["bytes"]


@long
def test_a_run_resumes_with_its_momentum(text, tmp_path):
    run = replace(SMALL, optimizer="muon", momentum=0.5)
    whole, other = (trainer.train(tmp_path, str(text), x)["loss"] for x in (run, replace(run, momentum=0.9)))
    folder, flags = (
        tmp_path / "stopped",
        ("--data.source", str(text), "--checkpoint.every=20", "--checkpoint.keep=2"),
    )
    trainer.run_trainer(run, folder, *flags)
    (folder / "summary.json").unlink()
    (folder / "checkpoints/40").rename(tmp_path / "lost")
    assert trainer.run_trainer(run, folder)["validation_loss"] == whole != other
