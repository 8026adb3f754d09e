"""Runs, token files and models in the bucket of a real S3 server."""

import contextlib
import io
import json
import shutil
import time

import jax.numpy as jnp
import pytest

from scape_gasloc import _buckets
from scape_gasloc._buckets import BucketError, BucketPath
from scape_gasloc._files import names_below, place, write_atomically
from scape_gasloc.checkpoint import Checkpoints, NotWritten, _run_lock, _stores, _writer, finished_steps, runs
from scape_gasloc.commands import compare, export_hf, generate, pretrain
from scape_gasloc.config import Config, update
from scape_gasloc.data import _downloads
from scape_gasloc.data.token_file import open_tokens, write_tokens
from scape_gasloc.evaluate import trained
from scape_gasloc.report import _segments, metrics
from scape_gasloc.train import build, train
from scripts.bench._lib import hosts
from scripts.bench._lib.processes import Group, losses
from tests import helpers, s3_server
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import environment, options, tiny

pytestmark = pytest.mark.skipif(s3_server.PROGRAM is None, reason=s3_server.MISSING)
CHANGES = {
    "optimizer.name": "adams",
    "mesh.data": 2,
    "run.steps": 6,
    "checkpoint.every": 2,
    "model.vocab_size": 257,
}


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    with s3_server.Server(tmp_path_factory.mktemp("s3")) as started, pytest.MonkeyPatch.context() as patch:
        for name, value in started.environment.items():
            patch.setenv(name, value)
        yield started


@pytest.fixture
def bucket(server, tmp_path, monkeypatch):
    """An empty folder, whose name has what a URL or a pattern would misread. The working folder is empty, too."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("XDG_CACHE_HOME", raising=False)
    return place(f"s3://{s3_server.BUCKET}/{tmp_path.name}/[2026] a*b?c%20#d:é+日本")


def copy(source, target):
    """What `aws s3 sync` does."""
    for name in names_below(source):
        if not isinstance(target, BucketPath):
            (target / name).parent.mkdir(parents=True, exist_ok=True)
        (target / name).write_bytes((source / name).read_bytes())


def run_in(folder, source, resume=False, **changes):
    """Returns the outcome and the output."""
    config = update(tiny(source), CHANGES | {"run.folder": str(folder)} | changes)
    if not resume:
        runs.new_folder(config)
    out = io.StringIO()
    return train(build(config), folder, resume=resume, out=out), out.getvalue()


def state(value):
    return {"a": jnp.full((3, 4), float(value))}, {"b": jnp.full(5, value)}


def save(checkpoints, step):
    checkpoints.save(step, *state(step), config=Config(), data_state={}, totals={})


@long
def test_bucket_works_from_tokens_to_export(bucket, byte_corpus, tmp_path, capsys):
    run, model = bucket / "run", bucket / "model"
    copy(byte_corpus, bucket / "tokens")
    assert run_in(run, bucket / "tokens", **{"log.tensorboard": True})[0].exit_code == 0
    names = run.names()
    assert {"config.json", "metrics.jsonl", "summary.json", "report.html", "tokenizer/tokenizer.json"} < set(
        names
    )
    assert any(name.startswith("tensorboard/") for name in names) and ".lock" not in names
    assert {name.split("/")[1] for name in names if name.startswith("checkpoints/")} == {"4", "6"}
    assert [path.name for path in tmp_path.iterdir()] == ["data"]  # no folder "s3:"

    # Without its checksums a checkpoint does not count. The run goes on before it, to the same losses.
    expected = losses(run)
    for name in ("checkpoints/6/checksums.json", "checkpoints/6/commit_success.txt", "summary.json"):
        (run / name).unlink()
    config, folder = pretrain.parse(["--resume", str(run)])
    out = io.StringIO()
    assert train(build(config), folder, resume=True, out=out).exit_code == 0
    assert f"{run}, resuming from step 4" in out.getvalue() and losses(run) == expected

    export_hf.main(export_hf.Settings(run=run, out=model))
    texts = [
        generate.main(generate.Settings(folder=x, tokens=8, temperature=0), io.StringIO())
        for x in (run, model)
    ]
    assert texts[0] == texts[1]
    copy(run, tmp_path / "copied")
    helpers.assert_bit_equal(trained.load(tmp_path / "copied").params, trained.load(model).params)
    assert compare.main([str(run), "copied"]) == 0


@long
def test_a_run_that_was_copied_there_continues(bucket, byte_corpus, tmp_path):
    run_in(tmp_path / "run", byte_corpus)
    expected = losses(tmp_path / "run")
    shutil.rmtree(tmp_path / "run" / "checkpoints" / "6")
    copy(tmp_path / "run", bucket)
    _, told = run_in(bucket, byte_corpus, resume=True)
    assert "resuming from step 4" in told and losses(bucket) == expected


@long
def test_a_damaged_checkpoint_is_set_aside(bucket, byte_corpus):
    run_in(bucket, byte_corpus)
    file = bucket / next(name for name in bucket.names() if name.startswith("checkpoints/6/opt_state/ocdbt"))
    file.write_bytes(file.read_bytes()[:-1])
    assert trained.load(bucket).description == f"step 6 of {bucket}"  # which needs the parameters alone
    _, told = run_in(bucket, byte_corpus, resume=True, **{"run.steps": 8})
    assert f"step 6 is damaged: {file} has" in told and "resuming from step 4" in told
    assert finished_steps(bucket) == [6, 8] and (bucket / "damaged/6-1/meta/metadata").is_file()


@long
def test_an_object_that_is_deleted_during_a_save_is_blamed_on_the_bucket(bucket):
    store = _stores.BucketStore(bucket)
    store.staging_dir(1, 0).mkdir()
    with pytest.raises(BucketError) as caught:
        store.commit(1, [{"params/0": (0, 0)}])
    store.close()
    told = str(_writer.explain_save_error(bucket, [], caught.value))
    assert (
        "params/0 was deleted after its upload" in told
        and "check the bucket" in told
        and "TMPDIR" not in told
    )


@long
def test_a_save_that_is_cut_off_at_any_object_does_not_count(bucket, monkeypatch):
    write, left = BucketPath.write_bytes, [0]

    def until_cut(path, data):
        left[0] -= 1
        if left[0] < 0:
            raise BucketError(0, "cut off")
        write(path, data)

    with Checkpoints(bucket, keep=1, own=True) as checkpoints:
        save(checkpoints, 1)
    monkeypatch.setattr(BucketPath, "write_bytes", until_cut)
    for objects in range(100):
        left[0], checkpoints = objects, Checkpoints(bucket, keep=1, own=True)
        save(checkpoints, 2)
        checkpoints.close()
        with Checkpoints(bucket, own=True) as after:
            step = 1 if left[0] < 0 else 2
            assert after.steps == [step]
            found = after.restore(*state(0), Config(), after.newest_whole(pytest.fail))
        helpers.assert_bit_equal((found.params, found.opt_state), state(step))
        if step == 2:
            break
    assert 10 < objects < 99


@long
@pytest.mark.parametrize("away", ["silent", pytest.param("down", marks=pytest.mark.weekly)])
def test_a_bucket_that_is_away_for_a_minute_costs_no_run(away, server, bucket, byte_corpus, tmp_path):
    config = update(
        tiny(byte_corpus), CHANGES | {"run.folder": str(bucket), "run.steps": 400, "checkpoint.every": 20}
    )
    with Group(tmp_path, tuple(options(config)), 2, environment()) as group:
        group.wait_until(lambda: bool(finished_steps(bucket)), 300)
        with getattr(server, away)():
            time.sleep(60)
            assert group.codes(0) == [None, None]
        assert group.codes(600) == [0, 0], group.output(0) + group.output(1)
        assert "does not answer, trying again" in group.output(0) and "answers again" in group.output(0)
    assert sorted(losses(bucket)) == list(range(1, 401))
    with Checkpoints(bucket) as checkpoints:
        assert checkpoints.newest_whole(pytest.fail) == 400


@long
def test_a_bucket_that_stays_away_is_no_damage_and_one_clear_error(server, bucket, monkeypatch):
    monkeypatch.setattr(_buckets, "PATIENCE_SECS", 1.0)
    monkeypatch.delenv("AWS_REGION")  # each new try then looks it up
    checkpoints = Checkpoints(bucket, own=True)
    save(checkpoints, 1)
    checkpoints.wait()
    with server.down():
        with pytest.raises(BucketError, match="did not answer"):
            checkpoints.newest_whole(pytest.fail)
        save(checkpoints, 2)
        time.sleep(5)
        checkpoints.check_written()  # while the run goes on, the save keeps trying
        with pytest.raises(NotWritten, match=r"did not answer .* that of step 1; .* --resume 's3://"):
            checkpoints.wait()
    checkpoints.close()
    monkeypatch.setattr(_buckets, "PATIENCE_SECS", 120.0)
    assert finished_steps(bucket) == [1]


@long
def test_second_run_in_a_bucket_is_refused(bucket, monkeypatch):
    monkeypatch.setattr(_run_lock, "_HEARTBEAT_SECS", 0.2)
    monkeypatch.setattr(_run_lock, "_STALE_SECS", 2.0)
    (bucket / ".lock").write_bytes(b"process 1 on a host that is gone\n")
    refusal = r"process \d+ on .* is training in s3"
    with runs.lock_run(bucket), pytest.raises(ValueError, match=refusal), runs.lock_run(bucket):
        pass
    assert bucket.names() == []


@long
@pytest.mark.parametrize("has_ended", [False, True])
def test_a_run_that_was_taken_over_writes_nothing_more(has_ended, bucket, monkeypatch):
    """It was cut off or suspended, and another one went on from its last checkpoint."""
    monkeypatch.setattr(_run_lock, "_HEARTBEAT_SECS", 1000.0)
    monkeypatch.setattr(_run_lock, "_STALE_SECS", 0.0)
    with runs.lock_run(bucket) as old, contextlib.ExitStack() as stack:
        earlier = Checkpoints(bucket, own=True, locked=old)
        with Checkpoints(bucket, own=True, locked=stack.enter_context(runs.lock_run(bucket))) as later:
            save(later, 2)
        if has_ended:
            stack.close()
        before = {name: (bucket / name).read_bytes() for name in bucket.names()}
        write_atomically(old.files / "metrics.jsonl", b"of the old run")
        save(earlier, 2)
        with pytest.raises(NotWritten, match=r"no longer trains in .* has taken the run over"):
            earlier.wait()
        earlier.close()
        with pytest.raises(OSError, match="has taken the run over"):
            old.publish()
        assert {name: (bucket / name).read_bytes() for name in bucket.names()} == before


@long
def test_what_else_lies_in_the_folder_is_left_alone(bucket):
    (bucket / "big.tar").write_bytes(b"mine")
    with runs.lock_run(bucket) as locked:
        assert not list(locked.files.iterdir())
    (bucket / "checkpoints/5000/model.pt").write_bytes(b"of another trainer")
    with pytest.raises(ValueError, match="already has a folder checkpoints/"):
        runs.new_folder(update(Config(), {"run.folder": str(bucket)}))
    assert bucket.names() == ["big.tar", "checkpoints/5000/model.pt"]


@long
def test_token_files_are_downloaded_in_pieces_and_again_when_they_change(
    bucket, byte_corpus, tmp_path, monkeypatch
):
    monkeypatch.setattr(_downloads, "_PIECE_BYTES", 3001)
    copy(byte_corpus, bucket)
    file = tmp_path / _downloads.local_tokens_folder(str(bucket)) / "train.tokens"
    assert file.read_bytes() == (byte_corpus / "train.tokens").read_bytes()
    before = file.stat().st_ino
    _downloads.local_tokens_folder(str(bucket))
    assert file.stat().st_ino == before
    write_tokens(tmp_path / "other", [[1, 2, 3]], 257, "byte")
    (bucket / "train.tokens").write_bytes((tmp_path / "other").read_bytes())
    _downloads.local_tokens_folder(str(bucket))
    assert open_tokens(file).tokens.tolist() == [1, 2, 3]


@long
def test_a_log_is_uploaded_in_segments_and_survives_a_rollback_a_crash_and_a_copy(
    bucket, tmp_path, monkeypatch
):
    write, sizes = BucketPath.write_bytes, []
    monkeypatch.setattr(
        BucketPath, "write_bytes", lambda path, data: sizes.append(len(data)) or write(path, data)
    )
    monkeypatch.setattr(_segments, "_SEGMENT_BYTES", 100)

    def log(locked, start, stop, loss):
        with metrics.MetricsWriter(locked.files, start_step=start, tensorboard=False) as writer:
            for step in range(start + 1, stop + 1):
                writer.write({"step": step, "loss": loss})
                locked.publish()
                assert losses(bucket) == losses(locked.files)

    with runs.lock_run(bucket) as locked:
        log(locked, 0, 20, 1.0)
        assert max(sizes) < 200
        copy(bucket, tmp_path / "copied")  # these segments stay there, though they are rolled back
        log(locked, 7, 15, 2.0)
    copy(bucket, tmp_path / "copied")
    assert losses(tmp_path / "copied") == losses(bucket)
    metrics.truncate_after(tmp_path / "copied/metrics.jsonl", 12)
    assert list(losses(tmp_path / "copied").values()) == [1.0] * 7 + [2.0] * 5
    (bucket / "summary.json").write_bytes(b"{}")
    with runs.lock_run(bucket) as locked:
        locked.remove("summary.json")
        log(locked, 14, 18, 3.0)
        locked.publish(final=True)
    assert bucket.names() == ["metrics.jsonl"]
    assert list(losses(bucket).values()) == [1.0] * 7 + [2.0] * 7 + [3.0] * 4


def test_errors_name_the_cause(bucket, monkeypatch):
    with pytest.raises(OSError, match=r"s3://no-such-bucket/run cannot be used: .*does not exist$"):
        runs.new_folder(update(Config(), {"run.folder": "s3://no-such-bucket/run"}))
    with pytest.raises(ValueError, match=r"no run in s3://"):
        runs.load_config(bucket)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "another")
    _buckets._open_kvstore.cache_clear()
    with pytest.raises(OSError, match=r"access to s3://.* was denied: .* Set AWS_ACCESS_KEY_ID"):
        runs.load_config(bucket)


@long
@pytest.mark.skipif(not hosts.can_be_made(), reason=hosts.NEEDS)
def test_two_hosts_with_only_a_bucket_between_them_lose_one_and_their_disks(bucket, byte_corpus, tmp_path):
    changes = {"mesh.data": 2, "model.vocab_size": 257, "run.steps": 400, "checkpoint.every": 50}
    run, calm = bucket / "run", tmp_path / "undisturbed"
    copy(byte_corpus, bucket / "tokens")

    def start_new_hosts(name, *arguments):
        (folder := tmp_path / name).mkdir()
        return Group(folder, arguments, [hosts.Host(folder / f"host{i}") for i in range(2)], environment())

    config = update(tiny(byte_corpus), changes)
    with Group(tmp_path, (*options(config), f"--run.folder={calm}"), 2, environment()) as group:
        assert group.codes(600) == [0, 0], group.output(0)
    config = update(config, {"run.folder": str(run), "data.source": str(bucket / "tokens")})
    with start_new_hosts("killed", *options(config)) as group:
        group.wait_until(lambda: bool(finished_steps(run)), 600)
        group.processes[1].kill()
        assert group.codes(600)[0] == 75 and 0 < finished_steps(run)[-1] < 400
    with start_new_hosts("resumed", "--resume", str(run)) as group:
        assert group.codes(600) == [0, 0], group.output(0) + group.output(1)
    found, expected = (json.loads((x / "summary.json").read_bytes())["validation_loss"] for x in (run, calm))
    assert losses(run) == losses(calm) and found == expected


@long
def test_a_run_branches_into_a_bucket_rewinds_there_and_branches_back(bucket, corpus, tmp_path):
    config = tiny(corpus, optimizer__name="adams", run__steps=4, checkpoint__every=2, run__folder="run")
    for arguments in (
        options(config),
        ["--resume", "run/checkpoints/2", "--run.folder", str(bucket)],
        ["--resume", f"{bucket}/checkpoints/2"],
        ["--resume", f"{bucket}/checkpoints/2", "--run.folder", "back"],
    ):
        assert pretrain.main(arguments) == 0
    assert finished_steps(bucket) == [2, 4] and (bucket / "rewound/1/checkpoints/4/meta/metadata").is_file()
    assert losses(tmp_path / "back") == losses(tmp_path / "run")
