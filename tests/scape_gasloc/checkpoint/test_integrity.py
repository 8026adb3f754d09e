"""Files of a checkpoint that are not as they were written, and two runs in one folder."""

import errno
import os
import random
import shutil
import types

import pytest

from scape_gasloc import config as settings
from scape_gasloc.checkpoint import Checkpoints, _checkpoints, runs
from scape_gasloc.checkpoint._common_step import require_first_is_newest
from scape_gasloc.checkpoint._integrity import _CHUNK_BYTES, FILE, find_damage, seal
from scape_gasloc.train import build
from tests.helpers import long
from tests.scape_gasloc.runs_for_tests import tiny, train_in


@pytest.fixture
def folder(tmp_path):
    """Files as of a checkpoint."""
    for name, content in {"a": b"1234", "b/c": b"x" * 100, "b/empty": b""}.items():
        path = tmp_path / "20" / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(content)
    seal(tmp_path / "20")
    return tmp_path / "20"


def test_intact_checkpoint_passes_verification(folder):
    assert find_damage(folder) is None
    seal(folder)  # again
    assert find_damage(folder) is None
    (folder / FILE).unlink()  # one whose run ended before it was summed up
    assert find_damage(folder) is None


def test_every_flipped_bit_is_found(folder):
    path = folder / "b" / "c"
    whole = path.read_bytes()
    for bit in range(8):
        content = bytearray(whole)
        content[random.Random(bit).randrange(100)] ^= 1 << bit
        path.write_bytes(content)
        assert find_damage(folder) == f"{path} fails its checksum"


def test_damage_is_found_in_the_first_chunk_of_a_large_file(folder):
    (folder / "large").write_bytes(b"0" + bytes(_CHUNK_BYTES))
    seal(folder)
    (folder / "large").write_bytes(b"1" + bytes(_CHUNK_BYTES))
    assert find_damage(folder) == f"{folder / 'large'} fails its checksum"


def test_a_disk_that_is_ahead_of_the_first_is_refused(tmp_path):
    """test_separate_disks.py has real hosts, and follows the advice."""
    disks = types.SimpleNamespace(on_each=lambda step_ahead: [step_ahead(), "8"])
    with pytest.raises(ValueError, match="process 1 has a checkpoint of step 8"):
        require_first_is_newest(tmp_path, [4], disks)


def test_all_notes_name_the_step_that_separate_disks_agree_on(tmp_path, monkeypatch):
    """Step 6 is damaged on the first disk, and step 4 on the second."""
    problems = {"2": ["", ""], "4": ["", "a is missing"], "6": ["b is missing", ""]}
    checked, notes = [], []

    def verify(saved, *_):
        checked.append(saved.name)
        return problems[saved.name]

    def identities(identify):
        return ["" if problem else "one attempt" for problem in problems[checked[-1]]]

    monkeypatch.setattr(_checkpoints, "verify", verify)
    with Checkpoints(tmp_path) as checkpoints:
        checkpoints.steps = [2, 4, 6]
        checkpoints._disks = types.SimpleNamespace(are_separate=True, on_each=identities)
        assert checkpoints.newest_whole(notes.append) == 2
    assert notes == [
        "the checkpoint of step 6 is damaged: b is missing; resuming from step 2 instead",
        "the checkpoint of step 4 is missing or damaged on the disk of process 1; resuming from step 2 instead",
    ]


def test_missing_and_short_files_are_found_and_new_ones_are_no_harm(folder):
    (folder / "new").write_text("n")
    assert find_damage(folder) is None
    (folder / "b" / "c").write_bytes(b"x" * 99)
    assert find_damage(folder) == f"{folder / 'b' / 'c'} has 99 bytes of 100"
    (folder / "b" / "c").unlink()
    assert find_damage(folder) == f"{folder / 'b/c'} is missing"


def test_missing_checkpoint_gets_no_checksums(folder):
    """A checkpoint that could not be written: a folder with sums alone would count as one."""
    with pytest.raises(FileNotFoundError):
        seal(folder / "5")
    assert not (folder / "5").exists()


@pytest.mark.parametrize("text", ["", "[1, 2]", '{"a": 4}', '{"a": ["x", 1]}', "{" * 2000, "\0\0"])
def test_sums_that_are_damaged_or_hostile_load_nothing(folder, text):
    (folder / FILE).write_text(text)
    told = find_damage(folder)
    assert told is not None and str(folder) in told
    assert "cannot be read" in told


@pytest.fixture(scope="module")
def finished(corpus, tmp_path_factory):
    """A run with checkpoints of steps 2, 4 and 6."""
    checkpoint, folder = {"every": 2, "keep": 3}, tmp_path_factory.mktemp("home") / "run"
    config = tiny(corpus, run__steps=6, checkpoint=checkpoint, mesh__data=2, optimizer__name="adams")
    train_in(build(config), folder)
    return config, folder


def hurt(folder, step):
    """Flips a bit in the largest file of a checkpoint."""
    path = max(
        (p for p in (folder / "checkpoints" / str(step)).rglob("*") if p.is_file()),
        key=lambda p: p.stat().st_size,
    )
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 4
    path.write_bytes(content)
    return path


def test_a_damaged_checkpoint_is_named_and_the_one_before_taken(finished, tmp_path):
    """Case 18, and a later save of the same step is whole again."""
    config, folder = finished[0], shutil.copytree(finished[1], tmp_path / "run")
    path = hurt(folder, 6)
    (folder / "checkpoints" / "4" / FILE).unlink()  # its run ended before it could sum it up
    outcome, _, told = train_in(build(settings.update(config, {"run.steps": 8})), folder, resume=True)
    assert outcome.step == 8
    assert (
        f"the checkpoint of step 6 is damaged: {path} fails its checksum" in told
        and "resuming from step 4" in told
    )
    with Checkpoints(folder) as checkpoints:
        assert checkpoints.newest_whole(print) == 8
        assert find_damage(folder / "checkpoints" / "6") is None
    assert (folder / "checkpoints" / "4" / FILE).exists()


def test_nothing_is_loaded_if_all_checkpoints_are_damaged(finished, tmp_path):
    config, folder = finished[0], shutil.copytree(finished[1], tmp_path / "run")
    paths = [hurt(folder, step) for step in (2, 4, 6)]
    with pytest.raises(ValueError, match="no intact checkpoint in") as refused:
        train_in(build(settings.update(config, {"run.steps": 8})), folder, resume=True)
    assert all(str(path) in str(refused.value) for path in paths)


@long
def test_every_kth_checkpoint_stays(finished, tmp_path):
    config, _ = finished
    folder = tmp_path / "run"
    other = settings.update(config, {"checkpoint.keep": 1, "checkpoint.keep_every": 4})
    train_in(build(other), folder)
    assert sorted(int(p.name) for p in (folder / "checkpoints").iterdir()) == [4, 6]


def test_two_runs_in_one_folder_are_refused(finished, tmp_path):
    config, folder = finished[0], shutil.copytree(finished[1], tmp_path / "run")
    with runs.lock_run(folder), pytest.raises(ValueError, match=r"process \d+ on .* is training in"):
        train_in(build(settings.update(config, {"run.steps": 8})), folder, resume=True)
    with runs.lock_run(folder), pytest.raises(ValueError), runs.lock_run(folder):
        pass
    with runs.lock_run(folder):  # let go
        pass


def test_checkpoints_on_another_disk_are_set_aside(tmp_path, monkeypatch):
    """As where FOLDER/checkpoints is a link: that cannot be renamed into FOLDER."""

    def rename(*unused, **named):
        raise OSError(errno.EXDEV, "Invalid cross-device link")

    (tmp_path / "checkpoints" / "4").mkdir(parents=True)
    with Checkpoints(tmp_path) as checkpoints:
        monkeypatch.setattr(os, "rename", rename)
        checkpoints.set_aside(after=2)
    assert [path.name for path in (tmp_path / "damaged").iterdir()] == ["4-1"]
    assert not (tmp_path / "checkpoints" / "4").exists()
