"""The studies' runs are commands that the trainer takes, and the options that the harness adds have their effect."""

import math
import re

import pytest

from scape_gasloc.commands import pretrain
from scape_gasloc.config import preset
from scripts.bench import gasloc_paper, scape_paper
from scripts.bench._lib import journal, trainer
from scripts.bench._lib.english import shrink_flags
from scripts.bench._lib.rule_runs import RuleRun
from scripts.bench._lib.study import Study
from scripts.bench.update_docs import RESULTS
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import write_corpus

pytestmark = pytest.mark.usefixtures("quick_processes")
KINDS = {
    "compress/runs": trainer.Command,
    "scape_paper/rule": RuleRun,
}
SMALL = f"--config demo {shrink_flags(0.1, 4)} --mesh.data 4 --run.steps 40 --optimizer.name adamw --optimizer.bits 2"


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


def test_gasloc_is_tuned_and_shown_beside_its_published_loss(tmp_path):
    study = Study(tmp_path / "runs.jsonl", lambda run: {"loss": 2 + abs(run.rate - 0.008)})
    row = next(gasloc_paper.every_step(study))
    assert (row["rates"], row["loss"], row["paper: loss"]) == ("0.008; 0.8, 0.2", "2.000", "3.19")
    config, _ = pretrain.parse(gasloc_paper.EVERY_STEP[row["method"]][0].arguments().split())
    assert (config.outer.topology, config.outer.local_steps, config.run.steps) == ("random_ring", 1, 1290)


@long
def test_the_rivals_learn_with_about_the_bytes_of_compress(text, tmp_path):
    runs = (
        trainer.Command(SMALL + x, 0.008) for x in ("", " --bench.rival quantizer", " --bench.rival powersgd")
    )
    ours, *rivals = (trainer.train(tmp_path, str(text), run) for run in runs)
    for rival in rivals:
        assert ours["loss"] != rival["loss"] < 0.9 * math.log(1024)
        assert 0.85 * ours["bytes"] < rival["bytes"] < 1.3 * ours["bytes"]
