"""Hosts that share no disk train, save and resume, also after one of them has lost its part."""

import re
import shutil

import jax
import numpy as np
import pytest

from scape_gasloc import models
from scape_gasloc.checkpoint import Checkpoints, finished_steps, runs
from scape_gasloc.commands import export_hf
from scape_gasloc.config import OptimizerConfig, update
from scape_gasloc.report import read_run
from scripts.bench._lib import hosts as _hosts
from scripts.bench._lib.hosts import Host
from scripts.bench._lib.processes import Group, losses
from tests.helpers import long
from tests.scape_gasloc.distributed.test_hosts import ADAMS, ROUNDS, SECS, STEPS, arguments_of, at_start
from tests.scape_gasloc.runs_for_tests import environment, tiny, write_corpus

pytestmark = [long, pytest.mark.skipif(not _hosts.can_be_made(), reason=_hosts.NEEDS)]

BITS = STEPS | {"optimizer.name": "adamw", "optimizer.bits": 2, "optimizer.dense": OptimizerConfig.dense}
RESUME = ["--resume", "run"]


def train(folder, arguments, disks="ab", codes=None, **variables):
    """Returns the output of one process for each letter. Each finds the disk of that name at the same path."""
    hosts, mount = [], folder / "mount"
    for index, disk in enumerate(disks):
        for path in (mount, folder / disk):
            path.mkdir(exist_ok=True)
        enter = ["sh", "-ec", f'mount --bind {folder / disk} {mount}; cd {mount}; exec "$@"', "sh"]
        hosts.append(Host(folder / f"host{index}", inside=enter))
    with Group(folder, tuple(arguments), hosts, environment() | variables) as group:
        found, told = group.codes(SECS), "\n".join(map(group.output, range(len(hosts))))
    assert found == (codes or [0] * len(hosts)), told
    return told


def take_back_last_step(folder, disks):
    (folder / "a/run/summary.json").unlink()
    for disk in disks:
        shutil.rmtree(folder / disk / "run/checkpoints/6")


def parameters(run, **changes):
    config = update(runs.load_config(run), changes)
    with Checkpoints(run) as checkpoints:
        return jax.device_get(checkpoints.restore_params(models.init_params(config.model.build()), config))


@pytest.fixture(scope="module")
def undisturbed(corpus, tmp_path_factory):
    folder = tmp_path_factory.mktemp("undisturbed")
    assert "each saves its state on its own disk" in train(folder, arguments_of(corpus, BITS))
    return folder


@pytest.fixture
def expected(undisturbed, tmp_path):
    """The losses of a finished run, whose disks are copied to `tmp_path`."""
    for disk in "ab":
        shutil.copytree(undisturbed / disk, tmp_path / disk)
    return losses(undisturbed / "a/run")


def test_each_disk_is_pruned_and_has_the_whole_model(undisturbed):
    first, second = undisturbed / "a/run", undisturbed / "b/run"
    assert finished_steps(first) == finished_steps(second) == [4, 6]
    np.testing.assert_equal(parameters(first), parameters(second))


def test_a_finished_run_does_not_measure_its_link(expected, tmp_path):
    site = at_start(tmp_path, "from scape_gasloc.train import _run_context\ndel _run_context.measure_link")
    told = train(tmp_path, RESUME, **site)
    assert "is finished at step 6" in told and "sitecustomize" not in told


def test_a_damaged_part_leads_to_the_newest_step_that_all_have(expected, tmp_path):
    take_back_last_step(tmp_path, "")
    (tmp_path / "b/run/checkpoints/6/opt_state/manifest.ocdbt").write_bytes(b"")
    told = train(tmp_path, RESUME)
    assert "on the disk of process 1; resuming from step 4" in told
    assert told.count("moved checkpoint 6 to") == 2 and "run/damaged on the disk of process 1" in told
    assert losses(tmp_path / "a/run") == expected


@pytest.mark.parametrize("victim, step", [(0, 2), (0, 4), (1, 4)])
def test_a_kill_between_the_commits_loses_nothing(victim, step, corpus, expected, tmp_path):
    """Only one checkpoint is kept, so pruning too early would leave no common step."""
    for disk in "ab":
        shutil.rmtree(tmp_path / disk / "run")
    site = at_start(
        tmp_path,
        "import os, sys, time\n"
        "def die(event, args):\n"
        f"    if event == 'os.rename' and str(args[1]).endswith('checkpoints/{step}'):\n"
        "        time.sleep(1), os.kill(os.getpid(), 9)\n"
        f"if os.environ['JAX_PROCESS_ID'] == '{victim}':\n"
        "    sys.addaudithook(die)\n",
    )
    arguments = arguments_of(corpus, BITS | {"checkpoint.keep": 1})
    train(tmp_path, arguments, codes=[75, -9] if victim else [-9, 75], **site)
    assert ("resuming from step 2" if step == 4 else "from the beginning") in train(tmp_path, RESUME)
    assert losses(tmp_path / "a/run") == expected and finished_steps(tmp_path / "b/run") == [6]


def test_hosts_that_swap_ranks_exchange_their_shards(expected, tmp_path):
    take_back_last_step(tmp_path, "ab")
    train(tmp_path, RESUME, "ba")
    assert losses(tmp_path / "b/run") == expected


@pytest.mark.parametrize("disks", ["ac", "a"])
def test_the_first_disk_suffices_to_go_on(disks, expected, tmp_path):
    take_back_last_step(tmp_path, "a")
    told = train(tmp_path, [*RESUME, "--mesh.data", str(len(disks))], disks)
    assert "resuming from step 4" in told and "take the state of those that are left" in told
    assert ("processes changes from 2 to 1" in told) == (disks == "a")
    assert losses(tmp_path / "a/run") == pytest.approx(expected, abs=0.01)
    np.testing.assert_equal(parameters(tmp_path / "a/run"), parameters(tmp_path / disks[-1] / "run"))


def test_another_run_on_a_disk_is_neither_overwritten_nor_mixed_in(corpus, expected, tmp_path):
    shutil.rmtree(tmp_path / "a/run")
    told = train(tmp_path, arguments_of(corpus, BITS), codes=[2, 2])
    assert "process 1 on host1: run.folder must not hold another run" in told
    train(tmp_path, arguments_of(corpus, BITS), "ac")
    take_back_last_step(tmp_path, "a")
    assert "take the state of those that are left" in train(tmp_path, RESUME)
    assert len(list((tmp_path / "b/run/damaged").iterdir())) == 2


def test_the_folder_is_locked_on_every_disk(expected, tmp_path):
    with runs.lock_run(tmp_path / "b/run"):
        assert re.search("process 1 on host1: .* is training in", train(tmp_path, RESUME, codes=[2, 2]))


@pytest.mark.parametrize(
    "changes, disks",
    [(STEPS | {"mesh.data": 4}, "aabb"), (STEPS | {"mesh.fsdp": 2, "optimizer.name": "adamw"}, "ab")],
    ids=["processes", "fsdp"],
)
def test_hosts_with_several_processes_or_devices_resume(changes, disks, corpus, tmp_path):
    train(tmp_path, arguments_of(corpus, changes), disks)
    expected = losses(tmp_path / "a/run")
    assert len(list(tmp_path.glob("b/run/checkpoints/6/params/ocdbt.process_*"))) == 1
    take_back_last_step(tmp_path, "a")
    # Dense AdamW has no per-worker state, so even an empty disk changes nothing.
    train(tmp_path, RESUME, "ac" if disks == "ab" else disks)
    assert losses(tmp_path / "a/run") == expected


def test_nodes_of_replicas_switch_bits_on_resume_and_lose_a_disk(corpus, tmp_path):
    dense = BITS | {"mesh.replicas": 2, "optimizer.bits": 0, "run.steps": 2}
    train(tmp_path, arguments_of(corpus, dense))
    assert "bits is now on" in train(tmp_path, [*RESUME, "--optimizer.bits", "2", "--run.steps", "6"])
    expected = losses(tmp_path / "a/run")
    for disks, tolerance in (("ab", 0), ("ac", 0.01)):
        take_back_last_step(tmp_path, "a")
        assert ("those that are left" in train(tmp_path, RESUME, disks)) == (disks == "ac")
        assert losses(tmp_path / "a/run") == pytest.approx(expected, rel=0, abs=tolerance)


def test_rounds_resume_and_each_disk_ends_with_the_mean(corpus, tmp_path):
    train(tmp_path, arguments_of(corpus, ROUNDS | {"outer.name": "gasloc"}))
    expected = losses(tmp_path / "a/run")
    take_back_last_step(tmp_path, "a")
    train(tmp_path, RESUME)
    assert losses(tmp_path / "a/run") == expected
    own = [
        parameters(
            tmp_path / disk / "run", checkpoint={"parameters_from": "run", "parameters_worker": worker}
        )
        for disk, workers in (("a", [0]), ("b", [1]))
        for worker in workers
    ]
    mean = jax.tree.map(lambda *x: np.mean(x, axis=0), *own)
    for disk in "ab":
        jax.tree.map(np.testing.assert_allclose, parameters(tmp_path / disk / "run"), mean)
    shutil.rmtree(tmp_path / "b/run/checkpoints/6")
    with pytest.raises(ValueError, match="--worker 1"):
        parameters(tmp_path / "b/run")
    (tmp_path / "b/run/summary.json").unlink()
    assert "those that are left" in train(tmp_path, [*RESUME, "--mesh.worker", "1"], "b")
    assert losses(tmp_path / "b/run") == pytest.approx(expected, abs=0.1)


def test_a_model_that_no_disk_would_hold_is_refused(corpus, tmp_path):
    told = train(tmp_path, arguments_of(corpus, STEPS | {"optimizer.sharded": True}), codes=[2, 2])
    assert "s3://" in told and not (tmp_path / "a/run").exists()


@pytest.mark.parametrize("went_on", ["b", "bc"])
def test_a_first_host_that_is_behind_is_refused_and_the_advice_works(went_on, expected, tmp_path):
    longer = [*RESUME, "--run.steps", "8" if went_on == "b" else "10", "--checkpoint.keep", "4"]
    train(tmp_path, longer, went_on)
    kept = finished_steps(tmp_path / "b/run")
    assert f"process 1 has a checkpoint of step {kept[-1]}" in train(tmp_path, longer, codes=[2, 2])
    assert f"is finished at step {kept[-1]}" in train(tmp_path, longer, "ba")
    assert finished_steps(tmp_path / "b/run") == kept


def test_a_rollback_on_one_disk_is_refused_and_the_advice_works(expected, tmp_path):
    train(tmp_path, [*RESUME, "--run.steps", "8", "--checkpoint.keep", "4"])
    take_back_last_step(tmp_path, "a")
    shutil.rmtree(tmp_path / "a/run/checkpoints/8")
    assert "move the checkpoints after step 4 out of" in train(tmp_path, RESUME, codes=[2, 2])
    for step in "68":
        shutil.rmtree(tmp_path / "b/run/checkpoints" / step)
    told = train(tmp_path, RESUME)
    assert "resuming from step 4" in told and "restarts" not in told


def test_a_new_run_takes_a_number_that_is_free_on_all_disks(corpus, tmp_path):
    for taken in ("a/runs/tiny-1", "b/runs/tiny-2"):
        (tmp_path / taken).mkdir(parents=True)
    train(tmp_path, arguments_of(corpus, ADAMS | {"run.folder": "", "run.steps": 1}))
    assert finished_steps(tmp_path / "a/runs/tiny-3") == finished_steps(tmp_path / "b/runs/tiny-3") == [1]


def test_unlike_pretrained_weights_are_refused_and_like_ones_are_not_sent(corpus, tmp_path):
    model = tiny(corpus).model.build()
    for seed, disk in enumerate("ab"):
        models.export_hf(model, models.init_params(model, seed), tmp_path / disk / "model")
    arguments = arguments_of(corpus, ADAMS | {"checkpoint.parameters_from": "./model", "run.steps": 1})
    told = train(tmp_path, arguments, codes=[2, 2])
    assert "the weights of model must be the same" in told and "Traceback" not in told
    assert not list(tmp_path.glob("?/run"))
    shutil.copytree(tmp_path / "a/model", tmp_path / "b/model", dirs_exist_ok=True)
    site = at_start(
        tmp_path, "from jax.experimental import multihost_utils\ndel multihost_utils.assert_equal"
    )
    assert "sitecustomize" not in train(tmp_path, arguments, **site)


def test_rounds_on_three_disks_resume_with_fewer_workers_and_give_their_mean(corpus, tmp_path):
    changes = ROUNDS | {"outer.name": "gasloc", "mesh.worker": 6, "data.global_batch": 12, "run.steps": 2}
    train(tmp_path, arguments_of(corpus, changes), "abc")
    loss = read_run(tmp_path / "a/run").summary["validation_loss"]
    new = ADAMS | {"mesh.data": 3, "data.global_batch": 12, "run.folder": "new", "run.steps": 1}
    train(tmp_path, arguments_of(corpus, new | {"checkpoint.parameters_from": "run"}), "abc")
    assert read_run(tmp_path / "a/new").summary["validation_loss_before"] == pytest.approx(loss, abs=1e-5)
    train(tmp_path, [*RESUME, "--mesh.worker", "3"], "bac")
    assert read_run(tmp_path / "b/run").summary["validation_loss"] == pytest.approx(loss, abs=1e-5)


def test_processes_on_one_disk_start_from_the_mean_of_an_earlier_checkpoint(corpus, tmp_path):
    changes = ROUNDS | {"outer.name": "gasloc", "mesh.worker": 4, "run.steps": 2}
    train(tmp_path, arguments_of(corpus, changes), "a")
    loss = read_run(tmp_path / "a/run").summary["validation_loss"]
    train(tmp_path, [*RESUME, "--run.steps", "4"], "a")
    new = ADAMS | {"run.folder": "new", "run.steps": 1, "checkpoint.parameters_from": "run/checkpoints/2"}
    assert "4 workers, step 2 of" in train(tmp_path, arguments_of(corpus, new), "aa")
    assert read_run(tmp_path / "a/new").summary["validation_loss_before"] == pytest.approx(loss, abs=1e-5)


@pytest.mark.parametrize("method", [STEPS, ROUNDS | {"outer.name": "gasloc"}], ids=["scape", "gasloc"])
def test_the_life_of_a_long_run(byte_corpus, tmp_path, method):
    corpus, method = byte_corpus, method | {"model.vocab_size": 257}
    run, branch = tmp_path / "a/run", tmp_path / "a/cooldown"
    train(tmp_path, arguments_of(corpus, method | {"checkpoint.keep": 9, "schedule.name": "constant"}))
    first, last = finished_steps(run)[0], finished_steps(run)[-1]
    other = write_corpus(tmp_path / "other", tokens=9000, vocab_size=257, tokenizer="byte")
    # After a spike it goes back with the guard on, past the batches, and with a second source.
    remedies = f"--data.skip_batches 2 --optimizer.skip_spike 5 --data.source {corpus} {other}"
    assert f"resuming from step {first}" in train(
        tmp_path, ["--resume", f"run/checkpoints/{first}", *remedies.split()]
    )
    assert all((tmp_path / disk / f"run/rewound/1/checkpoints/{last}").is_dir() for disk in "ab")
    before = {x: x.read_bytes() for x in tmp_path.glob("[ab]/run/**/*") if x.is_file()}
    workers = "--mesh.worker" if "outer.name" in method else "--mesh.data"
    cooldown = f"--run.folder cooldown --run.steps {2 * last} --schedule.name wsd {workers} 4"
    assert "WARNING: another host" not in train(
        tmp_path, ["--resume", f"run/checkpoints/{last}", *cooldown.split()]
    )
    assert before == {x: x.read_bytes() for x in tmp_path.glob("[ab]/run/**/*") if x.is_file()}
    assert (
        finished_steps(branch) == finished_steps(tmp_path / "b/cooldown")
        and finished_steps(branch)[-1] == 2 * last
    )
    assert read_run(branch).summary["validation_loss"] < read_run(run).summary["validation_loss"]
    worker = 0 if "outer.name" in method else None
    export_hf.main(export_hf.Settings(run=str(branch), out=str(tmp_path / "model"), worker=worker))
    assert (tmp_path / "model/model.safetensors").is_file()
