"""Checkpoints of a run that has gone bad do not displace its last good ones."""

import math
import shutil

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.train import _last_good, build
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import tiny, train_in, write_corpus


def test_last_good_checkpoints_are_kept_and_reported():
    totals, saved, kept, told = {}, [], [], []
    for step, loss in enumerate([3.0, 2.7, 2.9, 6e4, math.nan, 91.0, 2.8], 1):
        told += [step] * bool(_last_good.record_loss(totals, step, loss, saved))
        saved.append(step)
        kept.append(sorted(_last_good.steps_to_keep(totals, step)))
    assert kept == [[], [], [], [2, 3], [2, 3], [2, 3], []] and told == [4]


def test_the_noise_of_small_batches_at_a_low_loss_is_no_rise():
    totals = {}
    for step, loss in enumerate([1.583, 1.972, 0.4, 0.7], 1):
        assert not _last_good.record_loss(totals, step, loss, range(1, step))
    assert _last_good.record_loss(totals, 5, 1.2, range(1, 5))


@long
def test_a_run_that_diverges_keeps_them_across_resumes_and_continues_from_them(tmp_path):
    corpus, folder = write_corpus(tmp_path / "corpus"), tmp_path / "run"
    base = {"optimizer__name": "adamw", "mesh__data": 1, "checkpoint__every": 20, "checkpoint__keep": 2}
    config = tiny(corpus, **base, schedule__name="constant", run__folder=str(folder), run__steps=100)
    train_in(build(config), folder)

    def resumed(steps, rate):
        changed = settings.update(config, {"run.steps": steps, "schedule.learning_rate": rate})
        return " ".join(train_in(build(changed), folder, resume=True)[2].split())

    assert "That of step 100 is kept until the loss is back" in resumed(160, 5.0)
    resumed(200, 5.0)
    assert finished_steps(folder) == [80, 100, 180, 200]
    for step in (180, 200):
        shutil.move(folder / "checkpoints" / str(step), tmp_path)
    assert "resuming from step 100" in resumed(140, config.schedule.learning_rate)
    assert finished_steps(folder) == [120, 140]
