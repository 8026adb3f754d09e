"""What people do to a run of weeks: they branch it, rewind it, and change its optimizer and its data."""

import errno
import json
import shutil
import tracemalloc
from types import SimpleNamespace as Stub

import jax.numpy as jnp
import numpy as np
import pytest

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints, _branch, _stores, finished_steps, runs
from scape_gasloc.checkpoint._disks import Disks
from scape_gasloc.commands import pretrain
from scape_gasloc.data._loader import make_loader
from scape_gasloc.data._mixture import mixture
from scape_gasloc.data._shuffle import Order
from scape_gasloc.data.token_file import open_tokens, write_tokens
from scape_gasloc.evaluate import Evaluation
from scape_gasloc.migrations import migrate_checkpoint
from scape_gasloc.report import compare, metrics, read_run
from scape_gasloc.train import _disk_space, _state, _train, build
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import options, python, stored_arrays, tiny, write_corpus

RUN = {
    "optimizer.name": "adamw", "mesh.data": 2, "run.steps": 6, "checkpoint.every": 2, "checkpoint.keep_every": 2,
}  # fmt: skip


def train(*arguments, code=0):
    assert pretrain.main([str(x) for x in arguments]) == code


def files(folder):
    return {path: path.read_bytes() for path in folder.rglob("*") if path.is_file()}


def series(folder, key="loss"):
    return dict(zip(*metrics.series(metrics.read(folder), key), strict=True))


def meta(folder, step):
    return json.loads((folder / f"checkpoints/{step}/meta/metadata").read_text())


@pytest.fixture(scope="module")
def trunk(corpus, tmp_path_factory):
    folder = tmp_path_factory.mktemp("trunk") / "run"
    train(*options(tiny(corpus, **RUN)), "--run.folder", folder)
    return folder


@pytest.fixture
def run(trunk, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return shutil.copytree(trunk, tmp_path / "run")


def test_a_branch_equals_the_straight_run_and_leaves_it_alone(run, tmp_path):
    before, new = files(run), tmp_path / "new"
    train("--resume", run / "checkpoints/2", "--run.folder", new, "--model.rope_theta", 5, code=2)
    assert not new.exists()
    train("--resume", run / "checkpoints/2", "--run.folder", new)
    np.testing.assert_equal(stored_arrays(new, 6), stored_arrays(run, 6))
    assert series(new) == series(run) and files(run) == before


def test_a_rewind_skips_batches_and_deletes_nothing(run):
    before = series(run)
    train("--resume", run / "checkpoints/3", code=2)
    train("--resume", run / "checkpoints/4", "--run.steps", 3, code=2)
    assert finished_steps(run) == [2, 4, 6]
    train("--resume", run / "checkpoints/2", "--data.skip_batches", 3, "--run.steps", 4)
    assert finished_steps(run) == [2, 4] and meta(run, 4)["data"]["step"] == 7
    rewound = run / "rewound/1"
    assert finished_steps(rewound) == [4, 6] and series(rewound) == before
    train("--resume", rewound / "checkpoints/4", "--run.folder", "undone")
    assert series(run.parent / "undone") == before
    assert series(run)[2] == before[2] and series(run)[3] != before[3]
    assert "data.skip_batches: 0 -> 3" in series(run, "changes")[3]
    assert "from step 3" in (run / "report.html").read_text()
    train("--resume", run, "--data.skip_batches", 1, "--run.steps", 6, code=2)


def test_a_rewind_to_the_newest_checkpoint_can_be_undone(run):
    before = series(run)
    shutil.rmtree(run / "checkpoints/6")  # as if it was killed before that save
    train("--resume", run / "checkpoints/4", "--data.skip_batches", 3)
    shutil.rmtree(run / "checkpoints/4")  # as pruning does
    train("--resume", run / "rewound/1", "--run.folder", "undone")
    assert series(run.parent / "undone") == before != series(run)


def test_a_named_checkpoint_keeps_its_schedule(run):
    stored = json.loads((run / "config.json").read_text())
    rate, stored["schedule"]["learning_rate"] = stored["schedule"]["learning_rate"], 0.5
    (run / "config.json").write_text(json.dumps(stored))
    rates = [
        pretrain.parse(["--resume", str(x)])[0].schedule.learning_rate for x in (run, run / "checkpoints/2")
    ]
    assert rates == [0.5, rate]


@pytest.mark.parametrize("stage", ["copy_in", "save_config"])
def test_a_branch_that_was_killed_is_no_run_and_is_made_again(run, tmp_path, monkeypatch, stage):
    def killed(*_):
        raise KeyboardInterrupt

    config = settings.update(runs.load_config(run), {"run.folder": str(new := tmp_path / "new")})
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(runs if stage == "save_config" else _stores.FolderStore, stage, killed)
        _branch.branch(run, 4, config).__enter__()
    assert not (new / "config.json").exists()
    with _branch.branch(run, 2, config):
        assert finished_steps(new) == [2]


KILLED = """
import os, runpy, sys
left = int(sys.argv.pop(1))
def kill_at_a_change(event, arguments):
    global left
    writes = event == "open" and isinstance(arguments[2], int) and arguments[2] & (os.O_WRONLY | os.O_RDWR)
    if (writes or event in ("os.rename", "os.remove")) and os.getcwd() in str(arguments[0]) and not (left := left - 1):
        os.kill(os.getpid(), 9)
sys.addaudithook(kill_at_a_change)
runpy.run_module("scape_gasloc", run_name="__main__")
"""


@pytest.mark.weekly
@pytest.mark.parametrize(
    ("branch", "change"), [*((True, n) for n in range(1, 34, 3)), *((False, n) for n in range(1, 10))]
)
def test_a_kill_at_any_change_of_a_file_loses_no_checkpoint(run, trunk, tmp_path, branch, change):
    new = tmp_path / "new" if branch else run
    arguments = ["--resume", str(run / "checkpoints/2"), "--run.folder", str(new)]
    assert python("-c", KILLED, str(change), "train", *arguments, cwd=tmp_path).returncode == -9
    train(*(["--resume", new] if branch and (new / "config.json").exists() else arguments))
    np.testing.assert_equal(stored_arrays(new, 6), stored_arrays(trunk, 6))
    kept = set(files(run).values())
    assert all(data in kept for data in files(trunk / "checkpoints").values())


def test_a_refused_or_doubled_branch_deletes_nothing(run, tmp_path):
    config = settings.update(runs.load_config(run), {"run.folder": str(new := tmp_path / "new")})
    new.mkdir()
    (new / "metrics.jsonl").write_text("mine")
    with pytest.raises(ValueError, match=r"already has metrics\.jsonl"):
        _branch.branch(run, 4, config).__enter__()
    assert files(new) == {new / "metrics.jsonl": b"mine"}
    (new / "metrics.jsonl").rename(new / ".branching")
    shutil.copytree(run / "checkpoints/2", new / "checkpoints/unfinished-2")
    with runs.lock_run(new), pytest.raises(ValueError, match="is training in"):
        _branch.branch(run, 4, config).__enter__()
    assert files(new / "checkpoints")


def test_a_branch_onto_a_full_disk_leaves_nothing(run, tmp_path, monkeypatch, capsys):
    def fail(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(shutil, "copyfile", fail)
    train("--resume", run / "checkpoints/2", "--run.folder", "new", code=74)
    assert "repeat the command" in capsys.readouterr().err and not (tmp_path / "new").exists()


def test_a_disk_without_room_is_refused_and_a_small_one_keeps_fewer(run, monkeypatch, capsys):
    config = settings.update(runs.load_config(run), {"run.steps": 20, "checkpoint.keep": 5})
    size = _disk_space.checkpoint_bytes(config)
    for free, saved, keep in [(20, [], 5), (3.5, [], 2), (1.5, [2, 4], 2), (0, [20], 5)]:
        monkeypatch.setattr(shutil, "disk_usage", lambda _, free=free: Stub(free=free * size))
        assert _disk_space.fitting_keep(config, run, saved, 1) == keep
    train("--config-file", run / "config.json", "--run.folder", "new", code=2)
    assert "the disk of new has only" in capsys.readouterr().err and not (run.parent / "new").exists()


def test_a_cooldown_starts_from_the_rate_of_its_branch(run):
    train("--resume", run / "checkpoints/4", "--run.folder", "new", "--schedule.name", "constant")
    assert series(run.parent / "new", "lr")[6] == pytest.approx(series(run, "lr")[5])


def test_a_switch_to_scape_keeps_the_momentum_and_warms_up_from_there(run):
    flags = ["--resume", str(run), "--optimizer.name", "scape", "--run.steps", "46"]
    config = pretrain.parse(flags)[0]
    config = settings.update(config, pretrain._continue_from(run, None, config))
    with Checkpoints(run) as checkpoints:
        state = _state.restore(setup := build(config), checkpoints)
    state.loader.close()
    (moment,) = (x for name, x in stored_arrays(run, 6).items() if name.endswith("/mu/embed/embedding"))
    np.testing.assert_array_equal(state.opt_state.h["embed"]["embedding"], [moment] * 2)
    assert moment.any() and state.opt_state.count == 0
    densities = [state.method.bytes_sent(step, 1).line["density"] for step in (7, 17, 27, 46)]
    assert 1 == densities[0] > densities[1] > densities[2] == densities[3]
    assert settings.update(config, {"optimizer.rule": "paper"})._density_warmup_end == 26
    assert setup.schedule(6) < 0.2 * setup.schedule(26)
    stored = json.loads((run / "config.json").read_text())
    stored["optimizer"]["b2"] = 0.999
    (run / "config.json").write_text(json.dumps(stored))
    assert [pretrain.parse(flags + x)[0].optimizer.b2 for x in ([], ["--optimizer.b2", "0.99"])] == [
        0.95,
        0.99,
    ]


def test_a_later_stage_reads_what_the_first_has_not(run, corpus):
    def first_rows(**changes):
        with _state.start(build(tiny(corpus, **RUN | changes))).loader as loader:
            return next(loader)["tokens"]

    np.testing.assert_equal(
        first_rows(checkpoint__parameters_from=str(run)), first_rows(data__skip_batches=6)
    )


def test_a_run_on_the_built_in_text_survives_an_upgrade_of_python(run, corpus, tmp_path):
    stored = json.loads((run / "config.json").read_text())
    stored["data"] |= {"source": "stdlib", "cache": str(tmp_path / "cache")}
    (run / "config.json").write_text(json.dumps(stored))
    assert runs.load_config(run).data.source == "stdlib"
    old = shutil.copytree(corpus, tmp_path / "cache/stdlib-cpython3.11.7-0-byte257-v1")
    assert runs.load_config(run).data.source == str(old)


@long
def test_a_dense_run_goes_on_as_scape_with_guards_and_back(run):
    train("--resume", run / "checkpoints/2", "--optimizer.name", "scape", "--optimizer.skip_spike", 5)
    assert stored_arrays(run, 6)["opt_state/count"] == 4
    train("--resume", run / "checkpoints/4", "--optimizer.density", 0.02, "--optimizer.skip_spike", 0)
    train("--resume", run / "checkpoints/4", "--optimizer.name", "adams", "--optimizer.weight_decay", 0.1)
    train("--resume", run, "--optimizer.weight_decay", 0, "--optimizer.skip_spike", 5, "--run.steps", 8)
    assert stored_arrays(run, 8)["opt_state/1/count"] == 4 and meta(run, 8)["data"]["step"] == 8
    assert series(run)[8] < series(run)[2]


@long
def test_a_second_source_gets_its_own_loss_and_is_not_ranked_against_the_first(run, corpus, tmp_path):
    other, new = write_corpus(tmp_path / "other", tokens=9000), tmp_path / "new"
    mixed = "--data.source", corpus, other, "--data.weights", 1, 3, "--data.global_batch", 16
    train("--resume", run / "checkpoints/4", "--run.folder", new, *mixed)
    parts = [series(new, f"validation_loss/{x.name}")[6] for x in (corpus, other)]
    assert series(new, "validation_loss")[6] == pytest.approx(np.dot(parts, [0.25, 0.75]), rel=0.02)
    assert "groups: run; new" in compare._unlike_note([read_run(run), read_run(new)])
    assert not compare._unlike_note([read_run(run), read_run(run)])


def another(key, value):
    """Returns a valid flag value that differs from `value`, for settings with a number or a switch."""
    if isinstance(value, bool):
        return not value
    return value + 1 if isinstance(value, int) else 0.9 * value + 0.01 if isinstance(value, float) else None


@pytest.mark.weekly
@pytest.mark.parametrize(
    "key",
    [
        k
        for k, x in settings.dotted(settings.Config()).items()
        if another(k, x) is not None and "swarm" not in k and k != "optimizer.switched_at"
    ],
)
def test_any_setting_takes_effect_at_a_resume_or_is_refused_before_anything_is_written(run, key):
    before, value = files(run), another(key, settings.dotted(runs.load_config(run))[key])
    try:
        code = pretrain.main(["--resume", str(run / "checkpoints/4"), f"--{key}", str(value)])
    except SystemExit as error:
        code = error.code
    if code:
        assert code == 2 and files(run) | {run / ".lock": b""} == before | {run / ".lock": b""}
    else:
        assert meta(run, finished_steps(run)[-1])["config"][key] == value


def test_no_sequence_of_a_source_is_repeated_or_skipped_whatever_changes(tmp_path):
    """Each window begins with a number of its own."""
    tokens = {}
    for i, name in enumerate("abc"):
        write_tokens(tmp_path / name, [np.arange(1000 * i, 1000 * i + 121)], 4000, "test")
        tokens[name] = open_tokens(tmp_path / name)
    rng, state, seen = np.random.default_rng(0), None, []
    for stage in range(12):
        names = rng.permutation([*tokens])[: 1 + (stage > 0) * rng.integers(3)]
        text = mixture([tokens[x] for x in names], list(rng.random(len(names)) + 0.2))
        with make_loader(text, global_batch=int(rng.choice([4, 6, 10])), length=1, seed=0) as loader:
            if state:
                loader._go_on_from(
                    json.loads(json.dumps(state)), ("checksum", "count", "shares", "global_batch")
                )
            seen += [next(loader)["tokens"][:, 0] for _ in range(rng.integers(3, 20))]
            state = loader.get_state()
    counts = np.bincount(np.concatenate(seen), minlength=3000).reshape(3, 1000)[:, :120]
    assert counts.max() > 1 and (np.ptp(counts, axis=1) <= 1).all()


@pytest.mark.parametrize("in_stages", [False, True])
def test_a_file_that_is_dropped_and_added_again_keeps_its_epochs(tmp_path, in_stages):
    for name, first in (("a", 0), ("b", 200)):
        write_tokens(tmp_path / name, [np.arange(first, first + 108)], 400, "test")
    state, seen = None, []
    for name, steps in (("a", 15), ("b", 2), ("a", 6), ("a", 21)):
        with make_loader(
            open_tokens(tmp_path / name), global_batch=7 if steps == 2 else 10, length=1, seed=0
        ) as loader:
            if state and steps < 21 and in_stages:
                loader._go_on_after(state, 0)
            elif state and steps < 21:
                loader._go_on_from(state, ("checksum", "global_batch"))
            seen.append([next(loader)["tokens"].tolist() for _ in range(steps)])
            state = loader.get_state()
    assert seen[0] + seen[2] == seen[3]


def test_a_large_file_is_shuffled_evenly():
    order = Order([16_000_000], [1.0], 1024, seed=0)
    shares = [np.mean(order(batch)[1] < 8_000_000) for batch in range(20)]
    assert np.sqrt(np.mean((np.array(shares) - 0.5) ** 2)) < 1.5 * 0.5 / 32


def test_a_stored_position_keeps_the_order_that_it_had(tmp_path):
    write_tokens(tmp_path / "text", [np.arange(1_600_000) % 60_000], 60_000, "test")
    with make_loader(open_tokens(tmp_path / "text"), global_batch=2, length=1, seed=0) as loader:
        stored = {"config": {}, "totals": {}, "data": {"step": 5, "data": loader.get_state()["data"]}}
        loader.set_state(migrate_checkpoint(stored, "a checkpoint without cursors")[0]["data"])
        assert next(loader)["tokens"][:, 0].tolist() == [3570, 53131]


def test_the_first_checkpoint_from_each_multiple_of_keep_every_stays(tmp_path):
    with Checkpoints(tmp_path, keep=1, keep_every=10) as checkpoints:
        for step in range(3, 40, 3):
            checkpoints.save(
                step,
                {"w": jnp.zeros(1)},
                {"m": jnp.zeros(1)},
                config=settings.Config(),
                data_state={},
                totals={},
            )
    assert finished_steps(tmp_path) == [12, 21, 30, 39]


def test_a_later_stage_computes_the_same_model_and_a_longer_run_has_the_same_density_warm_up(run):
    stored = json.loads((run / "config.json").read_text())
    stored["model"]["rope_theta"], stored["optimizer"]["density_warmup_fraction"] = 5e5, 0.5
    stored["model"]["rope_scaling"], stored["optimizer"]["name"] = [8, 1, 4, 16], "scape"
    (run / "config.json").write_text(json.dumps(stored))
    stage = ["--config", "tiny", "--checkpoint.parameters_from", str(run)]
    assert pretrain.parse(stage)[0].model.rope_theta == 5e5
    assert pretrain.parse(stage)[0].model.build().rope_scaling.original_length == 16
    assert pretrain.parse([*stage, "--model.rope_theta", "7"])[0].model.rope_theta == 7
    assert pretrain.parse(["--resume", str(run), "--run.steps", "700"])[0]._density_warmup_steps == 3
    with pytest.raises(ValueError, match="checkpoints/STEP"):
        pretrain.parse(["--resume", str(run), *stage[2:]])


@long
def test_a_longer_run_reports_no_change_of_its_density_warm_up(corpus, tmp_path):
    train(*options(tiny(corpus, **RUN | {"optimizer.name": "scape"})), "--run.folder", tmp_path)
    train("--resume", tmp_path, "--run.steps", 8)
    assert "density_warmup" not in str(series(tmp_path, "changes"))
    train("--resume", tmp_path, "--run.steps", 10, "--optimizer.density_warmup_fraction", 0.9)
    assert "density_warmup" in str(series(tmp_path, "changes"))


@long
def test_a_log_of_a_million_lines_takes_little_memory(run, corpus):
    line = json.dumps(metrics.read(run)[0] | {"step": "%d", "loss_mean": "%d"}).replace('"%d"', "%d") + "\n"
    with (run / "metrics.jsonl").open("w") as file:
        file.writelines(line % (step, step) for step in range(1, 1_000_001))
    setup = build(tiny(corpus, **RUN))
    state = _state.start(setup)
    state.loader.close()
    state.step = 1_000_000
    ending = Stub(folder=run, setup=setup, locked=Stub(files=run, disks=Disks(), publish=lambda final: None))
    tracemalloc.start()
    metrics.truncate_after(run / "metrics.jsonl", 1_000_000)
    outcome = _train._write_results(ending, (state, Evaluation(1.0, 1)))  # and the report
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak < 150e6 and metrics._sample_records(run)[-1]["step"] == 1_000_000
    assert outcome.summary["train_loss"] == 975_000.5  # the mean of every one of the last 50,000 lines
