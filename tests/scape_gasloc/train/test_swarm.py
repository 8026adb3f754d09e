"""The trainer as a member of a swarm, and the command that looks at one."""

import contextlib
import io
import json
import signal

import jax
import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from rich.console import Console

import gasloc_jax
from gasloc_jax.swarm._access import free_address
from scape_gasloc import config as settings
from scape_gasloc import models
from scape_gasloc.checkpoint import finished_steps
from scape_gasloc.commands import pretrain
from scape_gasloc.distributed._watchdog import Watchdog
from scape_gasloc.report import metrics
from scape_gasloc.report.progress import Progress
from scape_gasloc.swarm.member import first_batch
from scape_gasloc.swarm.settings import PASSWORD_VARIABLE, read_password
from scape_gasloc.swarm.status import as_record, table
from scape_gasloc.train import build
from scape_gasloc.train._memory import estimate_memory
from scape_gasloc.train._state import start
from scripts.bench._lib.processes import Group
from tests.gasloc_jax.members import until
from tests.helpers import assert_close, long
from tests.scape_gasloc.runs_for_tests import ROOT, environment, header_of, options, python, tiny, train_in

PASSWORD = "correct horse battery"


@pytest.fixture(autouse=True)
def no_password(monkeypatch):
    monkeypatch.delenv(PASSWORD_VARIABLE, raising=False)


def rounds(byte_corpus, **changes):
    base = {"outer__name": "gasloc", "outer__local_steps": 2, "optimizer__name": "adamw", "mesh__data": 1}
    return tiny(byte_corpus, **base | {"model__vocab_size": 257} | changes)


def member(byte_corpus, **changes):
    return rounds(byte_corpus, **{"swarm__join": str(free_address())} | changes)


def trained(config, folder, resume=False):
    config = settings.update(config, {"run.folder": str(folder)})
    train_in(build(config), folder, resume=resume)


@pytest.mark.parametrize(
    "changes, message",
    [
        ({"outer__name": "none", "outer__local_steps": 10}, "outer.name must be one of gasloc, diloco"),
        ({"outer__name": "diloco", "outer__payload_dtype": "int1"}, "int1 does not work in a swarm"),
        ({"outer__delay": 1}, "outer.delay does not work in a swarm"),
        ({"run__rollbacks": 1}, "run.rollbacks does not work in a swarm"),
        ({"link__bandwidth": "1gbit"}, "link.bandwidth simulates a link"),
        ({"swarm__join": ["127.0.0.1:1", "friend"]}, "swarm.join must be HOST:PORT"),
        ({"swarm__max_age": 20}, "swarm.max_age must be at most 8"),
        ({"swarm__listen": "0.0.0.0:7447"}, r"swarm.listen must be on loopback .*--swarm.password_file"),
        (
            {"swarm__password_file": "nowhere.txt"},
            "swarm.password_file nowhere.txt cannot be read: No such file",
        ),
    ],
)
def test_settings_are_refused_before_anything_is_opened(byte_corpus, changes, message):
    with pytest.raises(ValueError, match=message):
        build(member(byte_corpus, **changes))


@pytest.mark.parametrize("encoding, end", [("utf-8", ""), ("utf-8-sig", "\r\n"), ("utf-16", " \r\n\r\n")])
def test_password_files_load_in_common_encodings(tmp_path, monkeypatch, encoding, end):
    (tmp_path / "password").write_bytes((PASSWORD + end).encode(encoding))
    (tmp_path / "password").chmod(0o644)
    with pytest.raises(ValueError, match=r"other users may read .* chmod 600"):
        read_password(tmp_path / "password")
    (tmp_path / "password").chmod(0o600)
    monkeypatch.setenv(PASSWORD_VARIABLE, "of the environment")
    assert (read_password(tmp_path / "password"), read_password("")) == (PASSWORD, "of the environment")


@given(st.integers(0, 5), st.integers(32, 10**6))
def test_slots_read_different_batches(k, batches_per_epoch):
    firsts = sorted(first_batch(slot, batches_per_epoch) for slot in range(2**k))
    assert firsts[0] == 0 and min(np.diff([*firsts, batches_per_epoch])) >= batches_per_epoch // 2**k


def test_a_member_reads_at_its_slot_and_the_swarms_step(byte_corpus):
    state = start(build(member(byte_corpus)), lambda text: None)
    ordinary = start(build(rounds(byte_corpus)), lambda text: None)
    with state.loader, ordinary.loader:
        state.method._swarm.slot = 1
        batch = state.method.read(state.loader, state.method.steps_ahead(6))
        expected = [
            next(ordinary.loader)["tokens"] for _ in range(ordinary.loader.batches_per_epoch // 2 + 8)
        ]
    np.testing.assert_array_equal(batch["tokens"][0], expected[-2:])
    np.testing.assert_array_equal(batch["run_step"][0, :, 0], [6, 7])


def test_a_member_keeps_its_place_when_the_batch_changes_and_skips_batches(byte_corpus):
    def resumed(saved, **changes):
        """A member in slot 1 at step 2, as a resume leaves it."""
        state = start(build(member(byte_corpus, **changes)), lambda text: None)
        state.loader._go_on_from(saved, ["global_batch"], changes.get("data__skip_batches", 0))
        state.method.set_state(saved["method"])
        state.method._read_until = 2
        with state.loader:
            rows = state.method.read(state.loader, state.method.steps_ahead(2))["tokens"]
        return np.reshape(rows, (-1, rows.shape[-1]))

    state = start(build(config := member(byte_corpus)), lambda text: None)
    with state.loader:
        state.method._swarm.slot = 1
        state.method.read(state.loader, state.method.steps_ahead(0))
        saved = state.loader.get_state() | {"method": state.method.get_state()}
        unread = np.concatenate([next(state.loader)["tokens"] for _ in range(4)])
    np.testing.assert_array_equal(resumed(saved, data__global_batch=2 * config.data.global_batch), unread)
    np.testing.assert_array_equal(resumed(saved, data__skip_batches=2), unread[len(unread) // 2 :])


def test_a_member_keeps_the_last_checkpoint_of_a_model_that_a_peers_replaced(byte_corpus, monkeypatch):
    state = start(build(member(byte_corpus)), lambda text: None)
    state.loader.close()
    for step, catch_up in (5, lambda x: x._replace(params=dict(x.params))), (9, lambda x: x):
        monkeypatch.setattr(type(state.method._round), "catch_up", staticmethod(catch_up))
        state.method.between_advances(state.params, state.opt_state, step)
    state.method.set_state(json.loads(json.dumps(state.method.get_state())))
    assert state.method.steps_to_keep([2, 4, 6, 8]) == [4]


def test_a_joiners_rate_is_the_swarms_and_rises_at_first(byte_corpus):
    """AdamW's first update of a constant gradient is the learning rate itself."""
    config = member(byte_corpus, run__steps=1000, optimizer__weight_decay=0, optimizer__clip_norm=0)
    setup, params = build(config), {"w": np.ones(4, np.float32)}
    first = lambda now: -setup.tx.update(params, setup.tx.init(params), params, now=now)[0]["w"][0]  # noqa: E731
    rates = jax.vmap(jax.vmap(first), axis_name="data")(np.array([[0, 500]]))[0]
    assert_close(rates, np.array([setup.schedule(0), setup.schedule(500) / 20]), "model")


@long
@pytest.mark.parametrize(
    "inside",
    [
        {"mesh__worker": 2, "optimizer__embedding_factor": 4.0},
        {"mesh__data": 2, "optimizer__name": "scape", "outer__fragments": 2},
        {"mesh__data": 2, "optimizer__bits": 2, "optimizer__dense": settings.OptimizerConfig.dense},
        {"mesh__fsdp": 2, "mesh__tensor": 2, "optimizer__name": "onebit", "optimizer__density": 1},
    ],
    ids=["workers, embedding factor", "scape", "bits", "sharded"],
)
def test_alone_it_is_an_ordinary_run_and_resumes_as_one(byte_corpus, tmp_path, monkeypatch, inside):
    monkeypatch.setenv(PASSWORD_VARIABLE, PASSWORD)
    common = inside | {"schedule__end_step": 10, "schedule__warmup_fraction": 0.3}
    short = common | {"run__steps": 6}
    if inside.get("optimizer__name") == "scape":  # so that both lengths warm the density up in three steps
        common["optimizer__density_warmup_fraction"] = 0.3
    trained(member(byte_corpus, **short), tmp_path / "member")
    assert PASSWORD not in (tmp_path / "member/config.json").read_text()
    assert "<h2>Swarm</h2>" in (tmp_path / "member/report.html").read_text()
    trained(rounds(byte_corpus, **common), tmp_path / "member", resume=True)
    trained(rounds(byte_corpus, **common), tmp_path / "ordinary")
    curves = [
        [(x["loss"], x["lr"]) for x in metrics.read(tmp_path / run) if "loss" in x]
        for run in ("member", "ordinary")
    ]
    assert len(curves[0]) == 5
    assert_close(*map(np.array, curves), "model")


@long
def test_a_refused_run_leaves_no_folder(byte_corpus, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    config = member(byte_corpus, swarm__name="ada")
    state = start(build(config), lambda text: None)
    with state.loader, contextlib.closing(state.method._swarm):
        state.method.enter(state.params, state.opt_state, lambda text: None, lambda: None)
        other = settings.update(config, {"run.steps": 12, "run.folder": "bob", "swarm.name": "bob"})
        with pytest.raises(ValueError, match=r"those of ada: run\.steps is 12 here and 10 there"):
            trained(other, tmp_path / "bob")
    assert not (tmp_path / "bob").exists()


def test_the_start_warns_of_settings_without_effect_or_of_a_wrong_outer_step(byte_corpus):
    setup = build(rounds(byte_corpus, swarm__name="ada", outer__local_steps=1))
    text = header_of(setup)
    assert setup.config.outer.step_warning() in text


def test_the_start_counts_the_swarms_memory_and_a_listeners_load(byte_corpus):
    config = member(byte_corpus, swarm__listen=str(free_address()))
    more = estimate_memory(config).total_bytes - estimate_memory(rounds(byte_corpus)).total_bytes
    assert more == 12 * models.num_params(config.model.build())
    text = header_of(build(config))
    assert "as much again for each member that joins here" in text and ", peers " in text


def test_a_long_download_is_no_hang():
    now = [0.0]
    watchdog = Watchdog(print, clock=lambda: now[0])
    for _ in range(5):
        watchdog.begin_phase("step"), watchdog.waiting(), watchdog.waiting()
    now[0] += 1800
    assert watchdog.describe_hang() is None
    now[0] += 3600
    assert "a wait for other runs" in watchdog.describe_hang()


def test_progress_line_shows_members():
    status = gasloc_jax.Status(
        "0" * 16, "ada", 0.0, phase="training", round=7, loss=2.5, tokens_per_sec=4100.0
    )
    ada = as_record(status) | {"bytes_sent": 1_200_000, "exchange_age_secs": 3.2, "peers": ["bob"]}
    record = {"step": 1, "loss": 2.0, "tokens_per_sec": 1.0, "bytes_sent_total": 0, "dense_bytes_total": 9}
    Progress(9, file=(out := io.StringIO())).update(record | {"swarm": [ada] * 8})
    assert (
        "swarm: ada (training, round 7, loss 2.500, 4.1k/s, sent 1.2 MB, exchange 3s ago), " in out.getvalue()
    )
    assert out.getvalue().endswith(" and 2 more\n") and "fewer" not in out.getvalue()
    Console(file=(out := io.StringIO()), width=120).print(table([ada | {"silent_secs": 61}]))
    assert "silent for 1m01s" in out.getvalue() and "3s ago with bob" in out.getvalue()


def group(folder, arguments, processes=1):
    folder.mkdir(exist_ok=True)
    return Group(folder, tuple(arguments), processes, environment())


def wait_for(run, text):
    run.wait_until(lambda: text in run.output(0), 200.0)


def last_losses(*folders):
    return [json.loads((folder / "run/summary.json").read_text())["validation_loss"] for folder in folders]


@long
def test_a_member_of_two_processes_exchanges_in_int4(byte_corpus, tmp_path):
    waits = {"swarm__wait_for": 2, "swarm__wait_secs": 300, "swarm__adapt": False}
    arguments = options(member(byte_corpus, run__folder="run", outer__payload_dtype="int4", **waits))
    folders = tmp_path / "ada", tmp_path / "bob"
    with group(folders[0], arguments) as ada, group(folders[1], [*arguments, "--mesh.worker=2"], 2) as bob:
        assert ada.codes(300.0) + bob.codes(60.0) == [0, 0, 0], ada.output(0) + bob.output(0)
    of_ada, of_bob = last_losses(*folders)
    assert of_ada == pytest.approx(of_bob, rel=1e-4)
    lines = [[x for x in metrics.read(folder / "run") if "loss" in x] for folder in folders]
    for own in lines:
        assert [x["proposals_on_time"] for x in own] == [1, 2, 3, 4, 5] and own[0]["swarm_size"] == 2
    assert lines[0][0]["loss"] != pytest.approx(lines[1][0]["loss"], rel=1e-4)  # they read different text


@long
def test_a_run_of_two_processes_joins_and_all_end_with_one_model(byte_corpus, tmp_path):
    # The run must outlast the joiner's compilation.
    config = member(byte_corpus, run__folder="run", run__steps=400, log__every=20, swarm__round_secs=0.5)
    with group(tmp_path / "ada", [*options(config), "--swarm.name=ada"]) as ada:
        wait_for(ada, "step 20/")
        with group(tmp_path / "bob", [*options(config), "--swarm.name=bob", "--mesh.worker=2"], 2) as bob:
            assert bob.codes(500 * config.swarm.round_secs) == [0, 0], bob.output(0)
            assert "took the model of ada" in bob.output(0)
        assert ada.codes(60.0) == [0], ada.output(0)
    of_ada, of_bob = last_losses(tmp_path / "ada", tmp_path / "bob")
    assert of_ada == pytest.approx(of_bob, rel=1e-4)
    lines = [x for x in metrics.read(tmp_path / "bob/run") if "loss" in x]
    assert lines[0]["step"] == 2 and lines[1]["step"] > 20 and lines[1]["loss"] < lines[0]["loss"] - 1
    assert any({"ada", "bob"} == {x["name"] for x in line["swarm"]} for line in lines)


@long
def test_swarm_can_be_listed_exported_killed_and_resumed(byte_corpus, tmp_path):
    config = member(
        byte_corpus, run__folder="run", run__steps=10**5, checkpoint__every=10, swarm__round_secs=0.2
    )
    address, named = config.swarm.join, lambda name: [*options(config), "--swarm.name", name]

    def look(*arguments):
        return python(ROOT / "scripts/swarm.py", address, *arguments, cwd=tmp_path, timeout=100)

    with group(tmp_path / "ada", named("ada")) as ada:
        wait_for(ada, "step 20/")
        with group(tmp_path / "bob", named("bob")) as bob:
            wait_for(bob, "took the model of ada")
            until(lambda: finished_steps(tmp_path / "bob/run"))
            assert [line.split()[0] for line in look().stdout.splitlines()] == ["member", "ada", "bob"]
            assert "the mean of" in look("--export", "exported").stdout
            bob.signal(0, signal.SIGKILL)
            wait_for(ada, "bob is gone")
        ada.signal(0, signal.SIGTERM)
        assert ada.codes(60.0) == [143]
    model, params = models.import_hf(tmp_path / "exported")
    assert models.num_params(model) == sum(x.size for x in jax.tree.leaves(params)) == 35_040
    assert (nobody := look()).returncode == 2 and "no member answered" in nobody.stderr
    with group(tmp_path / "bob", ["--resume", "run"]) as bob:
        wait_for(bob, "first step after")
        assert "resuming from step" in bob.output(0)


def test_the_command_line_takes_one_address_or_several():
    parsed = lambda *join: pretrain.parse(["--config", "gasloc-demo", "--swarm.join", *join])[0].swarm  # noqa: E731
    assert parsed("tcp/127.0.0.1:1").addresses == ("tcp/127.0.0.1:1",) and not parsed("").is_on
    assert parsed("127.0.0.1:1", "localhost:2").addresses == ("127.0.0.1:1", "localhost:2")
