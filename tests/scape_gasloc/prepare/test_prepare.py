"""Data preparation: what is in the files, the same bytes after any end, bad input named and never a wrong token."""

import contextlib
import errno
import functools
import gzip
import itertools
import json
import os
import pathlib
import random
import signal
import subprocess
import sys
import sysconfig
import time

import datasets
import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from scape_gasloc.commands import prepare_data as script
from scape_gasloc.data.document_index import open_documents
from scape_gasloc.data.token_file import open_tokens
from scape_gasloc.data.tokenizer import get_tokenizer
from scape_gasloc.prepare import _output_folder as _prepared_folder
from scape_gasloc.prepare._prepare import prepare
from scape_gasloc.prepare._settings import Settings
from scape_gasloc.prepare._source import open_source
from scape_gasloc.prepare._state import State
from scape_gasloc.text import _files, _hub_source, _sources
from scape_gasloc.text._hub_source import HubSource
from tests.helpers import long
from tests.scape_gasloc import runs_for_tests

LIBRARY = pathlib.Path(sysconfig.get_path("stdlib"))
TEXTS = [f"Document {i}: " + "né “so” 日本\n" * (i % 5) for i in range(60)]


def lines(texts, column="text"):
    return "".join(json.dumps({"id": i, column: text}) + "\n" for i, text in enumerate(texts)).encode()


def open_files(path, **settings):
    return open_source(Settings(source=str(path), out=path / "out", **settings), None)[0]


def values(blocks):
    return [value for block in blocks for _, _, value in block.items]


def run(source, out, **changes):
    settings = {"tokenizer": "byte", "workers": 1, "validation_fraction": 0.2} | changes
    return prepare(Settings(source=str(source), out=out, **settings))


def texts_of(out, split):
    """Through the index; every document ends with the end-of-text token, which is nowhere else."""
    tokens, tokenizer = open_tokens(out / f"{split}.tokens", verify=True), get_tokenizer(out)
    starts = open_documents(tokens).tolist()
    documents = [tokens.tokens[a:b] for a, b in itertools.pairwise(starts)]
    assert all(ids[-1] == tokenizer.end_of_text not in ids[:-1] for ids in documents)
    return [tokenizer.decode(ids[:-1]) for ids in documents]


def all_texts(out):
    return sorted(text for split in ("train", "validation") for text in texts_of(out, split))


def contents(folder):
    return {str(p.relative_to(folder)): p.read_bytes() for p in folder.rglob("*") if p.is_file()}


def write(folder, name, texts):
    """`texts` as a file of the kind that its name says."""
    path, data = folder / name, lines(texts)
    if name.endswith(".parquet"):
        pq.write_table(pa.table({"text": texts, "id": range(len(texts))}), path, row_group_size=25)
    elif name.endswith(".gz"):
        path.write_bytes(gzip.compress(data[:500]) + gzip.compress(data[500:]))
    elif name.endswith(".zst"):
        parts = (data[i : i + 500] for i in range(0, len(data), 500))
        path.write_bytes(b"".join(pa.compress(part, "zstd", asbytes=True) for part in parts))
    elif name.endswith(".txt"):
        path.write_text("<|end|>".join(texts), encoding="utf-8")
    else:
        path.write_bytes(data)
    return path


@pytest.mark.parametrize("name", ["a.jsonl", "a.json.gz", "a.jsonl.zst", "a.parquet", "a.txt"])
def test_every_kind_of_file_gives_all_documents(tmp_path, name, monkeypatch):
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 700)
    twice = [*TEXTS, *TEXTS]
    path = write(tmp_path, name, twice)
    manifest = run(path, tmp_path / "out", separator="<|end|>" if name == "a.txt" else "")
    assert all_texts(tmp_path / "out") == sorted(twice)
    train, validation = (texts_of(tmp_path / "out", split) for split in ("train", "validation"))
    assert not set(train) & set(validation)
    assert train == [text for text in twice if text in train]
    assert manifest["parts"]["train"]["documents"] == len(train)
    assert manifest["parts"]["train"]["text_bytes"] == sum(len(text.encode()) for text in train)
    assert not manifest["notes"]


def test_a_tree_is_read_in_the_order_of_names_and_of_one_kind(tmp_path):
    tree = tmp_path / "tree"
    (tree / "b").mkdir(parents=True)
    (tree / ".git").mkdir()
    for name in ("b/x.txt", "a.md", "c.py", ".git/no.txt", "no.png"):
        (tree / name).write_text(f"text of {name}\r\n")
    assert open_files(tree).names == ["a.md", "b/x.txt", "c.py"]
    assert open_files(tree, files="*.png").names == ["no.png"]
    run(tree, tmp_path / "out", validation_fraction=0.5)
    assert all_texts(tmp_path / "out") == [f"text of {name}\n" for name in ("a.md", "b/x.txt", "c.py")]
    write(tree, "data.jsonl", TEXTS)
    assert open_files(tree).names == ["data.jsonl"]
    with pytest.raises(ValueError, match=r"no text was found in .* without a file .*log"):
        open_files(tree, files="*.log")


@pytest.mark.parametrize("name", ["a.jsonl", "a.jsonl.gz", "a.jsonl.zst", "a.parquet", "a.txt", "tree"])
def test_reading_on_from_any_block_gives_the_same_blocks(tmp_path, name, monkeypatch):
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 500)
    path = LIBRARY / "json" if name == "tree" else write(tmp_path, name, [*TEXTS, "x" * 5000, "end"])
    source = open_files(path, separator="" if name == "tree" else "<|end|>", max_document_mb=0.002)
    blocks = list(source.blocks())
    assert len(blocks) >= 5 and blocks[-1].read == source.total
    for i, block in enumerate(blocks):
        assert list(source.blocks(block.after)) == blocks[i + 1 :]


def hub_like(folder):
    """A data set as it lies on the hub: two parquet files of a split."""
    (folder / "data").mkdir(parents=True)
    for i, part in enumerate((TEXTS[:40], TEXTS[40:])):
        table = pa.table({"text": part, "n": range(len(part))})
        pq.write_table(table, folder / f"data/train-{i:05}-of-00002.parquet", row_group_size=15)
    return folder


def test_a_data_set_is_streamed_and_read_on_from_any_block(tmp_path, monkeypatch):
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 100)
    monkeypatch.setattr(_hub_source, "BATCH_ROWS", 7)
    source = HubSource(str(hub_like(tmp_path / "set")), "", "train", "text", "")
    blocks = list(source.blocks())
    assert values(blocks) == TEXTS
    assert len(blocks) > 6 and blocks[-1].after == (1, 20, 60)
    for i in range(0, len(blocks), 3):
        assert list(source.blocks(blocks[i].after)) == blocks[i + 1 :]
    with pytest.raises(ValueError, match=r"no column 'body'. Its columns are text, n. Use --column text"):
        HubSource(str(tmp_path / "set"), "", "train", "body", "")


def test_a_preset_is_prepared_like_files(tmp_path, monkeypatch):
    folder = str(hub_like(tmp_path / "set"))
    monkeypatch.setitem(_hub_source.PRESETS, "openwebtext", (folder, "", "train"))
    manifest = run("openwebtext", tmp_path / "out")
    assert all_texts(tmp_path / "out") == sorted(TEXTS)
    assert manifest["source"] == {"name": folder, "subset": "", "split": "train", "revision": ""}


def test_unknown_source_leaves_no_output(tmp_path, monkeypatch):
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    with pytest.raises(
        ValueError, match=r"'no/such' is no file or folder here and .* Known there: openwebtext, "
    ):
        run("no/such", tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_ids_beyond_65535_get_a_wider_dtype(tmp_path):
    run(write(tmp_path, "a.jsonl", TEXTS), tmp_path / "small", tokenizer="train:300")
    text = json.loads((tmp_path / "small" / "tokenizer.json").read_text())
    for name, size, dtype in (("at", 65536, np.uint16), ("beyond", 128256, np.uint32)):
        # The ids of whole words move to the end of a larger vocabulary.
        vocabulary = {
            word: id if id < 257 else id + size - 300 for word, id in text["model"]["vocab"].items()
        }
        folder = tmp_path / name
        folder.mkdir()
        (folder / "tokenizer.json").write_text(
            json.dumps(text | {"model": text["model"] | {"vocab": vocabulary}})
        )
        run(tmp_path / "a.jsonl", folder / "out", tokenizer=str(folder))
        tokens = open_tokens(folder / "out" / "train.tokens")
        assert (tokens.vocab_size, tokens.tokens.dtype) == (size, dtype)
        assert tokens.tokens.max() > size - 44
        assert all_texts(folder / "out") == sorted(TEXTS)


def test_empty_documents_and_a_missing_column_are_reported(tmp_path):
    path = tmp_path / "a.jsonl"
    path.write_bytes(b'{"text": ""}\n{"text": "a"}\n\n{"text": null}\n{"text": "b"}\n' + lines(TEXTS))
    manifest = run(path, tmp_path / "out")
    assert manifest["notes"] == {"empty": {"count": 2, "first": ["a.jsonl:1", "a.jsonl:4"]}}
    assert {"a", "b"} < set(all_texts(tmp_path / "out"))
    path.write_bytes(
        b'{"text": ""}\n{"text": "a"}\n\n{"txt": "b"}\n' + lines(TEXTS) + lines(TEXTS[:9], "txt")
    )
    with pytest.raises(ValueError, match=r"10 without text \(a.jsonl:4: got columns txt.* Use --column"):
        run(path, tmp_path / "other")
    # Nothing was done yet, so the right settings need no other folder.
    path.write_bytes(lines(TEXTS, "txt"))
    run(path, tmp_path / "other", column="txt")
    with pytest.raises(ValueError, match=r"a.jsonl:1: got int in 'id'.* Use --column"):
        run(path, tmp_path / "third", column="id")


@pytest.mark.parametrize("data", [b"", b'{"text": ""}\n\n{"text": " "}', b"no json\n"])
def test_empty_source_leaves_no_output(tmp_path, data):
    (tmp_path / "a.jsonl").write_bytes(data)
    with pytest.raises(ValueError, match=r"has no document with text"):
        run(tmp_path / "a.jsonl", tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_broken_text_is_replaced_and_named(tmp_path):
    path = tmp_path / "a.jsonl"
    bad = [
        rb'{"text": "a\udbc0b"}', b'{"text": "c\xffd"}', rb'{"text": "e\u0000f"}', b'{"text": "cut',
        json.dumps({"text": "^" * 1_000_000}).encode(), json.dumps({"text": "y" * 2_000_001}).encode(),
        rb'{"text": "\ud83d\ude00"}', b"[" * 100_000,
    ]  # fmt: skip
    path.write_bytes(lines(TEXTS) + b"\n".join(bad))
    start = time.perf_counter()
    manifest = run(path, tmp_path / "out", tokenizer="train:300", max_document_mb=2, encoding="utf-8")
    assert time.perf_counter() - start < 30
    good = ["a\ufffdb", "c\ufffdd", "e\ufffdf", "^" * 1_000_000, "\U0001f600"]
    assert all_texts(tmp_path / "out") == sorted([*TEXTS, *good])
    assert manifest["notes"] == {
        "not JSON": {"count": 2, "first": ["a.jsonl:64", "a.jsonl:68"]},
        "repaired": {"count": 3, "first": ["a.jsonl:61", "a.jsonl:62", "a.jsonl:63"]},
        "too long": {"count": 1, "first": ["a.jsonl:66"]},
    }


def test_binary_empty_and_oversized_files_are_reported(tmp_path):
    tree = tmp_path / "tree"
    tree.mkdir()
    files = {
        "a.txt": b"a\0b",
        "b.txt": b"",
        "c.txt": b"x" * 1001,
        "d.txt": "é\r\n".encode("utf-16"),
        "e.txt": b"\xe9",
    }
    for name, data in files.items() | {(f"z{i}.txt", b"%d" % i) for i in range(20)}:
        (tree / name).write_bytes(data)
    (tree / "f.txt.gz").write_bytes(gzip.compress(b"text " * 99)[:-9])
    manifest = run(tree, tmp_path / "out", max_document_mb=0.001, encoding="utf-8")
    named = {
        reason: [x.partition(":")[0] for x in told["first"]] for reason, told in manifest["notes"].items()
    }
    assert named == {
        "binary file": ["a.txt"], "empty": ["b.txt"], "too long": ["c.txt"], "damaged file": ["f.txt.gz"],
        "repaired": ["e.txt"],
    }  # fmt: skip
    assert all_texts(tmp_path / "out") == sorted([*map(str, range(20)), "é\n", "\ufffd"])


@pytest.mark.parametrize("name", ["a.jsonl.gz", "a.jsonl.zst"])
def test_a_packed_file_cut_short_is_named(tmp_path, name, monkeypatch):
    monkeypatch.setattr(_files, "CHUNK_CHARACTERS", 300)
    path = write(tmp_path, name, TEXTS)
    path.write_bytes(path.read_bytes()[:-40])
    manifest = run(path, tmp_path / "out")
    assert manifest["notes"]["damaged file"]["count"] == 1
    found = all_texts(tmp_path / "out")
    assert len(found) > 5 and set(found) < set(TEXTS)


def test_truncated_parquet_or_missing_column_is_refused(tmp_path):
    path = write(tmp_path, "a.parquet", TEXTS)
    with pytest.raises(ValueError, match=r"a.parquet has no column 'body'. Its columns are text, id"):
        run(path, tmp_path / "out", column="body")
    path.write_bytes(path.read_bytes()[:-20])
    with pytest.raises(ValueError, match=r"a.parquet must be a whole parquet file"):
        run(path, tmp_path / "out")
    assert not (tmp_path / "out").exists()


def test_a_very_long_line_takes_little_memory(tmp_path):
    """It lies on disk as a hole and takes no space."""
    size = 10**8
    path = tmp_path / "a.jsonl"
    with path.open("wb") as file:
        file.write(lines(TEXTS))
        file.seek(size, os.SEEK_CUR)
        file.write(b"\n" + lines(["after"]))
    code = (
        "import resource, pathlib, sys; from scape_gasloc.prepare._prepare import Settings, prepare\n"
        "before = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss\n"
        "told = prepare(Settings(source=sys.argv[1], out=pathlib.Path(sys.argv[2]), workers=1, validation_fraction=0.2))\n"
        "print(told['notes'], resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - before)"
    )
    done = runs_for_tests.python("-c", code, path, tmp_path / "out")
    notes, kilobytes = done.stdout.rsplit(None, 1)
    assert notes == "{'too long': {'count': 1, 'first': ['a.jsonl:61']}}"
    assert int(kilobytes) < 90_000
    assert all_texts(tmp_path / "out") == sorted([*TEXTS, "after"])


def test_a_folder_of_another_call_is_left_alone(tmp_path):
    path, out = write(tmp_path, "a.jsonl", TEXTS), tmp_path / "out"
    first = run(path, out)
    before = contents(out)
    assert run(path, out) == first
    with pytest.raises(
        ValueError, match=r"tokenizer was 'byte', is 'train:300'. Use another --out, or --restart"
    ):
        run(path, out, tokenizer="train:300")
    path.write_bytes(lines([*TEXTS, "more"]))
    with pytest.raises(ValueError, match=r"files was {'a.jsonl': .*}, is"):
        run(path, out)
    assert contents(out) == before
    (out / "manifest.json").unlink()
    with pytest.raises(ValueError, match=r"already has train.tokens"):
        run(path, out)
    (out / "mine.txt").write_text("kept")
    run(path, out, restart=True)
    assert "more" in all_texts(out) and (out / "mine.txt").read_text() == "kept"


def test_second_writer_is_refused(tmp_path):
    with (
        _prepared_folder.lock(tmp_path / "out"),
        pytest.raises(ValueError, match=r"another process is preparing"),
    ):
        run(write(tmp_path, "a.jsonl", TEXTS), tmp_path / "out")


def test_interrupted_preparation_resumes(tmp_path, monkeypatch):
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 500)
    path = write(tmp_path, "a.jsonl", TEXTS)
    settings = {"source": str(path), "workers": 1, "validation_fraction": 0.2, "tokenizer": "train:300"}
    whole, broken = (Settings(out=tmp_path / name, **settings) for name in ("whole", "broken"))
    prepare(whole)
    stops = 0
    (tmp_path / "broken/.unfinished").mkdir(parents=True)
    (tmp_path / "broken/.unfinished/.state.json.1-a.tmp").write_text("left by a kill")
    while prepare(broken, should_stop=lambda: (tmp_path / "broken/.unfinished/tokenizer").exists()) is None:
        stops += 1
    assert stops > 5
    assert contents(whole.out) == contents(broken.out)


def test_finalization_survives_interruption_at_any_point(tmp_path, monkeypatch):
    path = write(tmp_path, "a.jsonl", TEXTS)
    run(path, tmp_path / "whole")
    replace, left = os.replace, 0

    def fail(*names):
        nonlocal left
        left -= 1
        if left < 0:
            raise KeyboardInterrupt
        replace(*names)

    monkeypatch.setattr(os, "replace", fail)
    ends = 0
    for moment in range(99):
        left = moment
        try:
            run(path, tmp_path / "broken")
        except KeyboardInterrupt:
            ends += 1
            assert not (tmp_path / "broken/manifest.json").exists() or moment > 5
            if moment % 2:  # go on, or begin anew
                _prepared_folder.clear(tmp_path / "broken")
        else:
            break
    assert ends > 5
    assert contents(tmp_path / "whole") == contents(tmp_path / "broken")


@long
def test_killed_preparation_resumes_to_the_same_bytes(tmp_path):
    """Bytes are those of an undisturbed run; no process stays behind."""
    source, kills = LIBRARY / "encodings", 10

    def start(out, workers):
        program = pathlib.Path(__file__).with_name("prepare_process.py")
        arguments = [sys.executable, program, tmp_path / out, source, str(workers), "train:400"]
        return subprocess.Popen(arguments, env=runs_for_tests.environment(), start_new_session=True)

    def written(out):
        with contextlib.suppress(FileNotFoundError):  # moved since it was listed
            return sum(path.stat().st_size for path in (tmp_path / out).rglob("*.tokens"))
        return 0

    assert start("whole", 1).wait(300) == 0
    killed, rng = 0, random.Random(1)
    for moment in sorted(rng.uniform(0, 0.9) for _ in range(kills)):
        process = start("broken", 2)
        while written("broken") <= moment * written("whole") and process.poll() is None:
            time.sleep(0.002)
        killed += process.poll() is None
        process.kill()
        process.wait()
        runs_for_tests.wait_for(functools.partial(is_gone, process.pid))  # nor does one that encodes stay
    assert killed > kills // 2
    assert start("broken", 3).wait(300) == 0
    assert contents(tmp_path / "whole") == contents(tmp_path / "broken")


def is_gone(group):
    try:
        os.killpg(group, 0)
    except ProcessLookupError:
        return True
    return False


def test_prepare_command_succeeds(tmp_path, capsys):
    path = write(tmp_path, "a.jsonl", [*TEXTS, ""])
    settings = Settings(source=str(path), out=tmp_path / "out", workers=1, validation_fraction=0.2)
    assert script.main(settings) == 0
    told = capsys.readouterr().out
    assert "Left out or repaired: 1 empty (a.jsonl:61)" in told
    assert f"--data.source {tmp_path / 'out'} --model.vocab_size 257" in told
    with pytest.raises(SystemExit, match=r"already has data from another text"):
        script.main(Settings(source=str(path), out=tmp_path / "out", tokenizer="train:300"))


def test_ctrl_c_keeps_what_is_done(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(_sources, "BLOCK_BYTES", 2000)
    settings = Settings(
        source=str(LIBRARY / "email"), out=tmp_path / "out", workers=1, validation_fraction=0.2
    )
    before = signal.getsignal(signal.SIGINT)
    monkeypatch.setattr(script.ProgressLine, "__call__", lambda *told: signal.raise_signal(signal.SIGINT))
    try:
        assert script.main(settings) == 130
        assert signal.getsignal(signal.SIGINT) == signal.SIG_DFL
    finally:
        signal.signal(signal.SIGINT, before)
    assert "the same command resumes from here" in capsys.readouterr().out
    assert State.load(tmp_path / "out/.unfinished/state.json").read > 0


def test_a_full_disk_says_that_the_command_resumes(tmp_path, monkeypatch):
    def fail(*unused):
        raise OSError(errno.ENOSPC, "No space left on device")

    path, out = write(tmp_path, "a.jsonl", TEXTS), tmp_path / "out"
    with monkeypatch.context() as patch, pytest.raises(SystemExit, match=r"No space .* same command resumes"):
        patch.setattr("signal.signal", lambda *unused: None)
        patch.setattr("scape_gasloc.prepare._split_writer.PartWriter.commit", fail)
        script.main(Settings(source=str(path), out=out, workers=1, validation_fraction=0.2))
    run(path, out)
    assert all_texts(out) == sorted(TEXTS)


def test_without_the_extra_plain_files_still_work(tmp_path, monkeypatch):
    for name in ("datasets", "huggingface_hub", "pyarrow", "tokenizers", "zstandard"):
        monkeypatch.setitem(sys.modules, name, None)
    run(write(tmp_path, "a.jsonl", TEXTS), tmp_path / "out")
    assert all_texts(tmp_path / "out") == sorted(TEXTS)
    (tmp_path / "a.parquet").write_bytes(b"")
    for source, tokenizer in (("a.parquet", "byte"), ("no/such", "byte"), ("a.jsonl", "train:300")):
        source = str(tmp_path / source) if "." in source else source
        with pytest.raises(
            ImportError, match=r'not installed: pip install -c constraints.txt -e "\.\[data\]"'
        ):
            run(source, tmp_path / "other", tokenizer=tokenizer)


@pytest.mark.parametrize(
    ("damage", "message"),
    [
        (lambda data: b"?" + data[1:], "must start with"),
        (lambda data: data[:-8], "is damaged, or its .* bytes are not those of"),
        (lambda data: data[:20] + b"?" + data[21:], "header of .* is damaged"),
        (lambda data: data[:140] + b"?" + data[141:], "numbers of .* are damaged"),
    ],
)
def test_a_damaged_index_is_an_error(tmp_path, damage, message):
    run(write(tmp_path, "a.jsonl", TEXTS), tmp_path)
    train, validation = (open_tokens(tmp_path / f"{split}.tokens") for split in ("train", "validation"))
    index = tmp_path / "train.documents"
    with pytest.raises(ValueError, match="an index of other tokens"):
        open_documents(validation, index)
    index.write_bytes(damage(index.read_bytes()))
    with pytest.raises(ValueError, match=message):
        open_documents(train)
    index.unlink()
    with pytest.raises(FileNotFoundError, match="no index of documents"):
        open_documents(train)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"validation_fraction": 0.0}, r"in \(0, 1\), got 0.0"),
        ({"max_document_mb": 0.0}, "got 0.0"),
        ({"workers": -1}, "got -1"),
    ],
)
def test_wrong_settings_are_refused(changes, message):
    with pytest.raises(ValueError, match=message):
        Settings(source="stdlib", out=pathlib.Path("out"), **changes)
